"""CometBFT's configuration: the lines that differ from its defaults, each with its reason.

Everything that is not here keeps the default of the pinned version. Time-outs are each node's own
and are no part of what members must agree on.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torchbft.cometbft.address_book import AddressBook
from torchbft.cometbft.genesis import EVIDENCE_NANOSECONDS, MAX_TX_BYTES, peer_address
from torchbft.net.ports import bind_host
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec

PROPOSE_FLOOR, VOTE_FLOOR = 0.3, 0.1
"""Seconds without any network; a dead proposer then costs 0.4 s on loopback (defaults: 2 to 4)."""
PROPOSE_ROUND_TRIPS, VOTE_ROUND_TRIPS = 4, 2
"""A proposal and its parts, then the votes, each gossiped on request."""
WAITS_PER_PROPOSE = 2.5
"""A proposer may wait ``proposal_wait`` for items; it must stay under half of the time-out."""
GOSSIP_SLEEP_PER_LINK = 0.000_7
"""Seconds; three loops per connection wake up so often, so the more there are, the longer each
sleeps. 2 ms for 4 members; the default of 100 ms makes a block on loopback last a quarter of a
second, and 2 ms for 64 members would keep a core busy with waking up."""
SHORTEST_SLEEP = 0.001
"""Milliseconds are what ``duration`` can say."""
FLUSH_SECONDS = 0.001
"""The default of 10 ms would be most of a block on loopback."""
DIALS = 4
"""Of each member at the start. An engine waits up to 3 s before each, by chance: of four members it
reaches the first one after 0.8 s on average with one dial each, after 0.2 s with four."""
RECEIVE_BYTES_PER_SECOND = 1 << 20
"""From one member: a full block in a second, a fifth of the default."""
MEMPOOL_BYTES = 16 << 20
MEMPOOL_TXS = 5_000
"""Default 1 GB. 64 members with two statements a slot in three rounds have 3,000, of 4 KiB each."""
RPC_CONNECTIONS = 16
"""The node's own, the follower's, and those that it forwards to joiners."""
RPC_BODY_BYTES = 256 * 1024
"""A transaction in base64 has 88 KB."""


@dataclass(frozen=True, slots=True)
class Sockets:
    """Unix sockets of one engine: the application's, the signer's and the RPC's paths."""

    application: str
    signer: str
    rpc: str


TRUST_SECONDS = EVIDENCE_NANOSECONDS // 10**9
"""How old a trusted head may be: as long as two votes of a validator are still held against it."""
DISCOVERY_SECONDS = 5
"""For which an engine listens for snapshots; the shortest it allows."""


@dataclass(frozen=True, slots=True)
class StateSync:
    """Where a light client asks, and the block that it trusts."""

    servers: tuple[str, ...]
    height: int
    hash: bytes


def settings(
    run: RunSpec,
    me: PeerId,
    sockets: Sockets,
    *,
    round_trip: float = 0.0,
    listen: tuple[str, int] | None = None,
    metrics_port: int = 0,
    application: str = "",
    state_sync: StateSync | None = None,
    roster: AddressBook | None = None,
) -> dict[str, Any]:
    """The content of ``config.toml``.

    round_trip: seconds to a quorum of members and back, measured. listen: where to listen instead
    of the roster's place. metrics_port: 0 means none. roster: of whom there are now, ``me``
    included, instead of the run file's members.
    """
    sites = roster or AddressBook.of(run)
    return {
        "moniker": str(me),
        "proxy_app": application or f"unix://{sockets.application}",
        # One place guards the voting key, and may change it between two heights.
        "priv_validator_laddr": f"unix://{sockets.signer}",
        # The application is asked who may connect: members, of whom a convict is not heard.
        "filter_peers": True,
        # Its lines go into ours; what is not an error is told by the application and the RPC.
        "log_level": "error",
        "log_format": "json",
        "rpc": _rpc(sockets),
        "p2p": _p2p(sites, me, listen),
        "mempool": _mempool(gossip=bool(application)),
        "consensus": _consensus(run, len(sites.sites), round_trip),
        "statesync": _state_sync(state_sync),
        # Nobody asks the engine for transactions by hash: the node's own log has them.
        "tx_index": {"indexer": "null"},
        "instrumentation": _instrumentation(metrics_port),
    }


