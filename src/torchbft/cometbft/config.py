"""Builds CometBFT's ``config.toml``. Only settings that differ from its defaults appear here.

Timeouts are local to each node. Members need not agree on them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torchbft.cometbft.address_book import AddressBook
from torchbft.cometbft.genesis import EVIDENCE_NANOSECONDS, MAX_TX_BYTES
from torchbft.net.ports import WILDCARD_HOSTS, bind_host, format_address
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec

PROPOSE_FLOOR, VOTE_FLOOR = 0.3, 0.1
"""Timeouts in seconds at zero latency. A dead proposer costs 0.4 s, against 2 to 4 s by default."""
PROPOSE_ROUND_TRIPS, VOTE_ROUND_TRIPS = 4, 2
"""Round trips added to the timeouts. The proposal, its parts and the votes are each gossiped."""
WAITS_PER_PROPOSE = 2.5
"""Minimum ratio of the propose timeout to ``proposal_wait``, which must stay below half of it."""
GOSSIP_SLEEP_PER_LINK = 0.000_7
"""Seconds of gossip sleep per connection, each of which runs three polling loops. This gives 2 ms
with 4 members. The default of 100 ms makes a block take 250 ms on loopback, while 2 ms with 64
members would keep a core busy.
"""
MIN_SLEEP = 0.001
"""The resolution of ``_duration``."""
FLUSH_SECONDS = 0.001
"""The default of 10 ms would dominate the block time on loopback."""
DIALS_PER_PEER = 4
"""How often each peer is listed. CometBFT waits a random time of up to 3 s before each initial
dial. With four members, the first connection takes 0.8 s on average with one dial each, and 0.2 s
with four.
"""
PEER_BYTES_PER_SECOND = 1 << 20
"""One full block per second, a fifth of the default."""
MEMPOOL_BYTES = 16 << 20
MEMPOOL_TXS = 5_000
"""64 members with two statements per slot over three rounds make 3,000 transactions of 4 KiB. The
default size limit is 1 GB.
"""
RPC_CONNECTIONS = 16
"""Shared by the node's own calls, the block follower and calls relayed for syncing peers."""
RPC_BODY_BYTES = 256 * 1024
"""The largest transaction is 88 KB in base64."""


@dataclass(frozen=True, slots=True)
class SocketPaths:
    """The Unix socket paths of the ABCI application, the remote signer and the RPC server."""

    application: str
    signer: str
    rpc: str


TRUST_SECONDS = EVIDENCE_NANOSECONDS // 10**9
"""Maximum age of a trusted head: the period in which a double vote is still accepted as evidence.
"""
DISCOVERY_SECONDS = 5
"""How long CometBFT collects snapshot offers. This is the minimum that it allows."""


@dataclass(frozen=True, slots=True)
class StateSyncConfig:
    """The RPC server URLs for the state sync light client, and the block that it trusts."""

    servers: tuple[str, ...]
    height: int
    hash: bytes


def build_config(
    run: RunSpec,
    me: PeerId,
    sockets: SocketPaths,
    book: AddressBook,
    *,
    round_trip: float = 0.0,
    metrics_port: int = 0,
    proxy_app: str = "",
    state_sync: StateSyncConfig | None = None,
) -> dict[str, Any]:
    """Return the content of ``config.toml``.

    Args:
        run: The run file.
        me: This member.
        sockets: The socket paths.
        book: The current members, including ``me``.
        round_trip: Measured round-trip time to a quorum, in seconds.
        metrics_port: Loopback port for Prometheus metrics, or 0 for none.
        proxy_app: An application to use instead of ours. This enables mempool gossip.
        state_sync: Enables state sync.
    """
    return {
        "moniker": str(me),
        "proxy_app": proxy_app or f"unix://{sockets.application}",
        # The remote signer guards the voting key, and can rotate it between heights.
        "priv_validator_laddr": f"unix://{sockets.signer}",
        # The application decides who may connect: members that are not banned.
        "filter_peers": True,
        # Its log is merged into ours. Everything but errors is visible through ABCI and RPC.
        "log_level": "error",
        "log_format": "json",
        "rpc": _rpc(sockets),
        "p2p": _p2p(book, me),
        "mempool": _mempool(gossip=bool(proxy_app)),
        "consensus": _consensus(run, len(book.peers), round_trip),
        "statesync": _state_sync(state_sync),
        # Transactions are never looked up by hash; the chain log has them.
        "tx_index": {"indexer": "null"},
        "instrumentation": _instrumentation(metrics_port),
    }


