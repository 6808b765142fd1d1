"""When an engine without a chain begins from a snapshot, and what it is told to trust."""

from __future__ import annotations

import asyncio
import json
import lzma
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

import pytest

from comet_run import NAMES, RUN
from torchbft.cometbft.config import StateSync, settings
from torchbft.cometbft.home import STORE, CometBftHome
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.rpc.responses import parse_signed_header
from torchbft.cometbft.sync import state_sync as joining
from torchbft.cometbft.sync.state_sync import (
    ATTEMPTS,
    FAR_AHEAD,
    Joining,
    Members,
    TrustedHead,
    parse_head,
)
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.cometbft.hashes import header_hash
from torchbft.sim.round.harness import simulated_run

ME, B, C, D = NAMES
DATA = Path(__file__).resolve().parents[2] / "data" / "kvstore_chain.json.xz"
HEAD = TrustedHead(40, bytes(range(32)))


class Others:
    """Members' engines by height: what they answer, in the place of a ``Forwarder``."""

    def __init__(self, heights: dict[PeerId, tuple[int, int]], commit: object = None) -> None:
        self.heights, self.commit = heights, commit
        self.asked: list[tuple[PeerId, str]] = []

    async def ask(self, peer: PeerId, method: str, height: int = 0) -> Any:
        self.asked.append((peer, method))
        if method == "commit" and self.commit is not None:
            return self.commit
        if method == "commit" or peer not in self.heights:
            raise RpcError("no answer", where=peer)
        first, last = self.heights[peer]
        known = {"earliest_block_height": str(first), "latest_block_height": str(last)}
        return {"sync_info": known}


def far(*names: PeerId, first: int = 1) -> dict[PeerId, tuple[int, int]]:
    return {name: (first, FAR_AHEAD) for name in names}


class Bench:
    def __init__(
        self,
        folder: Path,
        others: Others,
        head: TrustedHead | None = HEAD,
        up: Iterable[PeerId] = NAMES,
    ) -> None:
        self.home, self.told = CometBftHome(folder), list[str]()
        self.home.make()
        members = Members(cast(Any, others), lambda: tuple(up))
        self.passed_over: list[int] = []
        passed = self.passed_over.append
        self.joining = Joining(RUN, ME, self.home, members, self.told.append, passed, head)

    def plan(self) -> StateSync | None:
        async def planned() -> StateSync | None:
            try:
                return await self.joining.plan()
            finally:
                await self.joining.close()

        return asyncio.run(planned())


@pytest.fixture(autouse=True)
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "MEET_SECONDS", 0.0)


def test_an_engine_far_behind_is_told_two_servers_and_the_head(tmp_path: Path) -> None:
    bench = Bench(tmp_path, Others(far(B, C, D)))
    plan = bench.plan()
    assert plan is not None
    assert (plan.height, plan.hash) == HEAD
    assert len(set(plan.servers)) == 2
    assert all(address.startswith("http://127.0.0.1:") for address in plan.servers)
    told = settings(RUN, ME, bench.home.sockets(), state_sync=plan)["statesync"]
    assert told["rpc_servers"] == ",".join(plan.servers)
    assert (told["enable"], told["trust_height"], told["trust_hash"]) == (
        True, 40, HEAD.hash.hex(),
    )  # fmt: skip
    assert settings(RUN, ME, bench.home.sockets())["statesync"] == {"enable": False}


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
def test_blocks_are_fetched_where_too_few_have_what_it_takes(
    tmp_path: Path, heights: dict[PeerId, tuple[int, int]], up: tuple[PeerId, ...]
) -> None:
    bench = Bench(tmp_path, Others(heights), up=up)
    assert bench.plan() is None
    assert not (tmp_path / "snapshot-under-way").exists()


