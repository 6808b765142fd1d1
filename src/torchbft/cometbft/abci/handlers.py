"""Translates CometBFT's ABCI 2.0 requests into calls on the round application.

The handlers unpack and bound the requests; the application makes every decision. Two handlers do
more:

- ``prepare_proposal`` briefly waits for the transactions that the current phase expects, so that a
  phase fits in one block. The other connections are served meanwhile.
- ``commit`` goes through the peer's state machine, which saves the state before the response is
  sent. Only then may CometBFT forget the block.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import MsgspecError

from torchbft.cometbft.genesis import VOTING_POWER_SCALE
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.protocol.messages import address_of
from torchbft.primitives.abci import CODE_OK, AppSnapshot, Misbehaviour, ValidatorUpdate
from torchbft.primitives.errors import HaltError, MisuseError
from torchbft.primitives.ids import Height
from torchbft.primitives.nesting import decode_json
from torchbft.protocols.peer import CommitBlock, SnapshotRestored
from torchbft.protocols.round.ledger.application import RoundApplication, is_proposal_complete
from torchbft.protocols.round.ledger.rules import aggregated_updates

CODE_REJECTED = 1
"""Response code for a non-member's connection or an unknown query."""

ACCEPT, REJECT, REJECT_FORMAT = 1, 3, 4
ACCEPT_PROPOSAL, REJECT_PROPOSAL = 1, 2
REJECT_SNAPSHOT = 5
DUPLICATE_VOTE = 1
"""The only misbehavior type that is used. The others do not identify a culprit with certainty."""

SNAPSHOT_FORMAT = 1
BLOCKS_AFTER_SNAPSHOT = 2
"""State sync needs the two blocks after a snapshot. Without them CometBFT rejects the snapshot
permanently.
"""

OFFER_SECONDS = 60.0
"""How long a listed snapshot stays available, even if more rounds end. A syncing peer spends 5 s on
discovery before requesting one, and again after a failure.
"""
MAX_OFFERED = 8
"""Snapshots kept for syncing peers. Beyond that, the oldest is evicted."""

PEER_FILTER_PATH = "/p2p/filter/"
"""Query path by which CometBFT asks whether an address, and then a node ID, may connect."""

MAX_TRACKED_TXS = 4096
"""Limit on ``in_mempool``: about one full mempool."""


class ProposalWait:
    """Delays a proposal until the phase's expected transactions are pending.

    It times out at most once per phase, and never waits while nothing is pending, so an empty block
    is not delayed.
    """

    def __init__(self, application: RoundApplication, seconds: float) -> None:
        self._application, self._seconds = application, seconds
        self._arrived = asyncio.Event()
        self._expired_window: tuple[int, str] | None = None

    def notify(self) -> None:
        """Wake the waiter after a transaction arrived."""
        self._arrived.set()

    async def wait(self, txs: Sequence[bytes]) -> None:
        """Wait until ``txs`` and the pending transactions complete the phase, or time out."""
        state, loop = self._application.state, asyncio.get_running_loop()
        window = (state.current.number, state.phase)
        deadline = loop.time() + self._seconds
        while pending := [*txs, *self._application.pending()]:
            if self._expired_window == window or is_proposal_complete(state, pending):
                return
            self._arrived.clear()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._arrived.wait()
            except TimeoutError:
                self._expired_window = window


