"""How each simulated adversary changes an honest peer's effects, and that a run tolerates it."""

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.pbft.messages import Vote, VoteKind, decode_message, sign_vote
from torchbft.protocols.peer import LEDGER, ROUND, TRANSACTION
from torchbft.protocols.round.ledger.messages import (
    Attestation,
    PayloadStatus,
    RootVote,
    parse,
    sign,
)
from torchbft.protocols.round.roles.interface import OfferPayload
from torchbft.sim.pbft.adversaries import DoubleVotingReplica, PbftAdversaryContext, SilentReplica
from torchbft.sim.round.adversaries import (
    ATTACKERS,
    ByzantineWrapper,
    FalseRootSigner,
    PartitionedPeer,
    PbftAttacker,
    Perjurer,
    TwinPeers,
)
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, key_of, simulated_run
from torchbft.sim.runtime.faults import HEALTHY

NAMES = tuple(PeerId(name) for name in "abcd")
A, B, C, D = NAMES
RUN_ID = b"r" * 32
HEAD = (WIRE_VERSION, RUN_ID, 0, 0, D)
STORED = Persist("votes", b"kept")


class Script:
    """A machine that answers every input with the same effects."""

    application: Any = SimpleNamespace()

    def __init__(self, *effects: Effect) -> None:
        self.effects, self.inputs = list(effects), []

    def start(self, now: float) -> list[Effect]:
        return self.effects

    def handle(self, event: Any, now: float) -> list[Effect]:
        self.inputs.append(event)
        return self.effects

    def deadline(self) -> float | None:
        return 7.0


def vote() -> Vote:
    return sign_vote(key_of(D), RUN_ID, D, VoteKind.PREPARE, 1, 0, b"d" * 32)  # type: ignore[arg-type]


def agent(kind: type[Any], *effects: Effect, byzantine: tuple[PeerId, ...] = (D,)) -> Any:
    options = {"name": D, "keys": key_of(D), "seed": b"s", "peers": NAMES, "byzantine": byzantine}
    return kind(Script(*effects), **options)


def test_an_attacker_ignores_inputs_that_would_halt_an_honest_peer() -> None:
    class Halting(Script):
        def handle(self, event: Any, now: float) -> list[Effect]:
            raise HaltError("this key signed elsewhere")

    attacker = ByzantineWrapper(Halting(STORED))  # type: ignore[arg-type]
    assert attacker.start(0.0) == [STORED]
    assert attacker.handle(Tick(), 0.0) == []
    assert attacker.deadline() == 7.0
    assert attacker.application is Script.application


def pbft_attacker(kind: type[Any], *effects: Effect) -> PbftAttacker:
    context = PbftAdversaryContext(
        RUN_ID, D, NAMES, key_of(D), Random(1), lambda censored: SimpleNamespace()
    )  # type: ignore[arg-type, return-value]
    return PbftAttacker(Script(*effects), kind(context))


def test_a_pbft_attacker_changes_only_pbft_messages() -> None:
    statement = Broadcast(TRANSACTION + b"x")
    garbage = Broadcast(LEDGER + b"\xc1")
    broadcast = Broadcast(LEDGER + encode(vote()))
    silent = pbft_attacker(
        SilentReplica, statement, STORED, broadcast, garbage, Send(A, broadcast.message)
    )
    assert silent.handle(Tick(), 0.0) == [statement, STORED, garbage]
    first, second = pbft_attacker(DoubleVotingReplica, broadcast).start(0.0)
    assert first == broadcast
    assert isinstance(second, Broadcast)
    assert second.message[:1] == LEDGER
    other = decode_message(second.message[1:])
    assert isinstance(other, Vote)
    assert other.slot == vote().slot
    assert other.digest != vote().digest


def test_each_twin_sends_to_one_half_of_the_peers() -> None:
    one, two = Script(Broadcast(b"1"), Send(A, b"to a"), STORED), Script(Broadcast(b"2"))
    twins = TwinPeers((ByzantineWrapper(one), ByzantineWrapper(two)), [A, B, C])  # type: ignore[arg-type]
    expected = [Send(A, b"1"), Send(A, b"to a"), STORED, Send(B, b"2"), Send(C, b"2")]
    assert twins.start(0.0) == expected
    assert twins.handle(Tick(), 0.0) == expected
    assert one.inputs == two.inputs == [Tick()]
    assert twins.deadline() == 7.0
    assert twins.application is Script.application


def test_a_partitioned_peer_exchanges_messages_only_with_reachable_peers() -> None:
    script = Script(Broadcast(b"all"), Send(A, b"a"), Send(B, b"b"), STORED)
    deaf = PartitionedPeer(script, [C, A])  # type: ignore[arg-type]
    assert deaf.handle(Received(B, b"x"), 0.0) == []
    assert deaf.handle(Received(C, b"y"), 0.0) == [
        Send(A, b"all"), Send(C, b"all"), Send(A, b"a"), STORED
    ]  # fmt: skip
    assert script.inputs == [Received(C, b"y")]


def test_a_perjurer_attests_for_its_accomplices_and_against_all_others() -> None:
    honest = Attestation(
        *HEAD,
        bytes([PayloadStatus.HELD, PayloadStatus.HELD, PayloadStatus.MISSING, PayloadStatus.NONE]),
    )
    tx = sign(honest, key_of(D))
    offer = OfferPayload(Round(0), b"p" * 32, 9)
    perjurer = agent(Perjurer, Broadcast(TRANSACTION + tx), offer, STORED, byzantine=(C, D))
    changed, kept = perjurer.start(0.0)
    assert kept == STORED
    parsed = parse(changed.message[1:])
    assert parsed.is_signed_by(key_of(D).public)
    malformed, held = PayloadStatus.MALFORMED, PayloadStatus.HELD
    assert parsed.statement == replace(honest, statuses=bytes([malformed, malformed, held, held]))
    assert not perjurer.should_submit(tx)
    assert perjurer.should_submit(sign(replace(honest, author=A), key_of(A)))


def test_a_false_root_signer_signs_two_incorrect_roots() -> None:
    honest = RootVote(*HEAD, b"r" * 32)
    other = Broadcast(ROUND + sign(replace(honest, author=A), key_of(A)))
    attacker = agent(FalseRootSigner, Broadcast(ROUND + sign(honest, key_of(D))), other, STORED)
    *sent, last, kept = attacker.start(0.0)
    assert (last, kept) == (other, STORED)
    assert [effect.to for effect in sent] == [A, B, C]
    votes = [parse(effect.message[1:]) for effect in sent]
    assert all(one.is_signed_by(key_of(D).public) for one in votes)
    roots = [one.statement.root for one in votes]
    assert roots[0] != roots[1] == roots[2]
    assert honest.root not in roots


@pytest.mark.parametrize(
    "name", [name for name in ATTACKERS if name.startswith(("ledger/", "d", "t"))]
)
def test_a_run_of_four_tolerates_one_attacker(name: str) -> None:
    """The attacks of ``torchbft.attacks`` have their own tests."""
    byzantine = {D: ATTACKERS[name](b"seed", (D,))}
    harness = RoundHarness(
        simulated_run(NAMES, rounds=2),
        byzantine=byzantine,
        conditions=HEALTHY,
        trainer=SimulatedTrainer(seconds=0.1),
    )
    harness.start()
    assert harness.cluster.run(600.0, lambda: harness.finished == {A, B, C})
    assert harness.violations() == []
    assert set(harness.accusations.named) <= {D}
