"""Votes over a group's ledger, where members copy, equivocate, keep back and collude."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from torch import Tensor

from checks import raises
from torchbft.attacks.protocol import collective as attacks
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect, Send
from torchbft.primitives.errors import PreconditionError, UserCodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId
from torchbft.protocols import vote_evidence
from torchbft.protocols.allreduce.interface import FetchPart
from torchbft.protocols.allreduce.messages import CallReveal, CallSpec
from torchbft.protocols.redundancy.committee import Committee
from torchbft.protocols.redundancy.interface import VoteResult, WorkerAnswered, WorkerFailed
from torchbft.protocols.redundancy.machine import VotingMachine
from torchbft.protocols.redundancy.members import (
    INEXACT,
    OTHER_REQUEST,
    SUBJECT_BYTES,
    WORKER_FAILED,
    Ballot,
    Gather,
    GatherResult,
    VoteSteps,
    vote_steps,
)
from torchbft.sim.collective.harness import CollectiveCluster
from torchbft.tensors.verification.tolerance import Tolerance

ROOM = 256
REQUEST = sha256("test/request")


class Colluder(attacks.CollectiveAgent):
    """All of them answer the same wrong thing."""

    def contributes(self, tensor: Tensor) -> Tensor:
        ballot = Ballot(tensor.numpy().tobytes()[:SUBJECT_BYTES], ROOM)
        wrong = ballot.encode("wrong")
        return (
            torch.frombuffer(bytearray(wrong), dtype=torch.uint8) if len(tensor) == ROOM else tensor
        )


class Garbage(attacks.CollectiveAgent):
    """Bytes that are no answer."""

    def contributes(self, tensor: Tensor) -> Tensor:
        return torch.full_like(tensor, 255) if len(tensor) == ROOM else tensor


class Keeper(attacks.RevealWithholder):
    """Keeps its opening back even from who asks for it. An answer that others gave as well needs no
    bytes of its own."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        told = attacks.statement_of(effect.message) if isinstance(effect, Send) else None
        own = isinstance(told, CallReveal) and told.author == self.me and told.call > 1
        return [] if own else super().on_effect(effect)


def gathered(
    group: CollectiveCluster, number: int, wanted: dict[PeerId, Gather]
) -> dict[PeerId, GatherResult]:
    """Let all members make one call; what each honest one got."""
    first = wanted[group.honest[0]]
    assert all((g.authors, g.size) == (first.authors, first.size) for g in wanted.values())
    spec = CallSpec(
        "all_gather", "commitment", "gather", "uint8", (first.size,), authors=first.authors
    )
    rows = {
        name: None if g.row is None else torch.frombuffer(bytearray(g.row), dtype=torch.uint8)
        for name, g in wanted.items()
    }
    group.call(number, spec, rows)
    assert group.run(number)
    found = {}
    for name in group.honest:
        desk = group.hosts[name]
        decided = desk.decided[number]
        assert not decided.failure
        got = {
            a: desk.tensors[number, leaf].numpy().tobytes() for a, (leaf,) in decided.leaves.items()
        }
        found[name] = GatherResult(got, decided.excluded, decided.reveals)
    return found


def voted(
    group: CollectiveCluster,
    answer: Callable[[PeerId], Any],
    *,
    k: int = -1,
    exact: bool = True,
    requests: dict[PeerId, bytes] | None = None,
) -> dict[PeerId, VoteResult]:
    """A vote of all members; the decision of each honest one. A liar follows the first of them."""
    f = group.group.faults.f

    def member(name: PeerId) -> VoteSteps:
        machine = VotingMachine(Committee(group.names, f, k), Tolerance())
        request = (requests or {}).get(name, REQUEST)
        secret = sha256("test/secret", group.group.id, name.encode())
        return vote_steps(
            machine, name, request, secret, lambda: answer(name), room=ROOM, exact=exact
        )

    members = {name: member(name) for name in group.names}
    wanted = {name: next(each) for name, each in members.items()}
    decided: dict[PeerId, VoteResult] = {}
    for number in range(1, 9):
        found = gathered(group, number, wanted)
        for name, each in members.items():
            try:
                wanted[name] = each.send(found.get(name, found[group.honest[0]]))
            except StopIteration as stop:
                decided[name] = stop.value
        if decided:
            break
    assert {*decided} == {*group.names}
    return {name: decided[name] for name in group.honest}


