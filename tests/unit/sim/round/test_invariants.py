"""Negative controls: each round checker reports its own violation and nothing else."""

import pytest
from msgspec.structs import replace

from pbft_scripted import ScriptedValidators
from torchbft.primitives.evidence import ContributionOutcome, Evidence, Fault
from torchbft.primitives.ids import Height, PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.pbft.messages import FinalizedBlock
from torchbft.protocols.peer import LEDGER, ROUND, TRANSACTION, BlockCommitted
from torchbft.protocols.round.ledger import events
from torchbft.protocols.round.ledger.messages import (
    Abstention,
    Commitment,
    Reveal,
    RootCertificate,
    RootVote,
    Statement,
    WindowTimeout,
    encode_bitmap,
    parse,
    sign,
)
from torchbft.protocols.round.ledger.state import PayloadRef, RoundMember
from torchbft.protocols.round.roles import interface
from torchbft.sim.pbft.invariants import Checker
from torchbft.sim.round.invariants import (
    AcceptedPayloadsAreHeld,
    HaltsAfterVoidRounds,
    HonestAreNotNamed,
    OneRootPerRound,
    OneSetPerRound,
    OneStatementPerSlot,
    RevealsAfterCommitWindow,
    RootsAreComputed,
    TimelyItemsAreAccepted,
    TrainsFromSignedRoots,
    peer_message,
)
from torchbft.sim.round.termination import AbstainersAreNotBlamed, EndsAsAgreed

VALIDATORS = ScriptedValidators(7)
NAMES = VALIDATORS.names
A, B, C, D, E, X, Y = NAMES
HONEST = (A, B, C, D, E)
MEMBERS = tuple(RoundMember(name, bytes(32), 1, True, True) for name in NAMES)
KEYS: dict[str, SigningKey] = dict(VALIDATORS.keys)


def head(author: str, number: int = 0) -> tuple[int, bytes, int, int, str]:
    return (WIRE_VERSION, VALIDATORS.run_id, 0, number, author)


def commitment(author: str, digest: bytes = b"1", number: int = 0) -> Commitment:
    return Commitment(*head(author, number), digest * 32, b"")


def reveal(author: str) -> Reveal:
    thirty_two = [bytes([i]) * 32 for i in range(4)]
    salt, payload, trace, share = thirty_two
    return Reveal(*head(author), salt, 9, payload, trace, share, b"", b"")


def timeout_vote(author: str, listed: tuple[PeerId, ...], window: str = "commit") -> WindowTimeout:
    bits = encode_bitmap({NAMES.index(name) for name in listed}, len(NAMES))
    return WindowTimeout(*head(author), window, bits)  # type: ignore[arg-type]


def tx(statement: Statement) -> bytes:
    return sign(statement, KEYS[statement.author])


def accepted(author: str, root: bytes = b"p") -> PayloadRef:
    return PayloadRef(author, root * 32, 9, b"t" * 32)


def committed(*reported: object, height: int = 1) -> BlockCommitted:
    return BlockCommitted(Height(height), 0, 1, 100, 0.1, reported)


def decided(*authors: str, number: int = 0) -> events.RoundDecided:
    return events.RoundDecided(Round(number), tuple(accepted(name) for name in authors), ())


def block(height: int, *statements: Statement) -> FinalizedBlock:
    made = replace(
        VALIDATORS.block(*(tx(statement) for statement in statements)), height=Height(height)
    )
    return VALIDATORS.finalized(made)


def send(checker: Checker, peer: PeerId, statement: Statement) -> None:
    checker.on_message(peer, parse(tx(statement)))


def test_peer_messages_are_decoded() -> None:
    vote = VALIDATORS.vote(A, 1, b"d" * 32)  # type: ignore[arg-type]
    statement = commitment(A)
    assert peer_message(LEDGER + encode(vote)) == vote
    assert (
        peer_message(TRANSACTION + tx(statement))
        == peer_message(ROUND + tx(statement))
        == parse(tx(statement))
    )
    assert [peer_message(data) for data in (b"", b"\x09x", TRANSACTION + b"\xc1")] == [None] * 3


