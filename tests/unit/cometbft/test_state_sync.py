"""When CometBFT starts from a snapshot, and which block it trusts."""

from __future__ import annotations

import asyncio
import json
import lzma
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from checks import raises
from comet_run import NAMES, RUN
from fake_engine import until
from torchbft.cometbft.address_book import AddressBook
from torchbft.cometbft.config import StateSyncConfig, build_config
from torchbft.cometbft.home import BLOCK_STORE, CometBftHome
from torchbft.cometbft.protocol.hashes import header_hash
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.rpc.responses import parse_signed_header
from torchbft.cometbft.sync import state_sync
from torchbft.cometbft.sync.state_sync import (
    MAX_ATTEMPTS,
    MIN_BLOCKS_BEHIND,
    ChainPeers,
    SnapshotSync,
)
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.trusted_head import TrustedHead, parse_head
from torchbft.sim.round.harness import simulated_run

ME, B, C, D = NAMES
DATA = Path(__file__).resolve().parents[2] / "data" / "kvstore_chain.json.xz"
HEAD = TrustedHead(40, bytes(range(32)))


class FakeRelay:
    """Answers relayed calls with each member's block range and a fixed commit."""

    def __init__(self, heights: dict[PeerId, tuple[int, int]], commit: object = None) -> None:
        self.heights, self.commit = heights, commit
        self.calls: list[tuple[PeerId, str]] = []

    async def call(self, peer: PeerId, method: str, height: int = 0) -> Any:
        self.calls.append((peer, method))
        if method == "commit" and self.commit is not None:
            return self.commit
        if method == "commit" or peer not in self.heights:
            raise RpcError("no response", where=peer)
        first, last = self.heights[peer]
        known = {"earliest_block_height": str(first), "latest_block_height": str(last)}
        return {"sync_info": known}


def far(*names: PeerId, first: int = 1) -> dict[PeerId, tuple[int, int]]:
    return {name: (first, MIN_BLOCKS_BEHIND) for name in names}


class Harness:
    def __init__(
        self,
        directory: Path,
        others: FakeRelay,
        head: TrustedHead | None = HEAD,
        up: Iterable[PeerId] = NAMES,
    ) -> None:
        self.home, self.notices = CometBftHome(directory), list[str]()
        self.home.create()
        members = ChainPeers(cast(Any, others), lambda: tuple(up))
        self.floors: list[int] = []
        floors = self.floors.append
        self.sync = SnapshotSync(RUN, ME, self.home, members, self.notices.append, floors, head)

    def plan(self) -> StateSyncConfig | None:
        async def planned() -> StateSyncConfig | None:
            try:
                return await self.sync.plan()
            finally:
                await self.sync.close()

        return asyncio.run(planned())


@pytest.fixture(autouse=True)
def _no_connect_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_sync, "CONNECT_SECONDS", 0.0)


def test_a_peer_far_behind_gets_two_servers_and_the_head(tmp_path: Path) -> None:
    harness = Harness(tmp_path, FakeRelay(far(B, C, D)))
    plan = harness.plan()
    assert plan is not None
    assert (plan.height, plan.hash) == HEAD
    assert len(set(plan.servers)) == 2
    assert all(address.startswith("http://127.0.0.1:") for address in plan.servers)
    config = build_config(
        RUN, ME, harness.home.sockets(), AddressBook.from_run(RUN), state_sync=plan
    )["statesync"]
    assert config["rpc_servers"] == ",".join(plan.servers)
    assert (config["enable"], config["trust_height"], config["trust_hash"]) == (
        True, 40, HEAD.hash.hex(),
    )  # fmt: skip
    assert build_config(RUN, ME, harness.home.sockets(), AddressBook.from_run(RUN))[
        "statesync"
    ] == {"enable": False}


@pytest.mark.parametrize(
    ("heights", "up"),
    [
        ({}, NAMES),
        (far(B), NAMES),
        ({B: (1, 39), C: (1, 39), D: (1, 39)}, NAMES),
        (far(B, C, first=41), NAMES),
        (far(B, C) | {B: (0, 0)}, NAMES),
        (far(B, C, D), (ME, B)),
    ],
    ids=["silent", "one", "behind the head", "without the head", "empty", "not connected"],
)
def test_blocks_are_downloaded_if_too_few_members_can_serve_a_snapshot(
    tmp_path: Path, heights: dict[PeerId, tuple[int, int]], up: tuple[PeerId, ...]
) -> None:
    harness = Harness(tmp_path, FakeRelay(heights), up=up)
    assert harness.plan() is None
    assert not (tmp_path / "snapshot-under-way").exists()


