"""Evidence of faults in a round: who it convinces, and what is reported to the host."""

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.messages import PayloadStatus
from torchbft.protocols.round.ledger.outcomes import (
    check_bad_opening,
    check_malformed,
    payload_holders,
)
from torchbft.protocols.round.ledger.validation import check_equivocation
from torchbft.protocols.round.roles.accusations import conviction_report, fault_reports


def decided_with(**faults: object) -> World:
    """Decide a round of seven in which peer-3's ``reveal`` or ``payload`` is bad."""
    world = World(7).start()
    world.block(*(world.commit(name, 0) for name in world.names))
    reveals = [world.open(name, 0) for name in world.names]
    if faults.get("reveal"):
        reveals[3] = world.open("peer-3", 0, b"other")
    world.block(*reveals)
    but = {"peer-3": PayloadStatus.MALFORMED} if faults.get("payload") else {}
    world.block(*(world.attest(name, 0, but) for name in world.names[:5]))
    return world


def evidence_of(world: World, name: str) -> Evidence:
    outcomes = world.events_of(ev.RoundDecided)[-1].outcomes
    found = next(o.evidence for o in outcomes if o.peer == name)
    assert found is not None
    return found


def test_a_mismatched_reveal_is_evidence_against_its_signer_only() -> None:
    world = decided_with(reveal=True)
    evidence = evidence_of(world, "peer-3")
    public = world.keys["peer-3"].public
    assert check_bad_opening(evidence, public)
    assert not check_bad_opening(evidence, world.keys["peer-2"].public)
    assert not check_bad_opening(replace(evidence, accused="peer-2"), public)
    assert not check_bad_opening(replace(evidence, round=1), public)
    honest = (world.commit("peer-3", 0), world.open("peer-3", 0))
    assert not check_bad_opening(replace(evidence, statements=honest), public)
    assert not check_bad_opening(replace(evidence, statements=evidence.statements[::-1]), public)
    other_round = (world.commit("peer-3", 1), evidence.statements[1])
    assert not check_bad_opening(replace(evidence, statements=other_round), public)


def test_a_malformed_payload_needs_f_plus_1_signed_attestations() -> None:
    world = decided_with(payload=True)
    evidence = evidence_of(world, "peer-3")
    members = world.state.previous.members
    assert len(evidence.statements) == 5
    assert check_malformed(evidence, members, 2)
    few = replace(evidence, statements=evidence.statements[:2])
    assert not check_malformed(few, members, 2)
    repeated = replace(evidence, statements=evidence.statements[:1] * 5)
    assert not check_malformed(repeated, members, 2), "one observer five times"
    assert not check_malformed(replace(evidence, accused="peer-2"), members, 2)
    assert not check_malformed(replace(evidence, accused="nobody"), members, 2)
    assert not check_malformed(replace(evidence, round=1), members, 2)
    forged = tuple(world.sign(m.parse(tx).statement, by="peer-6") for tx in evidence.statements)
    assert not check_malformed(replace(evidence, statements=forged), members, 2)


@pytest.mark.parametrize("kind", ["commit", "open", "attest"])
def test_equivocation_needs_two_different_statements_in_one_slot(kind: str) -> None:
    world = World(4).start()
    pair = {
        "commit": (world.commit("peer-1", 0), world.commit("peer-1", 0, b"2")),
        "open": (world.open("peer-1", 0), world.open("peer-1", 0, b"2")),
        "attest": (world.attest("peer-1", 0), world.attest("peer-1", 0, {"peer-2": 2})),
    }[kind]
    public = world.keys["peer-1"].public
    evidence = Evidence(Fault.EQUIVOCATION, "peer-1", 0, pair)
    assert check_equivocation(evidence, public)
    assert not check_equivocation(replace(evidence, statements=pair[:1] * 2), public)
    mixed = (pair[0], world.commit("peer-1", 1))
    assert not check_equivocation(replace(evidence, statements=mixed), public)
    assert not check_equivocation(evidence, world.keys["peer-2"].public)


def test_two_timeout_votes_are_not_evidence() -> None:
    world = World(4).start()
    pair = (world.closing("peer-1", 0, "open", ()), world.closing("peer-1", 0, "open", ("peer-1",)))
    evidence = Evidence(Fault.EQUIVOCATION, "peer-1", 0, pair)
    assert not check_equivocation(evidence, world.keys["peer-1"].public)


def test_a_payloads_holders_are_its_attesters_and_its_author() -> None:
    world = decided_with(payload=True)
    decided = world.state.previous
    assert payload_holders(decided, "peer-1") == world.names[:5]
    assert payload_holders(decided, "peer-6") == (*world.names[:5], "peer-6")
    assert payload_holders(decided, "peer-3") == ("peer-3",)


def test_members_are_named_with_evidence_and_suspected_without() -> None:
    world = World(4).start()
    world.play_round(0, world.names[:3])
    absent = fault_reports(world.events_of(ev.RoundDecided)[0])
    assert [(a.peer, a.fault, a.named) for a in absent] == [("peer-3", Fault.ABSENT, False)]
    bad = fault_reports(decided_with(reveal=True).events_of(ev.RoundDecided)[0])
    assert [(a.peer, a.fault, a.named) for a in bad] == [("peer-3", Fault.BAD_OPENING, True)]
    malformed = fault_reports(decided_with(payload=True).events_of(ev.RoundDecided)[0])
    assert [(a.fault, a.named) for a in malformed] == [(Fault.MALFORMED_PAYLOAD, True)]
    pair = (world.commit("peer-1", 0), world.commit("peer-1", 0, b"2"))
    report = conviction_report(
        ev.Convicted("peer-1", Evidence(Fault.EQUIVOCATION, "peer-1", 0, pair))
    )
    assert (report.peer, report.named, report.fault) == ("peer-1", True, Fault.EQUIVOCATION)


def test_only_transferable_evidence_lowers_the_rules_f() -> None:
    decided = decided_with(reveal=True).state.previous
    assert (decided.f, decided.f_accepted) == (2, 1)
    assert decided_with().state.previous.f_accepted == 2
    assert decided_with(payload=True).state.previous.f_accepted == 2, (
        "observations are not transferable"
    )