def test_two_statements_in_one_slot_are_reported() -> None:
    checker = OneStatementPerSlot()
    for statement in (commitment(A), commitment(A), commitment(A, b"2", number=1), reveal(A)):
        send(checker, A, statement)
    send(checker, A, commitment(B, b"2"))
    send(checker, A, timeout_vote(A, (A,)))
    send(checker, A, timeout_vote(A, (A,), window="open"))
    assert checker.violations == []
    send(checker, A, commitment(A, b"2"))
    send(checker, A, RootVote(*head(A), b"r" * 32))
    send(checker, A, RootVote(*head(A), b"s" * 32))
    assert checker.violations == [
        "p0 signed twice: commit of round 0",
        "p0 signed twice: root of round 0",
    ]


def test_an_early_reveal_is_reported() -> None:
    checker = RevealsAfterCommitWindow(lambda peer, number: peer == A)
    send(checker, A, reveal(A))
    send(checker, B, reveal(A))
    assert checker.violations == []
    send(checker, B, reveal(B))
    assert checker.violations == ["p1 reveals in round 0 too early"]


def test_two_accepted_sets_are_reported() -> None:
    checker = OneSetPerRound()
    for peer in (A, B):
        checker.on_effect(peer, committed(decided(A, B)))
    checker.on_effect(B, committed(decided(A, number=1)))
    checker.on_effect(A, committed(events.RoundVoid(Round(2), "why", ())))
    assert checker.violations == []
    assert (checker.decided, checker.void) == ({0: (A, B), 1: (A,)}, {2: "why"})
    checker.on_effect(C, committed(decided(A)))
    checker.on_effect(C, committed(events.RoundVoid(Round(2), "else", ())))
    assert checker.violations == [
        "p2 reports a different outcome of round 0: accepted",
        "p2 reports a different outcome of round 2: void",
    ]


def test_two_signed_roots_are_reported() -> None:
    checker = OneRootPerRound()
    checker.on_effect(A, interface.RootAgreed(Round(0), b"r" * 32, on_ledger=False))
    checker.on_effect(B, committed(events.RootSigned(Round(0), b"r" * 32)))
    checker.on_effect(A, interface.RootAgreed(Round(1), b"s" * 32, on_ledger=True))
    assert checker.violations == []
    checker.on_effect(B, committed(events.RootSigned(Round(1), b"r" * 32)))
    assert checker.violations == ["p1 sees a different signed root of round 1"]


def test_a_root_that_too_few_computed_is_reported() -> None:
    checker = RootsAreComputed(lambda number: MEMBERS, (X, Y))
    root = b"r" * 32
    for name in (A, B, X):
        checker.on_statement(name, parse(tx(RootVote(*head(name), root))))
    checker.on_statement(A, parse(tx(RootVote(*head(C), root))))
    checker.on_effect(A, interface.RootAgreed(Round(0), root, on_ledger=False))
    assert checker.violations == []
    checker.on_effect(A, interface.RootAgreed(Round(0), b"s" * 32, on_ledger=False))
    assert checker.violations == [
        "p0 counts a root of round 0 as signed that 0 honest peers signed, not 3"
    ]


def test_training_from_an_unsigned_root_is_reported() -> None:
    start, agreed, written = (bytes([i]) * 32 for i in range(3))
    checker = TrainsFromSignedRoots(start)
    checker.on_effect(A, interface.RootAgreed(Round(0), agreed, on_ledger=False))
    certificate = RootCertificate(*head(A), written, b"\x1f", bytes(5 * 64))
    checker.on_block(B, block(1, certificate))
    for root in (start, agreed, written):
        checker.on_effect(B, interface.StartTraining(Round(1), (), root))
    assert checker.violations == []
    checker.on_effect(B, interface.StartTraining(Round(1), (), b"x" * 32))
    assert checker.violations == ["p1 trains round 1 from an unsigned root"]


def test_an_unavailable_accepted_payload_is_reported() -> None:
    held = {b"p" * 32: (X, A), b"q" * 32: (X, Y)}
    checker = AcceptedPayloadsAreHeld(HONEST, lambda root: held[root])
    checker.on_effect(A, committed(decided(X)))
    assert checker.violations == []
    lost = events.RoundDecided(Round(1), (accepted(Y, b"q"),), ())
    checker.on_effect(A, committed(lost))
    assert checker.violations == ["no honest peer holds p6's payload of round 1"]


