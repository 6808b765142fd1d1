"""Decides whether a CometBFT without a chain starts from a snapshot (CometBFT's state sync).

By default CometBFT downloads and replays every block. A peer that joins late or lost its data can
instead restore a snapshot if the others are far ahead. The snapshot travels over CometBFT's own
network. It is checked against the application hash of a block that a light client has verified from
a trusted head. The operator can name the head; otherwise it is block 2, which the run file's
validators signed.

After a few failed attempts, the peer falls back to downloading blocks. An interrupted state sync
leaves a partial store, so a marker file is kept in the home directory while it runs.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass

from torchbft.cometbft.config import StateSyncConfig
from torchbft.cometbft.genesis import chain_id, genesis_validator_set
from torchbft.cometbft.home import CometBftHome
from torchbft.cometbft.process import EngineProcess
from torchbft.cometbft.protocol.checks import genesis_header_error
from torchbft.cometbft.protocol.hashes import header_hash
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.rpc.responses import parse_heights, parse_signed_header
from torchbft.cometbft.sync.rpc_proxy import RpcProxy
from torchbft.cometbft.sync.rpc_relay import RpcRelay
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.trusted_head import TrustedHead

MIN_BLOCKS_BEHIND = 2_000
"""State sync takes at least 7 s, in which CometBFT could download about this many blocks."""
ROOT_HEIGHT = 2
"""The default head. The run file's validators sign it, because updates take effect two heights
later. Block 1 is unsuitable: it carries the fixed genesis time."""
RPC_SERVERS = 2
"""The light client needs a primary and a witness."""
CONNECT_SECONDS = 3.0
"""Wait for members to connect. If too few do, blocks are downloaded instead."""
MAX_ATTEMPTS = 3
"""Each attempt draws its RPC servers anew."""
ATTEMPT_SECONDS = 45.0
"""Timeout per attempt. Discovery takes 5 s, and each expired snapshot costs another 5 s."""
CONNECT_POLL_SECONDS, PROGRESS_POLL_SECONDS = 0.1, 1.0


@dataclass(frozen=True, slots=True)
class ChainPeers:
    """The members that can be asked about the chain.

    Attributes:
        relay: Carries the requests.
        connected: Returns the members that the control channel currently reaches.
        voters: Returns the ledger's current validators.
    """

    relay: RpcRelay
    connected: Callable[[], Collection[PeerId]]
    voters: Callable[[], Collection[PeerId]] = frozenset

    async def blocks(self, height: int) -> AsyncGenerator[Iterable[bytes]]:
        """Ask f + 1 members for records from ``height``, and yield their batches as they arrive.

        At least one of them is honest. A member without new records responds once it has some.
        """
        names, voters = sorted(self.connected()), self.voters()
        names = [name for name in names if name in voters] or names
        chosen = random.sample(names, min(FaultModel(max(len(voters), 1)).f + 1, len(names)))
        requests = [asyncio.create_task(self.relay.blocks(name, height)) for name in chosen]
        try:
            for response in asyncio.as_completed(requests):
                with suppress(RpcError, DecodeError):
                    yield await response
        finally:
            for request in requests:
                request.cancel()
            await asyncio.gather(*requests, return_exceptions=True)


class SnapshotSync:
    """Plans state sync before each start of CometBFT, and supervises it while it runs.

    Args:
        run: The run file.
        me: This member.
        home: CometBFT's home directory.
        peers: The members to ask.
        notice: Receives lines for the node's log.
        raise_floor: Stops a key that never signed here from signing up to a height. The signer
            normally finds a key's earlier signatures in the blocks, but has none below a snapshot.
            The floor is a height that more than f members report; CometBFT will have the blocks
            above it.
        head: The block to trust, instead of block 2.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        home: CometBftHome,
        peers: ChainPeers,
        notice: Callable[[str], None],
        raise_floor: Callable[[int], None],
        head: TrustedHead | None = None,
    ) -> None:
        self._run, self._home, self._peers, self._notice = run, home, peers, notice
        self._raise_floor, self._head, self._attempts = raise_floor, head, 0
        self._others = [PeerId(member.name) for member in run.validators if member.name != me]
        self._proxies: list[RpcProxy] = []
        """Non-empty while a state sync is in progress."""

    async def plan(self) -> StateSyncConfig | None:
        """Return the state sync settings, or None if CometBFT has a chain or should download it."""
        await self.close()
        if not self._home.is_empty:
            return None
        self._home.discard_partial_store()
        if self._attempts >= MAX_ATTEMPTS or len(self._others) < RPC_SERVERS:
            return None
        (ahead, tips), f = await self._survey(), self._run.validator_faults.f
        if len(ahead) < RPC_SERVERS or len(tips) <= f:  # so few could all be Byzantine
            return None
        self._attempts += 1
        chosen = random.sample(ahead, RPC_SERVERS)
        head = self._head or await self._fetch_root(chosen)
        if head is None:
            return None
        self._raise_floor(tips[-1 - f])
        self._home.begin_state_sync()
        self._proxies = [RpcProxy(self._peers.relay, name) for name in chosen]
        urls = tuple([await proxy.open() for proxy in self._proxies])
        sources = " and ".join(chosen)
        self._notice(f"starting state sync from trusted block {head.height}, through {sources}")
        return StateSyncConfig(urls, head.height, head.hash)

    async def watch(self, process: EngineProcess, rpc: RpcClient) -> None:
        """Finish a state sync once CometBFT has a block, or restart it if that takes too long."""
        while True:
            await asyncio.sleep(PROGRESS_POLL_SECONDS)
            with suppress(RpcError):
                if self._proxies and (height := await rpc.height()):
                    self._home.end_state_sync()
                    await self.close()
                    self._notice(f"state sync finished; the chain continues at block {height}")
            if self._proxies and process.uptime > ATTEMPT_SECONDS:
                process.restart(f"no snapshot within {ATTEMPT_SECONDS:g} s")
                await asyncio.sleep(PROGRESS_POLL_SECONDS)

    async def close(self) -> None:
        """Stop the RPC proxies. Idempotent."""
        proxies, self._proxies = self._proxies, []
        for proxy in proxies:
            await proxy.close()

    async def _survey(self) -> tuple[list[PeerId], list[int]]:
        """Return the validators that can serve a state sync, and all reported heights, sorted.

        Few members may have the trusted block, so wait for more to connect, unless more than f
        report a chain that is too short.
        """
        f, loop = self._run.validator_faults.f, asyncio.get_running_loop()
        deadline = loop.time() + CONNECT_SECONDS
        min_tip = self._head.height if self._head else MIN_BLOCKS_BEHIND
        root = self._head.height if self._head else ROOT_HEIGHT
        while True:
            connected = set(self._peers.connected())
            names = [name for name in self._others if name in connected]
            replies = await asyncio.gather(*map(self._block_range, names))
            ranges = {name: reply for name, reply in zip(names, replies, strict=True) if reply}
            tips = sorted(tip for _, tip in ranges.values())
            ahead = [n for n, (base, tip) in ranges.items() if 1 <= base <= root and tip >= min_tip]
            is_decided = len(tips) > f and (len(ahead) >= RPC_SERVERS or tips[f] < min_tip)
            if is_decided or len(names) == len(self._others) or loop.time() > deadline:
                return ahead, tips
            await asyncio.sleep(CONNECT_POLL_SECONDS)

    async def _block_range(self, name: PeerId) -> tuple[int, int] | None:
        try:
            return parse_heights(await self._peers.relay.call(name, "status"))
        except RpcError, DecodeError:
            return None

    async def _fetch_root(self, names: Collection[PeerId]) -> TrustedHead | None:
        """Return block 2 from the first member whose copy a quorum of genesis validators signed."""
        chain, validators = chain_id(self._run), genesis_validator_set(self._run)
        for name in names:
            try:
                result = await self._peers.relay.call(name, "commit", ROOT_HEIGHT)
                header, commit = parse_signed_header(result)
            except (RpcError, DecodeError) as error:
                self._notice(f"cannot get block {ROOT_HEIGHT} from {name}: {error}")
                continue
            reason = genesis_header_error(header, commit, chain, validators, ROOT_HEIGHT)
            if reason is None:
                return TrustedHead(ROOT_HEIGHT, header_hash(header))
            self._notice(f"block {ROOT_HEIGHT} from {name} does not belong to this run: {reason}")
        return None
