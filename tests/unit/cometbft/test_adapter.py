"""What a node hands to its engine, when, and what it does while there is none."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from fake_engine import PAUSE, Connection, Died, genesis_call, turns, until
from round_world import World
from torchbft.cometbft import adapter as orderers
from torchbft.cometbft.abci.handlers import AbciHandlers
from torchbft.cometbft.adapter import CometBftAdapter
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.rpc.client import RpcError, Submitted
from torchbft.primitives.errors import ConfigError, DecodeError, TorchbftError
from torchbft.primitives.ids import Height
from torchbft.protocols.peer import CommitBlock, EngineStarted
from torchbft.protocols.round.application import RoundApplication


class StubEngine:
    """Notes what it is given; answers as it is told to."""

    def __init__(self, folder: Path) -> None:
        self.abci_socket = str(folder / "abci")
        self.rpc = self.process = self
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.submitted: list[bytes] = []
        self.life: list[str] = []
        self.answer: TorchbftError | Submitted = Submitted(0, "")
        self.asks: Callable[[bytes], Awaitable[None]] | None = None
        self.up = True

    async def start(self) -> None:
        assert Path(self.abci_socket).exists(), "the application is served first"
        self.life.append("start")

    async def ready(self) -> None:
        if not self.up:
            raise RpcError("the engine does not answer", where="status")

    async def stop(self) -> None:
        assert Path(self.abci_socket).exists(), "and to the end"
        self.life.append("stop")

    def remove_sockets(self) -> None:
        assert not Path(self.abci_socket).exists()
        self.life.append("clear")

    async def submit(self, tx: bytes) -> Submitted:
        self.submitted.append(tx)
        if isinstance(self.answer, TorchbftError):
            raise self.answer
        if self.asks is not None:
            await self.asks(tx)
        return self.answer


class StubFollower:
    def __init__(self) -> None:
        self.calls: list[str] = []
        self.error: TorchbftError | None = None

    async def catch_up(self) -> int:
        self.calls.append("catch_up")
        if self.error is not None:
            raise self.error
        return 1

    async def close(self, seconds: float) -> None:
        self.calls.append("close")
        if self.error is not None:
            raise self.error


class Bench:
    """An orderer over stubs, and four members' statements."""

    def __init__(self, folder: Path) -> None:
        self.world = World(4)
        self.abci_socket = RoundApplication(self.world.genesis)
        self.engine, self.follower = StubEngine(folder), StubFollower()
        self.fed: list[object] = []
        self.notices: list[str] = []
        self.calls = AbciHandlers(
            self.application,
            genesis_call(self.world.genesis),
            frozenset,
            wait=0.0,
            tell=self._tell,
            seat_power=10,
        )
        self.orderer = CometBftAdapter(
            self.engine,
            self.calls,
            self.fed.append,
            self.notices.append,
            self.follower,  # type: ignore[arg-type]
        )
        self.engine.asks = self.looked_at
        self.readies = [self.world.ready(name) for name in self.world.names]

    def _tell(self, event: object) -> None:
        if isinstance(event, CommitBlock):
            self.application.commit()

    def order(self, *txs: bytes) -> None:
        for tx in txs:
            self.application.check_tx(tx)
            self.orderer.on_tx_admitted()

    async def ask(self, kind: str, message: object = None) -> None:
        await self.calls.answer(pb.Request(**{kind: message or pb.Empty()}))  # type: ignore[arg-type]

    async def looked_at(self, *txs: bytes) -> None:
        """The engine has these and asks about them."""
        for tx in txs:
            await self.ask("check_tx", pb.RequestCheckTx(tx=tx))

    async def block(self, *txs: bytes) -> None:
        height = Height(self.application.info().last_height + 1)
        await self.ask("finalize_block", pb.RequestFinalizeBlock(height=height, txs=txs))
        await self.ask("commit")