def test_naming_an_honest_peer_is_reported() -> None:
    checker = HonestAreNotNamed(HONEST)
    evidence = Evidence(Fault.EQUIVOCATION, X, 0, ())
    for peer, named in ((X, True), (A, False)):
        fault = Fault.EQUIVOCATION if named else Fault.LATE
        checker.on_effect(B, interface.ReportFault(peer, Round(0), fault, named, "why"))
    checker.on_effect(B, committed(events.Convicted(X, evidence)))
    assert checker.violations == []
    assert (checker.named, checker.suspected) == ({X: {Fault.EQUIVOCATION}}, {A: {Fault.LATE}})
    checker.on_effect(B, interface.ReportFault(A, Round(0), Fault.BAD_OPENING, True, "why"))
    checker.on_effect(B, committed(events.Convicted(C, evidence)))
    assert checker.violations == [
        "p1 names p0, which is honest: bad-opening",
        "p1 names p2, which is honest: equivocation",
    ]


def test_a_halt_without_void_rounds_is_reported() -> None:
    checker = HaltsAfterVoidRounds()
    for number in (1, 3, 4, 5, 6, 7):
        checker.on_effect(A, committed(events.RoundVoid(Round(number), "why", ())))
    checker.on_effect(A, interface.Halt("five void rounds"))
    assert checker.violations == []
    checker.on_effect(A, committed(events.RoundVoid(Round(9), "why", ())))
    checker.on_effect(A, interface.Halt("other things"))
    assert checker.violations == ["p0 halted: other things"]


# Timely items


class Window:
    """One window among seven peers: A's item reaches some, all vote, and the window closes."""

    def __init__(self, kind: str = "commit") -> None:
        self.round = 0
        self.checker = TimelyItemsAreAccepted(
            lambda number: MEMBERS, HONEST, lambda peer: self.round
        )
        self.kind = kind
        self.item = reveal(A) if kind == "open" else commitment(A)
        if kind == "open":
            closed = events.CommitmentsClosed(Round(0), NAMES)
            self.checker.on_effect(B, committed(closed, height=0))
        send(self.checker, A, self.item)

    def reach(self, *peers: PeerId, item: Statement | None = None) -> None:
        for peer in peers:
            self.checker.on_receive(peer, parse(tx(item or self.item)))

    def close(self, *listing: PeerId, silent: tuple[PeerId, ...] = (B, C, D, X, Y)) -> None:
        """Put timeout votes in a block: ``listing`` list A's item and ``silent`` list nothing."""
        statement = [timeout_vote(name, (A,), self.kind) for name in listing]
        statement += [timeout_vote(name, (), self.kind) for name in silent if name not in listing]
        for one in statement:
            if one.author in HONEST:
                send(self.checker, PeerId(one.author), one)
        self.checker.on_block(B, block(1, *statement))

    def report(self, *authors: PeerId) -> list[str]:
        if self.kind == "open":
            opened = tuple(accepted(name) for name in authors)
            event: object = events.RevealsClosed(Round(0), opened)
        else:
            event = events.CommitmentsClosed(Round(0), authors)
        self.checker.on_effect(B, committed(event))
        return self.checker.violations


def test_losing_a_timely_item_is_reported() -> None:
    for kind in ("commit", "open"):
        window = Window(kind)
        window.reach(B, C, D)
        window.close()
        assert window.report(B, X) == [f"p0's {kind} of round 0 was timely but lost"]


def test_an_accepted_timely_item_is_not_reported() -> None:
    window = Window()
    window.reach(B, C, D)
    window.close()
    assert window.report(A, B) == []
    assert window.checker.windows_checked == 1


def test_an_item_that_reached_too_few_may_be_lost() -> None:
    window = Window()
    window.reach(B)  # with its author that is two, one fewer than f+1
    window.close()
    assert window.report(B) == []
    assert window.checker.windows_checked == 1


def test_an_item_that_arrived_after_the_timeout_votes_may_be_lost() -> None:
    window = Window()
    window.reach(B)
    window.close()
    window.reach(C, D)
    assert window.report(B) == []


