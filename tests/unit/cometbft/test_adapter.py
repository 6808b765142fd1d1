"""The adapter: which transactions it submits to the engine, and its startup and shutdown order."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from fake_engine import PAUSE, Connection, EngineDied, genesis_call, turns, until
from round_world import World
from torchbft.cometbft import adapter
from torchbft.cometbft.abci.handlers import AbciHandlers
from torchbft.cometbft.adapter import CometBftAdapter
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.rpc.client import RpcError, SubmitResult
from torchbft.primitives.errors import ConfigError, DecodeError, TorchbftError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import Height
from torchbft.primitives.screening import Screening
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import CommitBlock, EngineStarted
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.rules import awaited_statements
from torchbft.sim.round.harness import RoundHarness, simulated_run


class StubEngine:
    """Records calls and returns a configurable result."""

    def __init__(self, directory: Path) -> None:
        self.abci_socket = str(directory / "abci")
        self.rpc = self.process = self
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.submitted: list[bytes] = []
        self.lifecycle: list[str] = []
        self.answer: TorchbftError | SubmitResult = SubmitResult(0, "")
        self.on_submit: Callable[[bytes], Awaitable[None]] | None = None
        self.up = True

    async def start(self) -> None:
        assert Path(self.abci_socket).exists(), "the ABCI server starts first"
        self.lifecycle.append("start")

    async def ready(self) -> None:
        if not self.up:
            raise RpcError("no response", where="status")

    async def stop(self) -> None:
        assert Path(self.abci_socket).exists(), "the ABCI server stops last"
        self.lifecycle.append("stop")

    def remove_sockets(self) -> None:
        assert not Path(self.abci_socket).exists()
        self.lifecycle.append("clear")

    async def submit(self, tx: bytes) -> SubmitResult:
        self.submitted.append(tx)
        if isinstance(self.answer, TorchbftError):
            raise self.answer
        if self.on_submit is not None:
            await self.on_submit(tx)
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


class Harness:
    """An adapter over stubs, with the statements of four members."""

    def __init__(self, directory: Path, genesis=None) -> None:
        self.world = World(4)
        genesis = genesis or self.world.genesis
        self.application = RoundApplication(genesis)
        self.engine, self.follower = StubEngine(directory), StubFollower()
        self.fed: list[object] = []
        self.notices: list[str] = []
        self.handlers = AbciHandlers(
            self.application,
            genesis_call(genesis),
            frozenset,
            proposal_wait=0.0,
            feed=self._feed,
        )
        self.adapter = CometBftAdapter(
            self.engine,
            self.handlers,
            self.fed.append,
            self.notices.append,
            self.follower,  # type: ignore[arg-type]
        )
        self.engine.on_submit = self.check_txs
        self.readies = [self.world.ready(name) for name in self.world.names]

    def _feed(self, event: object) -> None:
        if isinstance(event, CommitBlock):
            self.application.commit()

    def order(self, *txs: bytes) -> None:
        for tx in txs:
            self.application.check_tx(tx)
            self.adapter.on_tx_admitted()

    async def ask(self, kind: str, message: object = None) -> None:
        await self.handlers.answer(pb.Request(**{kind: message or pb.Empty()}))  # type: ignore[arg-type]

    async def check_txs(self, *txs: bytes) -> None:
        """Have the engine call ``check_tx`` for these transactions."""
        for tx in txs:
            await self.ask("check_tx", pb.RequestCheckTx(tx=tx))

    async def block(self, *txs: bytes) -> None:
        height = Height(self.application.info().last_height + 1)
        await self.ask("finalize_block", pb.RequestFinalizeBlock(height=height, txs=txs))
        await self.ask("commit")


async def drained(harness: Harness) -> None:
    await until(
        lambda: (
            not harness.handlers.mempool_changed.is_set() and not harness.handlers.txs_to_submit()
        )
    )


@pytest.fixture
def run_adapter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that runs a scenario against a started adapter."""
    for name in ("RETRY_SECONDS", "FOLLOW_DELAY_SECONDS"):
        monkeypatch.setattr(adapter, name, PAUSE)

    def run(scenario: Callable[[Harness], Awaitable[None]]) -> None:
        async def main() -> None:
            harness = Harness(tmp_path)
            await harness.adapter.start()
            try:
                await scenario(harness)
            finally:
                await harness.adapter.stop()
            assert harness.engine.lifecycle == ["start", "stop", "clear"]

        asyncio.run(main())

    return run


Run = Callable[[Callable[[Harness], Awaitable[None]]], None]