async def settled(bench: Bench) -> None:
    await until(lambda: not bench.calls.look.is_set() and not bench.calls.lacking())


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Runs a story about an orderer that was started."""
    for name in ("RETRY_SECONDS", "FOLLOW_SECONDS"):
        monkeypatch.setattr(orderers, name, PAUSE)

    def run(story: Callable[[Bench], Awaitable[None]]) -> None:
        async def told() -> None:
            made = Bench(tmp_path)
            await made.orderer.start()
            try:
                await story(made)
            finally:
                await made.orderer.stop()
            assert made.engine.life == ["start", "stop", "clear"]

        asyncio.run(told())

    return run


Run = Callable[[Callable[[Bench], Awaitable[None]]], None]


def test_the_engine_gets_one_transaction_to_begin_a_block_with(bench: Run) -> None:
    """Its proposal asks the application for the rest."""

    async def story(here: Bench) -> None:
        here.order(*here.readies)
        await settled(here)
        assert here.engine.submitted == here.readies[:1]
        await here.block(*here.readies)
        commit = here.world.commit("peer-0", 0)
        here.order(commit)
        await settled(here)
        assert here.engine.submitted == [here.readies[0], commit]

    bench(story)


def test_an_engine_that_asked_about_a_transaction_needs_none(bench: Run) -> None:
    async def story(here: Bench) -> None:
        await here.looked_at(here.readies[2])
        here.order(*here.readies)
        await settled(here)
        assert here.engine.submitted == []

    bench(story)


def test_what_is_on_the_ledger_is_not_handed_over(bench: Run) -> None:
    async def story(here: Bench) -> None:
        await here.block(*here.readies)
        here.order(*here.readies)
        await settled(here)
        assert here.engine.submitted == []

    bench(story)


def test_after_a_block_the_engine_gets_one_of_what_it_left_out(bench: Run) -> None:
    async def story(here: Bench) -> None:
        here.order(*here.readies)
        await settled(here)
        await here.block(here.readies[0])
        await settled(here)
        assert here.engine.submitted == here.readies[:2]

    bench(story)


def test_a_mempool_that_still_has_what_a_block_left_out_needs_none(bench: Run) -> None:
    async def story(here: Bench) -> None:
        here.order(*here.readies)
        await settled(here)
        await here.looked_at(here.readies[1])
        await here.block(here.readies[0])
        await here.looked_at(here.readies[1])  # again, as after each block
        await settled(here)
        assert here.engine.submitted == here.readies[:1]

    bench(story)


def test_while_the_engine_is_down_transactions_wait_for_it(bench: Run) -> None:
    async def story(here: Bench) -> None:
        here.engine.answer = RpcError("the engine does not answer", where="submit")
        here.order(here.readies[0])
        await until(lambda: len(here.engine.submitted) > 2)
        here.engine.answer = Submitted(0, "")
        await settled(here)
        assert set(here.engine.submitted) == {here.readies[0]}

    bench(story)


def test_the_log_of_the_chain_follows_at_once_where_a_round_is_settled(
    bench: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A state is saved then, which nothing else proves."""

    async def story(here: Bench) -> None:
        monkeypatch.setattr(orderers, "FOLLOW_SECONDS", 1e6)
        names = here.world.names
        await here.block(*here.readies)
        await here.block(*(here.world.commit(name, 0) for name in names))
        await here.block(*(here.world.open(name, 0) for name in names))
        assert here.application.state.phase == "attest"
        await until(lambda: here.calls.committed.is_set())
        turns = iter(range(50))
        await until(lambda: next(turns) == 49)
        assert here.follower.calls == []
        await here.block(*(here.world.attest(name, 0) for name in names))
        await until(lambda: here.follower.calls == ["catch_up"])

    bench(story)