def _rpc(sockets: Sockets) -> dict[str, Any]:
    return {
        # A TCP port would be open to every user of the machine; our folder is not.
        "laddr": f"unix://{sockets.rpc}",
        # Lets the node have a member dialled that was admitted after the engine's start.
        "unsafe": True,
        "max_open_connections": RPC_CONNECTIONS,
        "max_body_bytes": RPC_BODY_BYTES,
    }


def _p2p(roster: AddressBook, me: PeerId, listen: tuple[str, int] | None) -> dict[str, Any]:
    others = roster.others(me)
    host, port = listen or listening_place(roster, me)
    return {
        "laddr": f"tcp://{f'[{host}]' if ':' in host else host}:{port}",
        "persistent_peers": ",".join(
            DIALS * [peer_address(other) for other in others if other.dialable]
        ),
        # Members are never turned away for want of room, and nobody else is let in.
        "unconditional_peer_ids": ",".join(other.ledger_id for other in others),
        "max_num_inbound_peers": 0,
        "max_num_outbound_peers": 0,
        # The roster is the ledger's: nobody is found by hearsay.
        "pex": False,
        # Members may stand in one private network, or on one machine.
        "addr_book_strict": False,
        "allow_duplicate_ip": True,
        "flush_throttle_timeout": duration(FLUSH_SECONDS),
        "recv_rate": RECEIVE_BYTES_PER_SECOND,
        "send_rate": RECEIVE_BYTES_PER_SECOND,
    }


def listening_place(roster: AddressBook, me: PeerId) -> tuple[str, int]:
    """Where a member of the roster listens, if it is not told otherwise. Raises KeyError."""
    site = roster.site(me)
    if site is None:
        raise KeyError(me)
    return bind_host(site.host), site.ledger_address[1]


def _mempool(*, gossip: bool) -> dict[str, Any]:
    return {
        # Authors send to every node, which gives its engine what it needs to begin a block.
        "broadcast": gossip,
        "size": MEMPOOL_TXS,
        "max_txs_bytes": MEMPOOL_BYTES,
        "max_tx_bytes": MAX_TX_BYTES,
    }


def _consensus(run: RunSpec, members: int, round_trip: float) -> dict[str, Any]:
    propose, vote = time_outs(run, round_trip)
    sleep = max(GOSSIP_SLEEP_PER_LINK * (members - 1), SHORTEST_SLEEP)
    return {
        "timeout_propose": duration(propose),
        "timeout_propose_delta": duration(propose),
        "timeout_prevote": duration(vote),
        "timeout_prevote_delta": duration(vote),
        "timeout_precommit": duration(vote),
        "timeout_precommit_delta": duration(vote),
        # A block is final with its precommits: nothing is gained by waiting for more of them.
        "timeout_commit": "0s",
        # Between rounds the chain stands still.
        "create_empty_blocks": False,
        "peer_gossip_sleep_duration": duration(sleep),
    }


def _state_sync(told: StateSync | None) -> dict[str, Any]:
    if told is None:
        return {"enable": False}
    return {
        "enable": True,
        "rpc_servers": ",".join(told.servers),
        "trust_height": told.height,
        "trust_hash": told.hash.hex(),
        "trust_period": f"{TRUST_SECONDS}s",
        "discovery_time": f"{DISCOVERY_SECONDS}s",
        "chunk_request_timeout": f"{DISCOVERY_SECONDS}s",
    }


def time_outs(run: RunSpec, round_trip: float) -> tuple[float, float]:
    """Seconds that the first round of a height waits for its proposal, and for votes.

    Each further round waits once more as long, so that too short ones mend themselves.
    """
    propose = max(PROPOSE_FLOOR, WAITS_PER_PROPOSE * run.ledger.proposal_wait)
    return propose + PROPOSE_ROUND_TRIPS * round_trip, VOTE_FLOOR + VOTE_ROUND_TRIPS * round_trip


def duration(seconds: float) -> str:
    """As Go reads it: ``350ms``."""
    return f"{round(seconds * 1000)}ms"


def _instrumentation(port: int) -> dict[str, Any]:
    # By default its metrics would be served on all interfaces.
    return {"prometheus": bool(port), "prometheus_listen_addr": f"127.0.0.1:{port}"}