def test_without_a_head_it_takes_a_long_chain_and_the_second_block_of_this_run(
    tmp_path: Path,
) -> None:
    assert Bench(tmp_path, Others({B: (1, 100), C: (1, 100)}), head=None).plan() is None
    recorded = json.loads(lzma.decompress(DATA.read_bytes()))
    strange = Others(far(B, C), recorded["heights"]["2"]["commit"])
    bench = Bench(tmp_path, strange, head=None)
    assert bench.plan() is None
    assert sum("is not this run's" in line for line in bench.told) == 2
    assert [method for _, method in strange.asked].count("commit") == 2
    for commit in ({}, {"signed_header": {}}, "nonsense", {"signed_header": {"commit": None}}):
        bench = Bench(tmp_path, Others(far(B, C), commit), head=None)
        assert bench.plan() is None
        assert sum("no block 2 from" in line for line in bench.told) == 2


def test_the_second_block_of_this_run_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = json.loads(lzma.decompress(DATA.read_bytes()))
    commit = recorded["heights"]["2"]["commit"]
    monkeypatch.setattr(joining, "genesis_header_error", lambda *_: None)
    plan = Bench(tmp_path, Others(far(B, C), commit), head=None).plan()
    assert plan is not None
    assert (plan.height, plan.hash) == (2, header_hash(parse_signed_header(commit)[0]))


def test_an_engine_with_a_chain_goes_on_from_it(tmp_path: Path) -> None:
    bench = Bench(tmp_path, others := Others(far(B, C, D)))
    (bench.home.data / STORE).mkdir()
    assert not bench.home.empty
    assert bench.plan() is None
    assert others.asked == []


def test_what_broke_off_is_cleared_and_tried_again_a_few_times(tmp_path: Path) -> None:
    bench = Bench(tmp_path, Others(far(B, C, D)))
    for _ in range(ATTEMPTS):
        assert bench.plan() is not None
        (bench.home.data / STORE).mkdir(parents=True)
        (bench.home.data / STORE / "half").write_text("a store")
        assert bench.home.empty, "half a store"
    assert bench.plan() is None
    assert not bench.home.data.exists()
    bench.home.make()
    (bench.home.data / STORE).mkdir()
    assert not bench.home.empty, "blocks are being fetched"


def test_once_it_has_blocks_the_mark_is_gone(tmp_path: Path) -> None:
    bench = Bench(tmp_path, Others(far(B, C, D)))

    async def story() -> None:
        assert await bench.joining.plan() is not None
        assert bench.joining.running
        (bench.home.data / STORE).mkdir(parents=True)
        assert bench.home.empty
        await bench.joining.done(41)

    asyncio.run(story())
    assert not bench.joining.running
    assert not bench.home.empty
    assert "began from a snapshot" in bench.told[-1]


def test_a_key_signs_above_what_more_than_f_members_have(tmp_path: Path) -> None:
    """One that lies can neither silence it nor have it sign what it may have signed elsewhere."""
    bench = Bench(tmp_path, Others({B: (1, 10**9), C: (1, 5000), D: (1, 4999)}))
    assert bench.plan() is not None
    assert bench.passed_over == [5000]


def test_liars_that_answer_alone_do_not_silence_a_key(tmp_path: Path) -> None:
    """Of seven members two may lie: what only two say of their height is nothing to sign above."""
    names = [PeerId(name) for name in "abcdefg"]
    for others, passed in (("bc", []), ("bcd", [5000])):
        heights = {PeerId(name): (1, 5000 if name == "d" else 10**9) for name in others}
        bench = Bench(tmp_path, Others(heights), up=names)
        bench.joining._run = simulated_run(names, rounds=1)
        bench.joining._others = names[1:]
        bench.plan()
        assert bench.passed_over == passed


def test_a_head_is_a_height_and_a_hash() -> None:
    assert parse_head(f"40:{HEAD.hash.hex().upper()}") == HEAD
    for text in ("", "40", "40:", "40:abc", f"0:{'00' * 32}", f"-1:{'00' * 32}", f"x:{'00' * 32}"):
        with pytest.raises(ConfigError, match="no head of a chain"):
            parse_head(text)