class AbciHandlers:
    """Handles ABCI requests. Pass ``answer`` to an ``AbciServer``.

    Args:
        application: The round application.
        genesis: The only ``init_chain`` request that is accepted.
        member_ids: Returns the node IDs that may connect.
        proposal_wait: The longest delay of ``prepare_proposal``, in seconds. It must be less than
            half of CometBFT's ``timeout_propose``.
        feed: Passes ``CommitBlock`` and ``SnapshotRestored`` to the peer's state machine, and
            returns once their effects are done.
        on_validator_updates: Called with a block's height and validator updates before it is
            committed, and with the whole validator set when an engine connects or a snapshot is
            restored.

    Attributes:
        connected: Set when an engine performs its handshake.
        committed: Set by each block.
        round_decided: Set by a block that decided or voided a round, or ended its screening.
        mempool_changed: Set when ``txs_to_submit`` may have become non-empty.
        stopping: The owner sets it once it no longer needs the engine.
        in_mempool: Transactions that the engine has checked or been given since the last block.
    """

    def __init__(
        self,
        application: RoundApplication,
        genesis: pb.RequestInitChain,
        member_ids: Callable[[], frozenset[str]],
        *,
        proposal_wait: float,
        feed: Callable[[object], None],
        on_validator_updates: Callable[[int, Sequence[ValidatorUpdate]], None] = lambda *_: None,
    ) -> None:
        self._application, self._genesis, self._member_ids = application, genesis, member_ids
        self._feed, self._on_validator_updates = feed, on_validator_updates
        self._wait = ProposalWait(application, proposal_wait)
        self._block: CommitBlock | None = None
        self._pending_since: float | None = None
        self._offered: dict[int, tuple[float, list[bytes]]] = {}
        self.connected = asyncio.Event()
        self.committed = asyncio.Event()
        self.round_decided = asyncio.Event()
        self.mempool_changed = asyncio.Event()
        self.stopping = asyncio.Event()
        self.in_mempool: set[bytes] = set()

    def txs_to_submit(self) -> Sequence[bytes]:
        """Return the pending transactions, unless the engine has one and will start a block."""
        pending = self._application.pending()
        return () if any(tx in self.in_mempool for tx in pending) else pending

    def on_tx_admitted(self) -> None:
        """Record that the application admitted a transaction from any source."""
        if self._pending_since is None:
            self._pending_since = asyncio.get_running_loop().time()
        self._wait.notify()

    async def answer(self, request: pb.Request) -> pb.Response:
        """Return the response to a request. Raises TorchbftError if the engine must stop."""
        kind = str(request.WhichOneof("value"))
        if kind == "prepare_proposal":
            await self._wait.wait(request.prepare_proposal.txs)
        elif kind == "commit" and not self._try_commit():
            # An error makes the engine exit, so hold it back until its last blocks are fetched.
            await self.stopping.wait()
            raise HaltError("not committed: this peer is stopping", where="commit", code="stopping")
        body = getattr(request, kind)
        if kind not in ("echo", "flush"):  # each other kind has a method of the same name
            body = getattr(self, f"_{kind}")(body)
        return pb.Response(**{kind: body})

    # Consensus and mempool

    def _info(self, _: pb.Empty) -> pb.ResponseInfo:
        info = self._application.info()
        self._reset_mempool()
        self.connected.set()
        self._report_validators()
        return pb.ResponseInfo(
            data="torchbft",
            app_version=self._genesis.consensus_params.version.app,
            last_block_height=info.last_height,
            last_block_app_hash=info.last_app_hash,
        )

    def _report_validators(self) -> None:
        """Report the whole set, since updates are missed after a snapshot or if a key came late."""
        members = self._application.state.current.validators
        updates = [ValidatorUpdate(member.voting, member.power) for member in members]
        self._on_validator_updates(self._application.info().last_height, updates)

    def _init_chain(self, request: pb.RequestInitChain) -> pb.ResponseInitChain:
        if _normalize_genesis(request) != _normalize_genesis(self._genesis):
            raise MisuseError(
                "CometBFT was started with a genesis that does not match the run file",
                code="genesis-mismatch",
                hint="restore this run's cometbft directory, which has the key's signing state",
                where="init_chain",
            )
        app_hash = self._application.init_chain(_genesis_config_bytes(request.app_state_bytes))
        return pb.ResponseInitChain(app_hash=app_hash)

    def _check_tx(self, request: pb.RequestCheckTx) -> pb.ResponseCheckTx:
        result = self._application.check_tx(request.tx)
        if result.code == CODE_OK:
            if len(self.in_mempool) >= MAX_TRACKED_TXS:
                self.in_mempool.clear()
            self.in_mempool.add(request.tx)
            self.on_tx_admitted()
        return pb.ResponseCheckTx(code=result.code, log=result.log)

    def _prepare_proposal(self, request: pb.RequestPrepareProposal) -> pb.ResponsePrepareProposal:
        height, limit = Height(request.height), request.max_tx_bytes
        return pb.ResponsePrepareProposal(
            txs=self._application.prepare_proposal(height, request.txs, limit)
        )

    def _process_proposal(self, request: pb.RequestProcessProposal) -> pb.ResponseVerdict:
        accepted = self._application.process_proposal(Height(request.height), request.txs)
        return pb.ResponseVerdict(result=ACCEPT_PROPOSAL if accepted else REJECT_PROPOSAL)

    def _finalize_block(self, request: pb.RequestFinalizeBlock) -> pb.ResponseFinalizeBlock:
        reported = self._misbehaviour(request.misbehavior)
        result = self._application.finalize_block(Height(request.height), request.txs, reported)
        now = asyncio.get_running_loop().time()
        seconds = now - self._pending_since if self._pending_since is not None else 0.0
        size = sum(map(len, request.txs))
        self._on_validator_updates(request.height, result.validator_updates)
        self._block = CommitBlock(len(request.txs), size, seconds, result.events)
        return pb.ResponseFinalizeBlock(
            tx_results=[
                pb.ExecTxResult(code=tx_result.code, data=tx_result.data, log=tx_result.log)
                for tx_result in result.tx_results
            ],
            validator_updates=[
                self._to_comet_update(update) for update in result.validator_updates
            ],
            app_hash=result.app_hash,
        )

    def _misbehaviour(self, reported: Sequence[pb.Misbehavior]) -> tuple[Misbehaviour, ...]:
        """Return the double votes of known keys. Their signatures are only in the block."""
        keys = {
            address_of(member.voting): member.voting for member in self._application.state.members
        }
        return tuple(
            Misbehaviour(keys[report.validator.address], Height(report.height))
            for report in reported
            if report.type == DUPLICATE_VOTE and report.validator.address in keys
        )

    def _to_comet_update(self, update: ValidatorUpdate) -> pb.ValidatorUpdate:
        key = pb.PublicKey(ed25519=update.public)
        return pb.ValidatorUpdate(pub_key=key, power=update.power * VOTING_POWER_SCALE)

    def _try_commit(self) -> bool:
        """Have the state machine commit and save the block. Return False if it is stopping."""
        block, self._block = self._block, None
        if block is None:
            raise MisuseError("no block was finalized", where="commit", code="commit-without-block")
        before = self._application.info()
        could_aggregate = self._can_aggregate()
        self._feed(block)
        after = self._application.info()
        ends_screening = self._can_aggregate() and not could_aggregate
        if ends_screening or after.last_app_hash != before.last_app_hash:
            self.round_decided.set()
        return after.last_height == before.last_height + 1

    def _can_aggregate(self) -> bool:
        state = self._application.state
        decided = state.unsigned_round
        return decided is not None and aggregated_updates(state, decided) is not None

    def _reset_mempool(self) -> None:
        self.in_mempool.clear()
        self.mempool_changed.set()

    def _commit(self, _: pb.Empty) -> pb.ResponseCommit:
        self._reset_mempool()
        self.committed.set()
        has_pending = bool(self._application.pending())
        self._pending_since = asyncio.get_running_loop().time() if has_pending else None
        return pb.ResponseCommit()

    # Queries and snapshots

    def _query(self, request: pb.RequestQuery) -> pb.ResponseQuery:
        if request.path.startswith(PEER_FILTER_PATH):
            return self._filter_peer(request.path.removeprefix(PEER_FILTER_PATH))
        try:
            value = self._application.query(request.path, request.data)
        except MisuseError as error:
            return pb.ResponseQuery(code=CODE_REJECTED, log=f"{error}; {error.hint}")
        return pb.ResponseQuery(value=value, height=self._application.info().last_height)

    def _filter_peer(self, path: str) -> pb.ResponseQuery:
        """Admit only members.

        Any address passes, because members move and sit behind NAT. CometBFT then authenticates the
        node ID in its handshake and queries again.
        """
        kind, _, name = path.partition("/")
        if kind == "addr" or (kind == "id" and name in self._member_ids()):
            return pb.ResponseQuery()
        return pb.ResponseQuery(code=CODE_REJECTED, log="only members of the run may connect")

    def _list_snapshots(self, _: pb.Empty) -> pb.ResponseListSnapshots:
        newest = self._application.info().last_height - BLOCKS_AFTER_SNAPSHOT
        offered = [s for s in self._application.list_snapshots() if s.height <= newest]
        self._retain(offered)
        return pb.ResponseListSnapshots(
            snapshots=[
                pb.Snapshot(
                    height=offer.height,
                    format=SNAPSHOT_FORMAT,
                    chunks=offer.chunks,
                    hash=offer.digest,
                )
                for offer in offered
            ]
        )

    def _retain(self, offered: Sequence[AppSnapshot]) -> None:
        """Keep the chunks of listed snapshots for peers that request them later."""
        now, load = asyncio.get_running_loop().time(), self._application.load_snapshot_chunk
        for offer in offered:
            _, chunks = self._offered.pop(offer.height, (now, None))
            chunks = chunks or [load(offer.height, index) for index in range(offer.chunks)]
            self._offered[offer.height] = now, chunks
        for height, (since, _) in list(self._offered.items()):
            if since < now - OFFER_SECONDS or len(self._offered) > MAX_OFFERED:
                del self._offered[height]

    def _load_snapshot_chunk(
        self, request: pb.RequestLoadSnapshotChunk
    ) -> pb.ResponseLoadSnapshotChunk:
        _, chunks = self._offered.get(request.height, (0.0, []))
        exists = request.format == SNAPSHOT_FORMAT and request.chunk < len(chunks)
        return pb.ResponseLoadSnapshotChunk(chunk=chunks[request.chunk] if exists else b"")

    def _offer_snapshot(self, request: pb.RequestOfferSnapshot) -> pb.ResponseVerdict:
        offered = request.snapshot
        if offered.format != SNAPSHOT_FORMAT:
            return pb.ResponseVerdict(result=REJECT_FORMAT)
        snapshot = AppSnapshot(Height(offered.height), offered.chunks, offered.hash)
        accepted = self._application.offer_snapshot(snapshot, request.app_hash)
        return pb.ResponseVerdict(result=ACCEPT if accepted else REJECT)

    def _apply_snapshot_chunk(self, request: pb.RequestApplySnapshotChunk) -> pb.ResponseVerdict:
        before = self._application.info().last_height
        accepted = self._application.apply_snapshot_chunk(request.index, request.chunk)
        if self._application.info().last_height != before:
            self._feed(SnapshotRestored())
            self._report_validators()
        return pb.ResponseVerdict(result=ACCEPT if accepted else REJECT_SNAPSHOT)