def _rpc(sockets: SocketPaths) -> dict[str, Any]:
    return {
        # A TCP port would be open to every user of the machine.
        "laddr": f"unix://{sockets.rpc}",
        # Enables dial_peers, for members admitted after CometBFT started.
        "unsafe": True,
        "max_open_connections": RPC_CONNECTIONS,
        "max_body_bytes": RPC_BODY_BYTES,
    }


def _p2p(book: AddressBook, me: PeerId) -> dict[str, Any]:
    others = book.others(me)
    addresses = [other.dial_address for other in others if other.is_dialable]
    return {
        "laddr": f"tcp://{format_address(*listen_address(book, me))}",
        "persistent_peers": ",".join(DIALS_PER_PEER * addresses),
        # Members are exempt from the peer limits, and the limits exclude everyone else.
        "unconditional_peer_ids": ",".join(other.ledger_id for other in others),
        "max_num_inbound_peers": 0,
        "max_num_outbound_peers": 0,
        # The ledger defines the members, so there is no peer discovery.
        "pex": False,
        # Members may share a private network or a machine.
        "addr_book_strict": False,
        "allow_duplicate_ip": True,
        "flush_throttle_timeout": _duration(FLUSH_SECONDS),
        "recv_rate": PEER_BYTES_PER_SECOND,
        "send_rate": PEER_BYTES_PER_SECOND,
    }


def listen_address(book: AddressBook, me: PeerId) -> tuple[str, int]:
    """Return the host and port that this member's CometBFT binds. ``me`` must be in ``book``."""
    own = {peer.name: peer for peer in book.peers}[me]
    host, port = own.ledger_address
    is_chosen = own.local is not None and host not in WILDCARD_HOSTS
    return host if is_chosen else bind_host(host), port


def _mempool(*, gossip: bool) -> dict[str, Any]:
    return {
        # Gossip is redundant for our application: authors send their transactions to every node.
        "broadcast": gossip,
        "size": MEMPOOL_TXS,
        "max_txs_bytes": MEMPOOL_BYTES,
        "max_tx_bytes": MAX_TX_BYTES,
    }


def _consensus(run: RunSpec, members: int, round_trip: float) -> dict[str, Any]:
    propose, vote = consensus_timeouts(run, round_trip)
    sleep = max(GOSSIP_SLEEP_PER_LINK * (members - 1), MIN_SLEEP)
    return {
        "timeout_propose": _duration(propose),
        "timeout_propose_delta": _duration(propose),
        "timeout_prevote": _duration(vote),
        "timeout_prevote_delta": _duration(vote),
        "timeout_precommit": _duration(vote),
        "timeout_precommit_delta": _duration(vote),
        # A block is final with a quorum of precommits, so there is no reason to wait for more.
        "timeout_commit": "0s",
        # The chain is idle while the peers train.
        "create_empty_blocks": False,
        "peer_gossip_sleep_duration": _duration(sleep),
    }


def _state_sync(config: StateSyncConfig | None) -> dict[str, Any]:
    if config is None:
        return {"enable": False}
    return {
        "enable": True,
        "rpc_servers": ",".join(config.servers),
        "trust_height": config.height,
        "trust_hash": config.hash.hex(),
        "trust_period": f"{TRUST_SECONDS}s",
        "discovery_time": f"{DISCOVERY_SECONDS}s",
        "chunk_request_timeout": f"{DISCOVERY_SECONDS}s",
    }


def consensus_timeouts(run: RunSpec, round_trip: float) -> tuple[float, float]:
    """Return the propose and vote timeouts, in seconds, of the first round of a height.

    Each further round adds the same amount again, so timeouts that are too short correct
    themselves.
    """
    propose = max(PROPOSE_FLOOR, WAITS_PER_PROPOSE * run.ledger.proposal_wait)
    return propose + PROPOSE_ROUND_TRIPS * round_trip, VOTE_FLOOR + VOTE_ROUND_TRIPS * round_trip


def _duration(seconds: float) -> str:
    """Format a Go duration such as ``350ms``."""
    return f"{round(seconds * 1000)}ms"


def _instrumentation(port: int) -> dict[str, Any]:
    # By default the metrics would be served on all interfaces.
    return {"prometheus": bool(port), "prometheus_listen_addr": f"127.0.0.1:{port}"}