def one_differs(name: PeerId) -> Tensor:
    return torch.tensor(float(name == "peer-00"))


def agreed(decisions: dict[PeerId, VoteResult]) -> VoteResult:
    first, *others = decisions.values()
    assert all(other == first for other in others)
    return first


def right(name: PeerId) -> str:
    return "right"


def patient(lie: type[attacks.CollectiveAgent]) -> type[attacks.CollectiveAgent]:
    """The same, but honest in the first call, whose failures are drawn last."""

    class Patient(lie):  # type: ignore[misc, valid-type]
        def on_effect(self, effect: Effect) -> list[Effect]:
            statement = self.own_statement(effect)
            honest = statement is not None and statement.call == 1
            return [effect] if honest else super().on_effect(effect)

        def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
            return fetch.call == 1 or super().serves(asker, fetch)

    return Patient


PROTOCOL = (
    attacks.Copier,
    attacks.CommitEquivocator,
    Keeper,
    attacks.MismatchedReveal,
    attacks.SilentMember,
)


@pytest.mark.parametrize("lie", [Colluder, Garbage, *map(patient, PROTOCOL)])
def test_two_liars_of_seven_change_no_answer(lie: type) -> None:
    """Whoever of them was drawn is known afterwards, and nobody else is."""
    met = 0
    for seed in range(6):
        group = CollectiveCluster(7, seed=seed, liars={1: lie, 4: lie})
        decided = agreed(voted(group, right))
        assert decided.answer == "right"
        assert decided.risk == 0.0
        lying = {group.names[1], group.names[4]} & {*decided.asked}
        assert {*decided.outliers, *decided.failed} == lying
        met += len(lying)
    assert met > 0


@pytest.mark.parametrize("lie", [*PROTOCOL, attacks.Deserter, attacks.SelectiveRevealer])
def test_who_breaks_the_protocol_of_the_draw_is_drawn_last(lie: type) -> None:
    group = CollectiveCluster(7, liars={1: lie, 4: lie})
    decided = agreed(voted(group, right))
    assert decided.answer == "right"
    assert {*decided.outliers, *decided.failed} <= {group.names[1], group.names[4]}
    if lie is not attacks.SelectiveRevealer:  # who serves one member may be served by it
        assert len(decided.asked) == 3
        assert not {group.names[1], group.names[4]} & {*decided.asked}


def test_f_plus_1_answer_while_nobody_lies() -> None:
    group, computed = CollectiveCluster(7), []

    def answer(name: PeerId) -> str:
        computed.append(name)
        return "right"

    decided = agreed(voted(group, answer))
    assert len(decided.asked) == 3
    assert {*computed} == {*decided.asked}


def test_whose_worker_breaks_down_is_replaced_and_never_held_to_it() -> None:
    broken = 0
    for seed in range(8):
        group = CollectiveCluster(4, seed=seed, liars={1: Colluder})

        def answer(name: PeerId, broken: PeerId = group.names[0]) -> str:
            if name == broken:
                raise UserCodeError("out of memory")
            return "right"

        decided = agreed(voted(group, answer))
        assert decided.answer == "right"
        assert {*decided.outliers} <= {group.names[1]}
        for name, why in decided.failed.items():
            assert (name, why) == (group.names[0], WORKER_FAILED)
            row, opening = decided.signed[name]
            truth, _ = decided.signed[decided.agreeing[0]]
            others = [decided.signed[peer][1] for peer in decided.agreeing]
            accusation = Evidence(Fault.OUTVOTED, name, 2, (row, opening, truth, *others))
            assert not vote_evidence.is_outlier_proof(accusation, group.group)
            broken += 1
    assert broken