def init_chain_request(document: Mapping[str, Any]) -> pb.RequestInitChain:
    """Return the ``init_chain`` request that CometBFT derives from a genesis document."""
    params = document["consensus_params"]
    block, evidence = params["block"], params["evidence"]
    seconds, nanos = divmod(int(evidence["max_age_duration"]), 10**9)
    extensions = int(params["abci"]["vote_extensions_enable_height"])
    return pb.RequestInitChain(
        chain_id=document["chain_id"],
        initial_height=int(document["initial_height"]),
        consensus_params=pb.ConsensusParams(
            block=pb.BlockParams(max_bytes=int(block["max_bytes"]), max_gas=int(block["max_gas"])),
            evidence=pb.EvidenceParams(
                max_age_num_blocks=int(evidence["max_age_num_blocks"]),
                max_age_duration=pb.Duration(seconds=seconds, nanos=nanos),
                max_bytes=int(evidence["max_bytes"]),
            ),
            validator=pb.ValidatorParams(pub_key_types=params["validator"]["pub_key_types"]),
            version=pb.VersionParams(app=int(params["version"]["app"])),
            abci=pb.ABCIParams(vote_extensions_enable_height=extensions),
        ),
        validators=[
            pb.ValidatorUpdate(
                pub_key=pb.PublicKey(ed25519=base64.b64decode(validator["pub_key"]["value"])),
                power=int(validator["power"]),
            )
            for validator in document["validators"]
        ],
        app_state_bytes=json.dumps(document["app_state"]).encode(),
    )


def _normalize_genesis(genesis: pb.RequestInitChain) -> tuple[object, ...]:
    """Return a form for comparison that ignores order, JSON whitespace and unknown fields."""
    params = pb.ConsensusParams()
    params.CopyFrom(genesis.consensus_params)
    params.DiscardUnknownFields()
    return (
        genesis.chain_id,
        genesis.initial_height,
        params.SerializeToString(deterministic=True),
        sorted((validator.pub_key.ed25519, validator.power) for validator in genesis.validators),
        _genesis_config_bytes(genesis.app_state_bytes),
    )


def _genesis_config_bytes(app_state: bytes) -> bytes:
    """Return the encoded ``GenesisConfig`` in ``app_state``, or empty bytes if there is none."""
    try:
        return bytes.fromhex(decode_json(app_state)["genesis"])
    except ValueError, KeyError, TypeError, MsgspecError:
        return b""