def test_an_engine_that_is_down_is_not_asked_without_a_pause(
    bench: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(here: Bench) -> None:
        monkeypatch.setattr(orderers, "RETRY_SECONDS", 1e6)
        here.engine.answer = RpcError("the engine does not answer", where="submit")
        here.order(here.readies[0])
        looks = iter(range(50))
        await until(lambda: next(looks) == 49)
        assert len(here.engine.submitted) == 1

    bench(story)


@pytest.mark.parametrize(
    "answer",
    [RpcError("too large", where="submit", rpc_code=-32603), Submitted(1, "a false witness")],
)
def test_another_one_is_tried_where_the_engine_refuses(
    bench: Run, answer: TorchbftError | Submitted
) -> None:
    async def story(here: Bench) -> None:
        here.engine.asks, here.engine.answer = None, answer
        here.order(*here.readies)
        await until(lambda: len(set(here.engine.submitted)) == 4)
        here.engine.answer = Submitted(0, "")
        await settled(here)

    bench(story)


def test_one_that_the_engine_has_is_enough(bench: Run) -> None:
    """It then does not ask about it."""

    async def story(here: Bench) -> None:
        here.engine.asks, here.engine.answer = None, Submitted(0, "known", known=True)
        here.order(*here.readies)
        await settled(here)
        assert here.engine.submitted == here.readies[:1]

    bench(story)


def test_each_engine_that_shakes_hands_and_answers_is_told_once(bench: Run) -> None:
    async def story(here: Bench) -> None:
        assert here.fed == []
        link = await Connection.open(f"unix://{here.engine.application}")
        await link.ask("info")
        await until(lambda: here.fed == [EngineStarted()])
        here.engine.up = False
        await link.ask("info")
        await until(lambda: not here.calls.greeted.is_set())
        here.engine.up = True
        await link.ask("info")
        await until(lambda: len(here.fed) == 2)
        link.close()

    bench(story)


def test_an_engine_that_shakes_hands_has_forgotten_everything(bench: Run) -> None:
    async def story(here: Bench) -> None:
        await here.looked_at(*here.readies)
        await here.ask("info")
        here.order(here.readies[0])
        await settled(here)
        assert here.engine.submitted == [here.readies[0]]

    bench(story)


def test_the_log_of_the_chain_follows_blocks_and_is_closed_before_the_engine(bench: Run) -> None:
    async def story(here: Bench) -> None:
        await here.block()
        await until(lambda: "catch_up" in here.follower.calls)
        await here.block()
        await until(lambda: here.follower.calls.count("catch_up") == 2)
        stop = here.engine.stop

        async def stopping() -> None:
            assert here.follower.calls[-1] == "close"
            await stop()

        here.engine.stop = stopping  # type: ignore[method-assign]

    bench(story)


def test_an_engine_lives_until_its_last_blocks_are_fetched_from_a_peer_that_stops(
    bench: Run,
) -> None:
    """Such a peer commits no block; an engine that hears so ends at once."""

    async def story(here: Bench) -> None:
        told: list[object] = []
        here.calls._tell = told.append
        another = await Connection.open(f"unix://{here.engine.application}")
        link = await Connection.open(f"unix://{here.engine.application}")
        height = Height(1)
        await link.ask("finalize_block", pb.RequestFinalizeBlock(height=height, txs=here.readies))
        asked = asyncio.ensure_future(link.ask("commit"))
        close, stop = here.follower.close, here.engine.stop

        async def closing(seconds: float) -> None:
            await until(lambda: bool(told))
            await another.ask("info")  # by now there would be an answer
            assert not asked.done()
            await close(seconds)

        async def stopping() -> None:
            with pytest.raises(Died, match="not committed"):
                await asked
            link.close()
            another.close()
            await stop()

        here.follower.close = closing  # type: ignore[method-assign]
        here.engine.stop = stopping  # type: ignore[method-assign]

    bench(story)


def test_a_chain_that_does_not_hold_is_told_once_and_stops_nothing(bench: Run) -> None:
    async def story(here: Bench) -> None:
        here.follower.error = DecodeError("block 1 is of height 2", where="chain.log", hint="look")
        for count in range(1, 4):
            await here.block()
            await until(lambda count=count: len(here.follower.calls) >= count)  # type: ignore[misc]
        here.order(*here.readies)
        await until(lambda: bool(here.engine.submitted))
        assert len(here.notices) == 1
        assert "block 1 is of height 2" in here.notices[0]

    bench(story)


def test_an_engine_that_does_not_start_is_an_error_and_leaves_no_socket(tmp_path: Path) -> None:
    async def story() -> None:
        here = Bench(tmp_path)

        async def missing() -> None:
            raise ConfigError("CometBFT is not installed", hint="make cometbft")

        here.engine.start = missing  # type: ignore[method-assign]
        with pytest.raises(ConfigError, match="not installed"):
            await here.orderer.start()
        await here.orderer.stop()

    asyncio.run(story())
    assert list(tmp_path.iterdir()) == []


def test_an_orderer_stops_in_whatever_turn_of_the_loop_a_round_is_settled(tmp_path: Path) -> None:
    async def told(later: int) -> None:
        here = Bench(tmp_path)
        await here.orderer.start()
        here.calls.committed.set()
        await turns()  # by now the next look waits for the end of the round
        here.calls.settled.set()
        await turns(later)
        async with asyncio.timeout(5):
            await here.orderer.stop()
        assert here.engine.life == ["start", "stop", "clear"]

    for later in range(8):
        asyncio.run(told(later))