def test_colluders_get_through_a_small_committee_only_with_a_risk_that_is_told() -> None:
    for seed in range(15):
        group = CollectiveCluster(7, seed=seed, liars={0: Colluder, 1: Colluder})
        decided = agreed(voted(group, right, k=3))
        assert decided.risk == (pytest.approx(1 / 21) if len(decided.asked) == 2 else 0.0)
        assert decided.answer == "right" or decided.risk


def test_kept_back_secrets_are_counted_in_the_risk() -> None:
    group = CollectiveCluster(7, liars={0: attacks.RevealWithholder})
    decided = agreed(voted(group, right, k=3))
    assert decided.risk == pytest.approx(1 - (1 - 1 / 15) ** 2)  # 2 of the 6 in the draw


def test_who_was_asked_something_else_is_told_so() -> None:
    group = CollectiveCluster(4)
    other = group.names[3]
    decisions = voted(group, right, requests={other: sha256("test/other")})
    assert decisions.pop(other).failure == OTHER_REQUEST
    assert agreed(decisions).answer == "right"


def test_an_answer_larger_than_its_room_is_refused() -> None:
    with raises(PreconditionError, "answer-too-large") as caught:
        Ballot(bytes(SUBJECT_BYTES), ROOM).encode("x" * ROOM)
    assert "215" in caught.value.what


def test_a_row_has_one_way_to_be_written() -> None:
    """Otherwise a liar could agree, and leave the others without equal rows to show."""
    ballot, worker = Ballot(bytes(SUBJECT_BYTES), ROOM), PeerId("worker")
    row = ballot.encode("yes")

    def heard(written: bytes) -> WorkerAnswered | WorkerFailed:
        return ballot.decode(worker, GatherResult({worker: written}, {}, {}))

    assert heard(row) == WorkerAnswered(worker, "yes")
    longer = (
        row[: SUBJECT_BYTES + 7] + bytes([row[SUBJECT_BYTES + 7] + 1]) + row[SUBJECT_BYTES + 8 :]
    )
    for other in (row[:-1] + b"x", b"\x01" + row[1:], longer, b"", bytes(ROOM)):
        assert isinstance(heard(other), WorkerFailed)


def test_an_outlier_is_convicted_before_who_was_not_there() -> None:
    """Evidence is checked with the group's keys alone; changed, it proves nothing."""
    for seed in range(9):
        group = CollectiveCluster(7, seed=seed, liars={1: Colluder, 4: Colluder})
        decided = voted(group, right)[group.honest[0]]
        found = vote_evidence.find_outlier_evidence(decided, group.group)
        assert {*found} == {*decided.outliers}
        for accused, shown in found.items():
            assert vote_evidence.is_outlier_proof(shown, group.group)
            row, opening, truth, *others = shown.statements
            honest = decided.agreeing[0]
            assert {accused, honest} <= {*group.names}
            changed = [
                (honest, shown.statements),
                (accused, (truth, opening, truth, *others)),
                (accused, (row, opening, truth, others[0], others[0], others[0])),
                (accused, (row, others[0], truth, *others)),
                (accused, (INEXACT + row[1:], opening, INEXACT + truth[1:], *others)),
                (accused, (row, opening, truth, opening, *others[1:])),
                (accused, (row, opening[:-1], truth, *others)),
                (accused, shown.statements[:-1]),
                (accused, ()),
            ]
            for name, statements in changed:
                assert not vote_evidence.is_outlier_proof(
                    replace(shown, accused=name, statements=statements), group.group
                )
        if found:
            return
    pytest.fail("no liar was ever drawn")


@pytest.mark.parametrize("exact", [True, False])
def test_nobody_is_held_to_equal_bits_without_having_promised_them(exact: bool) -> None:
    outliers, convicted = set(), set()
    for seed in range(8):
        group = CollectiveCluster(4, seed=seed)
        decided = voted(group, one_differs, exact=exact)[group.names[0]]
        outliers |= {*decided.outliers}
        convicted |= {*vote_evidence.find_outlier_evidence(decided, group.group)}
    assert outliers == {"peer-00"}
    assert convicted == (outliers if exact else set())