def test_an_item_received_before_a_crash_may_be_lost() -> None:
    window = Window()
    window.reach(B, C, D)
    for name in (B, C, D):
        window.checker.on_start(name)
    window.close()
    assert window.report(B) == []


def test_an_item_that_a_validator_was_too_far_behind_to_keep_may_be_lost() -> None:
    window = Window()
    window.round = 1
    window.reach(B, C, D)
    window.close()
    assert window.report(B) == []


def test_a_forged_item_does_not_count_as_received() -> None:
    window = Window()
    forged = replace(commitment(A), digest=b"f" * 32)
    window.reach(B, C, D, item=forged)
    window.close()
    assert window.report(B) == []


def test_a_window_without_a_quorum_of_timeout_votes_is_not_checked() -> None:
    for silent in ((B, C, D, X), ()):
        window = Window()
        window.reach(B, C, D)
        window.close(silent=silent)
        assert window.report(B) == []
        assert window.checker.windows_checked == 0


def test_invalid_timeout_votes_do_not_count() -> None:
    window = Window()
    window.reach(B, C, D)
    window.close(B)  # A's item, which B lists, is not on the ledger
    assert window.report(B) == []
    assert window.checker.windows_checked == 0


def test_losing_a_timely_item_in_a_void_round_is_reported() -> None:
    window = Window()
    window.reach(B, C, D)
    window.close()
    window.checker.on_effect(B, committed(events.RoundVoid(Round(0), "too few", ())))
    assert window.checker.violations == ["p0's commit of round 0 was timely but lost"]


# Abstentions and the end of a run


def test_a_halt_at_the_end_is_allowed_only_without_a_signed_root() -> None:
    for signed in ((), (events.RootSigned(Round(0), bytes(32)),)):
        checker = HaltsAfterVoidRounds()
        checker.on_effect(A, committed(*signed, events.RunFinished()))
        checker.on_effect(A, interface.Halt("no round counted"))
        assert len(checker.violations) == len(signed)


@pytest.mark.parametrize(
    ("outcome", "height", "violations"),
    [
        (ContributionOutcome.ABSTAINED, 2, 0),
        (ContributionOutcome.ABSENT, 1, 0),
        (ContributionOutcome.ABSENT, 2, 1),
    ],
)
def test_blaming_an_abstainer_is_reported(
    outcome: ContributionOutcome, height: int, violations: int
) -> None:
    checker = AbstainersAreNotBlamed(HONEST)
    checker.on_block(B, block(2, Abstention(*head(A), "NaN")))
    found = (events.MemberOutcome(A, outcome, "", ""),)
    checker.on_effect(B, committed(events.RoundDecided(Round(0), (), found), height=height))
    assert len(checker.violations) == violations


SIGNED = tuple(events.RootSigned(Round(number), bytes(32)) for number in range(2))
STOP = events.RunStopped(Round(1), HONEST)


@pytest.mark.parametrize(
    ("version", "voters", "reported", "finished", "is_sound"),
    [
        (2, (), SIGNED, interface.Finished(2), True),
        (1, (), SIGNED[:1], interface.Finished(2), True),
        (2, HONEST, (SIGNED[0], STOP), interface.Finished(1, "stopped"), True),
        (1, (), (), interface.Finished(2), False),
        (2, (), SIGNED[:1], interface.Finished(1), False),
        (2, HONEST[:4], (SIGNED[0], STOP), interface.Finished(1, "stopped"), False),
        (1, HONEST, (SIGNED[0], STOP), interface.Finished(1, "stopped"), False),
        (2, HONEST, (SIGNED[0], STOP), interface.Finished(1), False),
        (2, HONEST, (SIGNED[0], STOP), interface.Finished(2, "stopped"), False),
        (
            2,
            HONEST,
            (SIGNED[0], STOP, events.RoundVoid(Round(1), "why", ())),
            interface.Finished(1, "stopped"),
            False,
        ),
    ],
)
def test_an_unjustified_finish_is_reported(
    version: int, voters: tuple, reported: tuple, finished: interface.Finished, is_sound: bool
) -> None:
    checker = EndsAsAgreed(version, 2, lambda number: MEMBERS, voters)
    checker.on_effect(A, committed(*reported))
    checker.on_effect(A, finished)
    assert (checker.violations == []) == is_sound
