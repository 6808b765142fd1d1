"""``CometBftPeer``: its inputs, its effects and their order."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from checks import raises
from small_runs import run_among, voting_key
from torchbft import attacks
from torchbft.attacks.protocol.byzantine_peer import (
    ByzantineCometBftPeer,
    ByzantinePbftPeer,
    peer_builder,
)
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Tick
from torchbft.primitives.errors import MisuseError, StorageError
from torchbft.primitives.ids import Height, PeerId, Round
from torchbft.primitives.runspec import Data, Ledger, RunSpec, Training
from torchbft.protocols.peer import (
    LEDGER,
    ROUND,
    TRANSACTION,
    BlockCommitted,
    CometBftPeer,
    CommitBlock,
    EngineStarted,
    PbftPeer,
    PeerSuspected,
    SaveApplication,
    SubmitToEngine,
    create_peer,
)
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles import interface as rounds

START_ROOT = sha256("test/start")
A, B, C, D = NAMES = tuple(PeerId(f"peer-{i}") for i in range(4))


def engine_run(kind: Any = "cometbft", seed: str = "07") -> RunSpec:
    tables = {"data": Data(samples=1000), "training": Training(rounds=2)}
    return run_among(NAMES, seed=seed * 32, ledger=Ledger(kind=kind), **tables)


RUN = engine_run()


def peer(name: PeerId = A, records: dict[str, list[bytes]] | None = None) -> CometBftPeer:
    made = create_peer(RUN, name, voting_key(name), sha256("secret", name.encode()), records or {})
    assert isinstance(made, CometBftPeer)
    return made


def of_type[T](effects: Iterable[Effect], kind: type[T]) -> list[T]:
    return [effect for effect in effects if isinstance(effect, kind)]


def started(name: PeerId = A) -> tuple[CometBftPeer, list[Effect]]:
    """Return a started peer that has its model, and its effects so far."""
    machine = peer(name)
    effects = machine.start(0.0)
    model = rounds.StateAdvanced(rounds.GENESIS_ROUND, START_ROOT)
    return machine, [*effects, *machine.handle(model, 0.0)]


def ready_of(name: PeerId) -> bytes:
    (order,) = of_type(started(name)[1], SubmitToEngine)
    return order.tx


READY = [ready_of(name) for name in NAMES]


def timeout_vote_of(name: PeerId) -> bytes:
    """Return the timeout vote that a member signs in round 0 after abstaining."""
    machine, _ = started(name)
    machine.handle(finalized(machine, READY), 0.0)
    machine.handle(rounds.Abstained(Round(0), "NaN"), 0.0)
    while (at := machine.deadline()) is not None:
        for order in of_type(machine.handle(Tick(), at), SubmitToEngine):
            return order.tx
    raise AssertionError("the peer never votes")


def finalized(machine: CometBftPeer, txs: list[bytes]) -> CommitBlock:
    """Finalize the next block as CometBFT would, and return the input that commits it."""
    height = Height(machine.application.info().last_height + 1)
    result = machine.application.finalize_block(height, txs)
    return CommitBlock(len(txs), sum(map(len, txs)), 0.5, result.events)


def test_the_run_file_selects_the_engine() -> None:
    made = create_peer(engine_run("embedded"), A, voting_key(A), bytes(32), {})
    assert isinstance(made, PbftPeer)
    assert not isinstance(peer(), PbftPeer)


def test_a_statement_is_persisted_then_broadcast_then_submitted() -> None:
    _, effects = started()
    kinds = [type(e) for e in effects if isinstance(e, Persist | Broadcast | SubmitToEngine)]
    assert kinds == [Persist, Broadcast, SubmitToEngine]
    (sent,), (order,) = of_type(effects, Broadcast), of_type(effects, SubmitToEngine)
    assert sent.message == TRANSACTION + order.tx == TRANSACTION + READY[0]


def test_a_received_transaction_is_submitted_each_time_it_arrives() -> None:
    machine, _ = started()
    for _ in range(2):  # A restarted engine has lost its mempool.
        effects = machine.handle(Received(B, TRANSACTION + READY[1]), 0.1)
        assert of_type(effects, SubmitToEngine) == [SubmitToEngine(READY[1])]
        assert not of_type(effects, Broadcast)
    assert machine.application.pending() == [READY[0], READY[1]]


@pytest.mark.parametrize("tx", [b"", b"junk", bytes(5000), READY[1][:-1] + b"x"])
def test_an_invalid_transaction_never_reaches_the_engine(tx: bytes) -> None:
    machine, _ = started()
    assert of_type(machine.handle(Received(B, TRANSACTION + tx), 0.1), SubmitToEngine) == []
    assert machine.application.pending() == [READY[0]]


@pytest.mark.parametrize("message", [b"", LEDGER + b"x", b"\x7f", b"\xff\x00"])
def test_a_message_with_an_unknown_tag_makes_its_sender_suspected(message: bytes) -> None:
    machine = peer()
    (effect,) = machine.handle(Received(D, message), 1.0)
    assert isinstance(effect, PeerSuspected)
    assert effect.peer == D


def test_a_round_message_is_not_submitted() -> None:
    machine, _ = started()
    assert machine.handle(Received(B, ROUND + READY[1]), 0.1) == []


def test_a_block_is_reported_before_its_consequences() -> None:
    machine, _ = started()
    block = finalized(machine, READY)
    assert machine.height == 0
    effects = machine.handle(block, 1.0)
    assert machine.height == 1
    assert effects[0] == BlockCommitted(Height(1), 0, 4, block.size, 0.5, block.events)
    assert [effect.round for effect in of_type(effects, rounds.StartTraining)] == [0]
    assert machine.application.pending() == []


def test_the_state_is_saved_with_the_block_that_ends_a_round() -> None:
    machine, _ = started()
    assert not of_type(machine.handle(finalized(machine, READY), 1.0), SaveApplication)
    effects = machine.handle(finalized(machine, [timeout_vote_of(name) for name in NAMES]), 2.0)
    assert machine.application.state.current.number == 1, "round 0 is void"
    assert effects[0] == SaveApplication(machine.application.saved())
    assert len(of_type(effects, SaveApplication)) == 1


def test_a_commit_without_a_finalized_block_raises() -> None:
    with raises(MisuseError, "commit-without-block"):
        peer().handle(CommitBlock(0, 0, 0.0, ()), 0.0)


def test_a_restarted_peer_resumes_from_the_end_of_the_last_round() -> None:
    machine = peer()
    done = machine.start(0.0)
    done += machine.handle(finalized(machine, READY), 1.0)
    done += machine.handle(finalized(machine, [timeout_vote_of(name) for name in NAMES]), 2.0)
    (saved,) = of_type(done, SaveApplication)
    done += machine.handle(finalized(machine, []), 3.0)  # Then it crashes.
    statements = [e.record for e in of_type(done, Persist)]
    again = peer(records={"statements": statements, "application": [saved.record]})
    assert (again.height, again.application.state.phase) == (2, RoundPhase.COMMIT)
    assert not of_type(again.start(4.0), Persist), "nothing is signed again"
    again.handle(finalized(again, []), 5.0)
    assert again.height == 3
    assert again.application.saved() == machine.application.saved()


def test_without_a_saved_state_a_peer_replays_from_genesis() -> None:
    machine = peer()
    started = machine.start(0.0)
    machine.handle(finalized(machine, READY), 1.0)
    again = peer(records={"statements": [e.record for e in of_type(started, Persist)]})
    assert again.height == 0
    again.start(2.0)
    again.handle(finalized(again, READY), 2.0)
    assert again.application.saved() == machine.application.saved()


def test_a_saved_state_of_another_run_is_rejected_with_a_hint() -> None:
    other = create_peer(engine_run(seed="08"), A, voting_key(A), bytes(32), {})
    with raises(StorageError, "bad-saved-application") as caught:
        peer(records={"application": [other.application.saved()]})
    assert caught.value.hint


def test_a_restarted_engine_gets_the_whole_mempool() -> None:
    machine, _ = started()
    assert machine.handle(EngineStarted(), 0.1) == [SubmitToEngine(READY[0])]
    machine.handle(Received(C, TRANSACTION + READY[2]), 0.1)
    assert machine.handle(EngineStarted(), 0.2) == [
        SubmitToEngine(READY[0]),
        SubmitToEngine(READY[2]),
    ]
    machine.handle(finalized(machine, [READY[0], READY[1], READY[2]]), 0.3)
    assert machine.handle(EngineStarted(), 0.4) == []


def test_statements_are_resubmitted_until_they_are_final() -> None:
    machine, _ = started()
    at = machine.deadline()
    assert at is not None
    assert machine.handle(Tick(), at / 2) == []
    while not (orders := of_type(machine.handle(Tick(), at), SubmitToEngine)):
        at = machine.deadline()
        assert at is not None
    assert orders == [SubmitToEngine(READY[0])]
    machine.handle(finalized(machine, [READY[0]]), at)
    late = at + 2.0
    assert of_type(machine.handle(Tick(), late), SubmitToEngine) == []


def test_a_byzantine_peer_does_not_halt_and_screens_its_own_transactions() -> None:
    build = peer_builder(attacks.get("forger"), seed=b"s", attackers=[A])
    attacker = build(RUN, A, voting_key(A), sha256("secret", A.encode()), {})
    assert isinstance(attacker.machine, ByzantineCometBftPeer)
    embedded = build(engine_run("embedded"), A, voting_key(A), bytes(32), {})
    assert isinstance(embedded.machine, ByzantinePbftPeer)
    for machine in (peer(), attacker):
        block = finalized(machine, READY)  # Holds a statement that is not in its log.
        halts = of_type(machine.handle(block, 1.0), rounds.Halt)
        assert bool(halts) == (machine is not attacker)
    attacker = build(RUN, A, voting_key(A), sha256("secret", A.encode()), {})
    attacker.machine.screen = lambda tx: False
    attacker.start(0.0)
    effects = attacker.handle(rounds.StateAdvanced(rounds.GENESIS_ROUND, START_ROOT), 0.0)
    assert of_type(effects, Broadcast)
    assert not of_type(effects, SubmitToEngine)
    assert of_type(attacker.handle(Received(B, TRANSACTION + READY[1]), 0.1), SubmitToEngine)