def test_one_transaction_is_submitted_to_start_a_block(run_adapter: Run) -> None:
    """The proposal gets the others from the application."""

    async def scenario(harness: Harness) -> None:
        harness.order(*harness.readies)
        await drained(harness)
        assert harness.engine.submitted == harness.readies[:1]
        await harness.block(*harness.readies)
        commit = harness.world.commit("peer-0", 0)
        harness.order(commit)
        await drained(harness)
        assert harness.engine.submitted == [harness.readies[0], commit]

    run_adapter(scenario)


def test_nothing_is_submitted_if_the_engine_has_checked_a_transaction(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.check_txs(harness.readies[2])
        harness.order(*harness.readies)
        await drained(harness)
        assert harness.engine.submitted == []

    run_adapter(scenario)


def test_finalized_transactions_are_not_submitted(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.block(*harness.readies)
        harness.order(*harness.readies)
        await drained(harness)
        assert harness.engine.submitted == []

    run_adapter(scenario)


def test_a_leftover_transaction_is_submitted_after_a_block(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        harness.order(*harness.readies)
        await drained(harness)
        await harness.block(harness.readies[0])
        await drained(harness)
        assert harness.engine.submitted == harness.readies[:2]

    run_adapter(scenario)


def test_nothing_is_submitted_if_the_mempool_kept_a_leftover(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        harness.order(*harness.readies)
        await drained(harness)
        await harness.check_txs(harness.readies[1])
        await harness.block(harness.readies[0])
        await harness.check_txs(harness.readies[1])  # again, as after each block
        await drained(harness)
        assert harness.engine.submitted == harness.readies[:1]

    run_adapter(scenario)


def test_submission_is_retried_while_the_engine_is_down(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        harness.engine.answer = RpcError("no response", where="submit")
        harness.order(harness.readies[0])
        await until(lambda: len(harness.engine.submitted) > 2)
        harness.engine.answer = SubmitResult(0, "")
        await drained(harness)
        assert set(harness.engine.submitted) == {harness.readies[0]}

    run_adapter(scenario)


def test_the_chain_log_is_extended_immediately_when_a_round_is_decided(
    run_adapter: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A state is saved at that point, and only the chain log proves it."""

    async def scenario(harness: Harness) -> None:
        monkeypatch.setattr(adapter, "FOLLOW_DELAY_SECONDS", 1e6)
        names = harness.world.names
        await harness.block(*harness.readies)
        await harness.block(*(harness.world.commit(name, 0) for name in names))
        await harness.block(*(harness.world.open(name, 0) for name in names))
        assert harness.application.state.phase == "attest"
        await until(lambda: harness.handlers.committed.is_set())
        turns = iter(range(50))
        await until(lambda: next(turns) == 49)
        assert harness.follower.calls == []
        await harness.block(*(harness.world.attest(name, 0) for name in names))
        await until(lambda: harness.follower.calls == ["catch_up"])

    run_adapter(scenario)


@pytest.mark.parametrize("version", [4, 5, LATEST_VERSION])
def test_the_block_that_ends_screening_is_logged_without_delay(tmp_path, version):
    run = replace(simulated_run("abcd", rounds=1, version=version), screening=Screening())
    simulation = RoundHarness(run)
    simulation.start(*"abcd")
    assert simulation.cluster.run(5000.0, lambda: "a" in simulation.finished)

    async def scenario():
        harness = Harness(tmp_path, simulation.state.genesis)
        is_urgent = []
        for record in simulation.cluster.nodes["a"].disk.read()["blocks"]:
            was_screening = awaited_statements(harness.application.state)
            harness.handlers.round_decided.clear()
            await harness.block(*decode_finalized(record).block.txs)
            if was_screening and not awaited_statements(harness.application.state):
                is_urgent.append(harness.handlers.round_decided.is_set())
        assert is_urgent == [True]

    asyncio.run(scenario())


def test_flushing_the_log_reports_an_engine_that_is_down(run_adapter):
    async def scenario(harness):
        harness.follower.error = RpcError("no response", where="status")
        await harness.adapter.flush_log()
        assert "may lack the last blocks" in harness.notices[0]

    run_adapter(scenario)


def test_retries_are_delayed(run_adapter: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(harness: Harness) -> None:
        monkeypatch.setattr(adapter, "RETRY_SECONDS", 1e6)
        harness.engine.answer = RpcError("no response", where="submit")
        harness.order(harness.readies[0])
        looks = iter(range(50))
        await until(lambda: next(looks) == 49)
        assert len(harness.engine.submitted) == 1

    run_adapter(scenario)


@pytest.mark.parametrize(
    "answer",
    [RpcError("too large", where="submit", rpc_code=-32603), SubmitResult(1, "invalid")],
)
def test_another_transaction_is_tried_after_a_rejection(
    run_adapter: Run, answer: TorchbftError | SubmitResult
) -> None:
    async def scenario(harness: Harness) -> None:
        harness.engine.on_submit, harness.engine.answer = None, answer
        harness.order(*harness.readies)
        await until(lambda: len(set(harness.engine.submitted)) == 4)
        harness.engine.answer = SubmitResult(0, "")
        await drained(harness)

    run_adapter(scenario)


def test_a_duplicate_counts_as_submitted(run_adapter: Run) -> None:
    """The engine does not call ``check_tx`` for it again."""

    async def scenario(harness: Harness) -> None:
        harness.engine.on_submit, harness.engine.answer = None, SubmitResult(0, "duplicate")
        harness.order(*harness.readies)
        await drained(harness)
        assert harness.engine.submitted == harness.readies[:1]

    run_adapter(scenario)


def test_each_engine_start_is_reported_once(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        assert harness.fed == []
        link = await Connection.open(harness.engine.abci_socket)
        await link.ask("info")
        await until(lambda: harness.fed == [EngineStarted()])
        harness.engine.up = False
        await link.ask("info")
        await until(lambda: not harness.handlers.connected.is_set())
        harness.engine.up = True
        await link.ask("info")
        await until(lambda: len(harness.fed) == 2)
        link.close()

    run_adapter(scenario)


def test_a_handshake_resets_the_tracked_mempool(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.check_txs(*harness.readies)
        await harness.ask("info")
        harness.order(harness.readies[0])
        await drained(harness)
        assert harness.engine.submitted == [harness.readies[0]]

    run_adapter(scenario)


def test_the_chain_log_follows_blocks_and_closes_before_the_engine_stops(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        await harness.block()
        await until(lambda: "catch_up" in harness.follower.calls)
        await harness.block()
        await until(lambda: harness.follower.calls.count("catch_up") == 2)
        stop = harness.engine.stop

        async def stopping() -> None:
            assert harness.follower.calls[-1] == "close"
            await stop()

        harness.engine.stop = stopping  # type: ignore[method-assign]

    run_adapter(scenario)


def test_a_stopping_peer_keeps_its_engine_alive_until_the_last_blocks_are_fetched(
    run_adapter: Run,
) -> None:
    """The peer commits no more blocks, and the error would make the engine exit immediately."""

    async def scenario(harness: Harness) -> None:
        fed: list[object] = []
        harness.handlers._feed = fed.append
        another = await Connection.open(harness.engine.abci_socket)
        link = await Connection.open(harness.engine.abci_socket)
        height = Height(1)
        await link.ask(
            "finalize_block", pb.RequestFinalizeBlock(height=height, txs=harness.readies)
        )
        asked = asyncio.ensure_future(link.ask("commit"))
        close, stop = harness.follower.close, harness.engine.stop

        async def closing(seconds: float) -> None:
            await until(lambda: bool(fed))
            await another.ask("info")  # the commit would have returned by now
            assert not asked.done()
            await close(seconds)

        async def stopping() -> None:
            with pytest.raises(EngineDied, match="not committed"):
                await asked
            link.close()
            another.close()
            await stop()

        harness.follower.close = closing  # type: ignore[method-assign]
        harness.engine.stop = stopping  # type: ignore[method-assign]

    run_adapter(scenario)


def test_an_invalid_chain_is_logged_once_and_blocks_nothing(run_adapter: Run) -> None:
    async def scenario(harness: Harness) -> None:
        harness.follower.error = DecodeError(
            "block 1 is of height 2", where="chain.log", hint="look"
        )
        for count in range(1, 4):
            await harness.block()
            await until(lambda count=count: len(harness.follower.calls) >= count)  # type: ignore[misc]
        harness.order(*harness.readies)
        await until(lambda: bool(harness.engine.submitted))
        assert len(harness.notices) == 1
        assert "block 1 is of height 2" in harness.notices[0]

    run_adapter(scenario)


def test_a_failed_start_raises_and_leaves_no_socket(tmp_path: Path) -> None:
    async def scenario() -> None:
        harness = Harness(tmp_path)

        async def missing() -> None:
            raise ConfigError("CometBFT is not installed", hint="make cometbft")

        harness.engine.start = missing  # type: ignore[method-assign]
        with pytest.raises(ConfigError, match="not installed"):
            await harness.adapter.start()
        await harness.adapter.stop()

    asyncio.run(scenario())
    assert list(tmp_path.iterdir()) == []


def test_stop_completes_whenever_a_round_is_decided(tmp_path: Path) -> None:
    async def main(later: int) -> None:
        harness = Harness(tmp_path)
        await harness.adapter.start()
        harness.handlers.committed.set()
        await turns()  # the follower now waits for the round to be decided
        harness.handlers.round_decided.set()
        await turns(later)
        async with asyncio.timeout(5):
            await harness.adapter.stop()
        assert harness.engine.lifecycle == ["start", "stop", "clear"]

    for later in range(8):
        asyncio.run(main(later))