def test_without_a_head_a_long_chain_and_a_valid_block_2_are_required(
    tmp_path: Path,
) -> None:
    assert Harness(tmp_path, FakeRelay({B: (1, 100), C: (1, 100)}), head=None).plan() is None
    recorded = json.loads(lzma.decompress(DATA.read_bytes()))
    strange = FakeRelay(far(B, C), recorded["heights"]["2"]["commit"])
    harness = Harness(tmp_path, strange, head=None)
    assert harness.plan() is None
    assert sum("does not belong to this run" in line for line in harness.notices) == 2
    assert [method for _, method in strange.calls].count("commit") == 2
    for commit in ({}, {"signed_header": {}}, "nonsense", {"signed_header": {"commit": None}}):
        harness = Harness(tmp_path, FakeRelay(far(B, C), commit), head=None)
        assert harness.plan() is None
        assert sum("cannot get block 2" in line for line in harness.notices) == 2


def test_a_valid_block_2_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorded = json.loads(lzma.decompress(DATA.read_bytes()))
    commit = recorded["heights"]["2"]["commit"]
    monkeypatch.setattr(state_sync, "genesis_header_error", lambda *_: None)
    plan = Harness(tmp_path, FakeRelay(far(B, C), commit), head=None).plan()
    assert plan is not None
    assert (plan.height, plan.hash) == (2, header_hash(parse_signed_header(commit)[0]))


def test_an_existing_chain_is_kept(tmp_path: Path) -> None:
    harness = Harness(tmp_path, others := FakeRelay(far(B, C, D)))
    (harness.home.data / BLOCK_STORE).mkdir()
    assert not harness.home.is_empty
    assert harness.plan() is None
    assert others.calls == []


def test_an_interrupted_sync_is_discarded_and_retried_a_few_times(tmp_path: Path) -> None:
    harness = Harness(tmp_path, FakeRelay(far(B, C, D)))
    for _ in range(MAX_ATTEMPTS):
        assert harness.plan() is not None
        (harness.home.data / BLOCK_STORE).mkdir(parents=True)
        (harness.home.data / BLOCK_STORE / "half").write_text("a store")
        assert harness.home.is_empty, "a partial store"
    assert harness.plan() is None
    assert not harness.home.data.exists()
    harness.home.create()
    (harness.home.data / BLOCK_STORE).mkdir()
    assert not harness.home.is_empty, "blocks are being fetched"


def test_a_slow_state_sync_is_restarted_and_a_finished_one_is_unmarked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_sync, "PROGRESS_POLL_SECONDS", 0.0)
    harness = Harness(tmp_path, FakeRelay(far(B, C, D)))
    restarts: list[str] = []
    process = SimpleNamespace(uptime=0.0, restart=restarts.append)
    polls = [(None, 1.0), (0, 1.0), (0, 1e6), (41, 1.0)]

    async def height() -> int:
        assert harness.home.is_empty
        value, process.uptime = polls.pop(0)
        if value is None:
            raise RpcError("no response", where="status")
        return value

    async def scenario() -> None:
        assert await harness.sync.plan() is not None
        (harness.home.data / BLOCK_STORE).mkdir(parents=True)
        watching = asyncio.create_task(harness.sync.watch(process, SimpleNamespace(height=height)))
        await until(lambda: "block 41" in harness.notices[-1])
        watching.cancel()

    asyncio.run(scenario())
    assert restarts == ["no snapshot within 45 s"]
    assert not harness.sync._proxies
    assert not harness.home.is_empty


def test_the_signing_floor_is_a_height_that_more_than_f_members_report(tmp_path: Path) -> None:
    """One Byzantine member can neither silence a key nor make it sign a height twice."""
    harness = Harness(tmp_path, FakeRelay({B: (1, 10**9), C: (1, 5000), D: (1, 4999)}))
    assert harness.plan() is not None
    assert harness.floors == [5000]


def test_byzantine_members_alone_cannot_set_the_signing_floor(tmp_path: Path) -> None:
    """With seven members, two may be Byzantine, so two reports are not enough."""
    names = [PeerId(name) for name in "abcdefg"]
    for others, floors in (("bc", []), ("bcd", [5000])):
        heights = {PeerId(name): (1, 5000 if name == "d" else 10**9) for name in others}
        harness = Harness(tmp_path, FakeRelay(heights), up=names)
        harness.sync._run = simulated_run(names, rounds=1)
        harness.sync._others = names[1:]
        harness.plan()
        assert harness.floors == floors


def test_a_head_needs_a_positive_height_and_a_full_hash() -> None:
    assert parse_head(f"40:{HEAD.hash.hex().upper()}") == HEAD
    for text in ("", "40", "40:", "40:abc", f"0:{'00' * 32}", f"-1:{'00' * 32}", f"x:{'00' * 32}"):
        with raises(ConfigError, "bad-head"):
            parse_head(text)
