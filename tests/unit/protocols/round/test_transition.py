"""The state transition function against ``docs/protocol/round.md``, section by section."""

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.primitives.digests import sha256
from torchbft.primitives.evidence import ContributionOutcome, Evidence, Fault
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.application import is_proposal_complete
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.protocols.round.ledger.kinds import INVALID_EVIDENCE
from torchbft.protocols.round.ledger.liveness import MAX_RECOVERY_ROUNDS
from torchbft.protocols.round.ledger.messages import PayloadStatus, parse, sign
from torchbft.protocols.round.ledger.state import RoundPhase, decode_state
from torchbft.protocols.round.ledger.transition import CODE_NO_EFFECT, CODE_REJECTED
from torchbft.protocols.round.ledger.validation import tx_error


def started(n: int = 4, **genesis: object) -> World:
    return World(n, **genesis).start()


def committed(n: int = 4, **genesis: object) -> World:
    """Return a world whose first commit window has just closed."""
    world = started(n, **genesis)
    world.block(*(world.commit(name, 0) for name in world.names))
    return world


def revealed(n: int = 4, **genesis: object) -> World:
    world = committed(n, **genesis)
    world.block(*(world.open(name, 0) for name in world.names))
    return world


def accepted(world: World) -> list[str]:
    return [item.author for item in world.events_of(ev.RoundDecided)[-1].accepted]


def outcome(world: World, name: str) -> ev.MemberOutcome:
    ended = [e for e in world.events if isinstance(e, ev.RoundDecided | ev.RoundVoid)][-1]
    return next(o for o in ended.outcomes if o.peer == name)


# --- Statements -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "change",
    [
        {"run_id": b"x" * 32},
        {"epoch": 1},
        {"round": 3},
        {"author": "outsider"},
        {"author": "peer-2"},
        {"version": 2},
    ],
)
def test_a_statement_is_valid_only_for_its_run_epoch_round_and_author(change: dict) -> None:
    world = started()
    statement = replace(parse(world.commit("peer-1", 0)).statement, **change)
    assert tx_error(sign(statement, world.keys["peer-1"]), world.state) is not None


def test_a_signature_cannot_be_replayed_for_another_round() -> None:
    world = started()
    parsed = parse(world.commit("peer-1", 0))
    moved = encode(replace(parsed.statement, round=1))
    tx = encode(m.SignedStatement(moved, parsed.signature))
    assert tx_error(tx, world.state) == "not signed by peer-1"


def test_another_signature_over_the_same_bytes_is_a_duplicate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = started()
    tx = world.commit("peer-1", 0)
    world.block(tx)
    other = encode(m.SignedStatement(parse(tx).body, bytes(64)))
    monkeypatch.setattr(m.ParsedTx, "is_signed_by", lambda self, public: True)
    assert tx_error(other, world.state) == "already on the ledger"
    world.block(other)
    assert not world.events_of(ev.Convicted)


def test_a_second_commitment_has_no_effect_and_convicts() -> None:
    world = started()
    world.block(world.commit("peer-1", 0))
    applied = world.block(world.commit("peer-1", 0, b"other"))
    assert applied.results[0].code == CODE_NO_EFFECT
    convicted = world.events_of(ev.Convicted)
    assert [c.peer for c in convicted] == ["peer-1"]
    assert convicted[0].evidence.fault == Fault.EQUIVOCATION


@pytest.mark.parametrize("kind", ["commit", "open", "attest"])
def test_equivocation_up_to_the_deciding_block_excludes_the_update(kind: str) -> None:
    world = revealed(7)
    second = {
        "commit": world.commit("peer-1", 0, b"other"),
        "open": world.open("peer-1", 0, b"other"),
        "attest": world.attest("peer-1", 0, {"peer-2": PayloadStatus.MISSING}),
    }[kind]
    world.block(*(world.attest(name, 0) for name in world.names), second)
    assert accepted(world) == [name for name in world.names if name != "peer-1"]
    result = outcome(world, "peer-1")
    assert (result.outcome, result.proof) == (ContributionOutcome.EQUIVOCATED, "transferable")


def test_equivocation_after_the_decision_convicts_but_keeps_the_accepted_set() -> None:
    world = revealed(7)
    world.block(*(world.attest(name, 0) for name in world.names))
    before = world.state.previous
    world.block(world.commit("peer-1", 0, b"other"))
    assert world.state.previous.accepted == before.accepted
    assert [c.peer for c in world.events_of(ev.Convicted)] == ["peer-1"]


def test_two_timeout_votes_do_not_convict() -> None:
    world = started()
    world.block(
        world.closing("peer-1", 0, "commit", ()),
        world.closing("peer-1", 0, "commit", ("peer-1",)),
    )
    assert not world.events_of(ev.Convicted)


def test_a_convicted_member_is_ignored_at_once_and_leaves_with_the_round() -> None:
    world = started(7)
    world.block(world.commit("peer-1", 0), world.commit("peer-1", 0, b"other"))
    assert world.state.current.member("peer-1").contributor
    assert tx_error(world.open("peer-1", 0), world.state) == "peer-1 is convicted"
    rest = tuple(name for name in world.names if name != "peer-1")
    world.play_round(0, rest)
    assert world.state.current.member("peer-1") is None
    assert world.state.current.f == 1, "f follows the remaining six"
    world.start_epoch()
    error = tx_error(world.commit("peer-1", 1), world.state)
    assert "not a member in round 1" in error


# --- Opening a round ------------------------------------------------------------------------------


def test_round_0_opens_with_a_ready_quorum() -> None:
    world = World(4)
    world.block(world.ready("peer-0"), world.ready("peer-1"))
    assert world.state.phase == RoundPhase.READY
    world.block(world.ready("peer-3"))
    assert world.state.phase == RoundPhase.COMMIT
    assert world.events_of(ev.RoundOpened) == [ev.RoundOpened(0)]


def test_quorums_count_voting_power() -> None:
    world = World(4)
    members = tuple(
        replace(member, power=10 if member.name == "peer-3" else 1)
        for member in world.genesis.members
    )
    heavy = World(4, members=members)
    heavy.block(*(heavy.ready(name) for name in ("peer-0", "peer-1", "peer-2")))
    assert heavy.state.phase == RoundPhase.READY, "3 of 13"
    heavy.block(heavy.ready("peer-3"))
    assert heavy.state.phase == RoundPhase.COMMIT


def test_the_next_round_opens_in_the_block_that_ends_the_last() -> None:
    world = started()
    applied = world.play_round(0)
    kinds = [type(event) for event in applied.events]
    assert kinds == [ev.RoundDecided, ev.RoundOpened]
    assert world.state.current.number == 1
    void = started(m_min=3)
    void.block(*(void.closing(name, 0, "commit", ()) for name in void.names))
    assert [type(e) for e in void.events[1:]] == [ev.RoundVoid, ev.RoundOpened]
    assert void.state.current.number == 1, "round numbers are never used again"


def test_a_rounds_parameters_are_frozen_when_it_opens() -> None:
    world = started(7)
    frozen = world.state.current
    world.block(world.commit("peer-1", 0), world.commit("peer-1", 0, b"other"))
    now = world.state.current
    assert (now.members, now.f, now.m_min, now.expected) == (
        frozen.members,
        frozen.f,
        frozen.m_min,
        frozen.expected,
    )


def test_the_ledger_summary_is_frozen_when_the_round_is_decided() -> None:
    world = started()
    world.play_round(0)
    first = world.state.previous.agreed
    assert (first.pass_index, first.cursor) == (0, 4 * 40)
    credit = first.credit_digest
    world.play_round(1)
    assert world.state.previous.agreed.credit_digest != credit
    assert world.state.previous.agreed.membership_digest == first.membership_digest


def test_a_non_member_cannot_attest() -> None:
    world = revealed(4)
    outsider = SigningKey.derive(b"z" * 32, "outsider")
    vote = replace(parse(world.attest("peer-0", 0)).statement, author="outsider")
    assert tx_error(sign(vote, outsider), world.state) is not None


# --- Windows --------------------------------------------------------------------------------------


def test_a_window_closes_when_all_expected_members_have_answered() -> None:
    world = started()
    world.block(*(world.commit(name, 0) for name in world.names[:3]))
    assert world.state.phase == RoundPhase.COMMIT
    world.block(world.commit(world.names[3], 0))
    assert world.state.phase == RoundPhase.REVEAL
    assert world.events_of(ev.CommitmentsClosed)[0].authors == world.names


def test_a_window_closes_only_at_the_end_of_a_block() -> None:
    world = started()
    votes = [world.closing(name, 0, "commit", world.names[:3]) for name in world.names[:3]]
    commits = [world.commit(name, 0) for name in world.names]
    world.block(*votes, *commits)
    assert world.events_of(ev.CommitmentsClosed)[0].authors == world.names, (
        "the last one is in time"
    )


def test_a_window_waits_for_m_min_even_if_all_expected_members_have_answered() -> None:
    world = started(4, m_min=3)
    inactive = tuple(
        replace(member, inactive=member.name in ("peer-2", "peer-3"))
        for member in world.state.members
    )
    current = replace(world.state.current, expected=("peer-0", "peer-1"))
    world.state = replace(world.state, members=inactive, current=current)
    world.block(world.commit("peer-0", 0), world.commit("peer-1", 0))
    assert world.state.phase == RoundPhase.COMMIT
    world.block(world.commit("peer-3", 0))
    assert world.state.phase == RoundPhase.REVEAL


def test_reveals_are_awaited_only_from_members_that_committed() -> None:
    world = started(4)
    there = world.names[:3]
    world.block(
        *(world.commit(name, 0) for name in there),
        *(world.closing(name, 0, "commit", there) for name in there),
    )
    world.block(*(world.open(name, 0) for name in there))
    assert world.state.phase == RoundPhase.ATTEST


def test_a_quorum_of_timeout_votes_closes_a_window() -> None:
    world = started()
    there = world.names[:3]
    world.block(*(world.commit(name, 0) for name in there))
    world.block(*(world.closing(name, 0, "commit", there) for name in there[:2]))
    assert world.state.phase == RoundPhase.COMMIT
    world.block(world.closing(there[2], 0, "commit", there))
    assert world.state.phase == RoundPhase.REVEAL


def test_a_timeout_vote_counts_once_all_it_lists_is_on_the_ledger() -> None:
    world = started(4, m_min=2)
    there = world.names[:3]
    world.block(*(world.closing(name, 0, "commit", there) for name in there))
    world.block(world.commit("peer-0", 0), world.commit("peer-1", 0))
    assert world.state.phase == RoundPhase.COMMIT, "the leader left out the third"
    world.block(world.commit("peer-2", 0))
    assert world.state.phase == RoundPhase.REVEAL


def test_only_a_validators_first_timeout_vote_counts() -> None:
    world = started(4, m_min=2)
    here = world.names[:2]
    world.block(*(world.commit(name, 0) for name in here))
    world.block(
        world.closing("peer-0", 0, "commit", (*here, "peer-3")),
        world.closing("peer-0", 0, "commit", here),
        world.closing("peer-1", 0, "commit", here),
        world.closing("peer-2", 0, "commit", here),
    )
    assert world.state.phase == RoundPhase.COMMIT, "peer-0's first vote lists peer-3"


def test_early_statements_are_kept_and_late_ones_have_no_effect() -> None:
    world = started()
    early = [world.commit("peer-0", 1), world.open("peer-0", 1), world.open("peer-0", 0)]
    world.block(*early)
    world.play_round(0, world.names[1:])
    assert world.state.current.number == 1
    assert world.state.current.slot("commit", "peer-0") is not None
    late = world.commit("peer-0", 0)
    applied = world.block(late, *(world.commit(name, 1) for name in world.names[1:]))
    assert applied.results[0].code == CODE_NO_EFFECT
    assert "peer-0" not in [a.author for a in world.state.previous.accepted]
    world.block(world.rooted("peer-1", 0))
    world.block(*(world.open(name, 1) for name in world.names[1:]))
    assert world.state.phase == RoundPhase.ATTEST, "the early reveal of peer-0 counts"
    assert [a.author for a in world.state.current.revealed] == list(world.names)


def test_a_reveal_must_match_its_commitment() -> None:
    world = committed(4)
    world.block(
        *(world.open(name, 0) for name in world.names[:3]), world.open("peer-3", 0, b"other")
    )
    world.block(*(world.attest(name, 0) for name in world.names))
    assert accepted(world) == list(world.names[:3])
    result = outcome(world, "peer-3")
    assert (result.outcome, result.reason) == (ContributionOutcome.MALFORMED, "bad-opening")
    assert result.evidence.fault == Fault.BAD_OPENING


def absent_rounds(world: World, name: str, rounds: range) -> None:
    others = tuple(n for n in world.names if n != name)
    for number in rounds:
        world.play_round(number, others)


def test_a_member_is_no_longer_expected_after_two_absences() -> None:
    world = started(4, rounds=30)
    absent_rounds(world, "peer-2", range(0, 1))
    assert "peer-2" in world.state.current.expected
    absent_rounds(world, "peer-2", range(1, 2))
    assert world.state.current.expected == ("peer-0", "peer-1", "peer-3")
    others = tuple(n for n in world.names if n != "peer-2")
    world.block(world.rooted("peer-0", 1), *(world.commit(name, 2) for name in others))
    assert world.state.phase == RoundPhase.REVEAL, "without a timeout"


def test_void_rounds_do_not_count_as_absence() -> None:
    world = started(4, rounds=30, m_min=3)
    for number in range(3):
        world.block(*(world.closing(name, number, "commit", ()) for name in world.names))
    assert len(world.events_of(ev.RoundVoid)) == 3
    assert world.state.current.expected == world.names


def test_at_most_f_members_are_inactive_longest_absent_first() -> None:
    world = started(7, rounds=30, m_min=3)
    four = world.names[:4]
    five = (*four, "peer-4")
    for number, who in enumerate((five, five, four, four)):
        voters = world.names
        previous = world.state.unsigned_round
        world.block(
            *([world.rooted("peer-0", previous.number)] if previous else []),
            *(world.commit(name, number) for name in who),
            *(world.closing(name, number, "commit", who) for name in voters),
        )
        world.block(*(world.open(name, number) for name in who))
        world.block(*(world.attest(name, number) for name in world.names))
    inactive = [member.name for member in world.state.members if member.inactive]
    assert inactive == ["peer-5", "peer-6"], "f = 2; peer-4 was absent for a shorter time"


@pytest.mark.parametrize(("version", "first"), [(6, 2), (LATEST_VERSION, 1)])
def test_late_statements_recover_a_member_in_twice_as_many_rounds_each_time(
    version: int, first: int
) -> None:
    world = started(4, rounds=60, version=version)
    others = tuple(n for n in world.names if n != "peer-2")
    number = 0
    for count, needed in ((1, first), (2, 2 * first)):
        absent_rounds(world, "peer-2", range(number, number + 2))
        number += 2
        assert world.state.member("peer-2").inactive
        assert world.state.member("peer-2").inactive_count == count
        rounds = 0
        while world.state.member("peer-2").inactive:
            world.play_round(number, others)
            world.block(world.commit("peer-2", number), world.open("peer-2", number))  # too late
            number, rounds = number + 1, rounds + 1
        assert rounds == needed + 1, "recovery is evaluated one round in arrears"
    assert "peer-2" in world.state.current.expected
    assert MAX_RECOVERY_ROUNDS == 64


@pytest.mark.parametrize(("version", "count"), [(6, 1), (LATEST_VERSION, 0)])
def test_an_accepted_update_resets_the_backoff_from_version_7_on(version: int, count: int) -> None:
    world = started(4, rounds=60, version=version)
    absent_rounds(world, "peer-2", range(2))
    for number in range(2, 5):
        world.play_round(number)
    member = world.state.member("peer-2")
    assert (member.inactive, member.inactive_count) == (False, count)


def test_convicted_members_are_not_awaited() -> None:
    world = started(7)
    world.block(world.commit("peer-6", 0), world.commit("peer-6", 0, b"other"))
    world.block(*(world.commit(name, 0) for name in world.names[:6]))
    world.block(*(world.open(name, 0) for name in world.names[:6]))
    assert world.state.phase == RoundPhase.ATTEST


# --- The accepted set and void rounds -------------------------------------------------------------


def test_an_attestation_needs_a_valid_status_for_every_member() -> None:
    world = revealed()
    short = replace(parse(world.attest("peer-0", 0)).statement, statuses=b"\1\1\1")
    unknown = replace(parse(world.attest("peer-0", 0)).statement, statuses=b"\1\1\1\7")
    for statement in (short, unknown):
        assert "status for each of 4" in tx_error(world.sign(statement), world.state)


def test_a_quorum_of_attestations_decides_the_round() -> None:
    world = revealed()
    world.block(world.attest("peer-0", 0), world.attest("peer-1", 0))
    assert world.state.phase == RoundPhase.ATTEST
    world.block(world.attest("peer-2", 0))
    assert accepted(world) == list(world.names)


def test_a_payload_is_accepted_if_more_than_f_hold_it() -> None:
    world = revealed(4)
    missing = {"peer-3": PayloadStatus.MISSING}
    world.block(
        world.attest("peer-0", 0),
        world.attest("peer-1", 0),
        world.attest("peer-2", 0, missing),
        world.attest("peer-3", 0, missing),
    )
    assert "peer-3" in accepted(world)
    other = revealed(4)
    other.block(
        other.attest("peer-0", 0),
        other.attest("peer-1", 0, missing),
        other.attest("peer-2", 0, missing),
    )
    assert "peer-3" not in accepted(other), "a single holder may be Byzantine"
    assert outcome(other, "peer-3").outcome == ContributionOutcome.MISSING


def test_a_payload_is_malformed_if_more_than_f_attest_to_that() -> None:
    world = revealed(4)
    bad = {"peer-3": PayloadStatus.MALFORMED}
    world.block(*(world.attest(name, 0, bad) for name in world.names[:3]))
    result = outcome(world, "peer-3")
    assert (result.outcome, result.proof) == (
        ContributionOutcome.MALFORMED,
        "f+1 signed observations",
    )
    assert len(result.evidence.statements) == 3
    other = revealed(4)
    false_report = [other.attest("peer-3", 0, {"peer-0": PayloadStatus.MALFORMED})]
    other.block(*false_report, *(other.attest(name, 0) for name in other.names[:3]))
    assert outcome(other, "peer-0").outcome == ContributionOutcome.ACCEPTED


def test_a_round_is_void_at_the_first_step_that_leaves_too_few() -> None:
    commit = started(4, m_min=3)
    commit.block(
        commit.commit("peer-0", 0),
        *(commit.closing(name, 0, "commit", ("peer-0",)) for name in commit.names),
    )
    assert commit.events_of(ev.RoundVoid)[0].reason == "1 commitments where 3 are needed"
    assert not commit.events_of(ev.CommitmentsClosed), "nobody may reveal"
    reveal = committed(4, m_min=3)
    reveal.block(
        reveal.open("peer-0", 0),
        *(reveal.closing(name, 0, "open", ("peer-0",)) for name in reveal.names),
    )
    assert reveal.events_of(ev.RoundVoid)[0].reason == "1 openings where 3 are needed"
    held = revealed(4, m_min=3)
    nothing = [held.attest(name, 0, default=PayloadStatus.MISSING) for name in held.names]
    held.block(*nothing)
    assert held.events_of(ev.RoundVoid)[0].reason == "0 payloads held where 3 are needed"
    for world in (commit, reveal, held):
        assert world.state.previous.reason == world.events_of(ev.RoundVoid)[0].reason


def test_a_void_round_reports_only_members_that_did_not_deliver() -> None:
    world = committed(4, m_min=3)
    world.block(
        world.open("peer-0", 0),
        *(world.closing(name, 0, "open", ("peer-0",)) for name in world.names),
    )
    result = {o.peer: o.outcome for o in world.events_of(ev.RoundVoid)[0].outcomes}
    assert result == {name: ContributionOutcome.UNOPENED for name in world.names[1:]}


# --- State root -----------------------------------------------------------------------------------


def test_the_next_commit_window_stays_open_until_the_root_is_certified() -> None:
    world = started()
    world.play_round(0)
    world.block(*(world.commit(name, 1) for name in world.names))
    assert world.state.phase == RoundPhase.COMMIT
    world.block(world.rooted("peer-2", 0))
    assert world.events_of(ev.RootSigned) == [ev.RootSigned(0, b"R" * 32)]
    assert world.state.phase == RoundPhase.REVEAL


def test_a_certificate_needs_a_quorum_of_valid_signatures_for_its_round() -> None:
    world = started()
    world.play_round(0)
    few = world.rooted("peer-0", 0, world.names[:2])
    assert "less than a quorum" in tx_error(few, world.state)
    whole = parse(world.rooted("peer-0", 0)).statement
    other_root = world.sign(replace(whole, root=b"S" * 32))
    assert "invalid signature for peer-0" in tx_error(other_root, world.state)
    swapped = whole.signatures[64:128] + whole.signatures[:64] + whole.signatures[128:]
    assert tx_error(world.sign(replace(whole, signatures=swapped)), world.state) is not None
    early = world.sign(replace(whole, round=1))
    assert tx_error(early, world.state) == "round 1 is not waiting for its root"
    assert tx_error(world.rooted("peer-0", 0), world.state) is None


def test_a_second_certificate_in_a_block_is_rejected() -> None:
    world = started()
    world.play_round(0)
    applied = world.block(world.rooted("peer-0", 0), world.rooted("peer-1", 0))
    assert [result.code for result in applied.results] == [0, CODE_REJECTED]


def test_the_run_finishes_with_the_last_rounds_certificate() -> None:
    world = started(4, rounds=2)
    world.play_round(0)
    world.play_round(1)
    assert world.state.phase == RoundPhase.ROOT
    world.block(world.rooted("peer-0", 1))
    assert world.state.phase == RoundPhase.FINISHED
    assert world.events_of(ev.RunFinished) == [ev.RunFinished()]


def test_the_first_of_certificate_and_void_quorum_wins() -> None:
    world = started(4, rounds=9)
    world.play_round(0)
    votes = [world.void(name, 0) for name in world.names[:3]]
    signed = world.block(world.rooted("peer-0", 0), *votes)
    assert [r.code for r in signed.results] == [0, CODE_REJECTED, CODE_REJECTED, CODE_REJECTED]
    world.play_round(1)
    votes = [world.void(name, 1) for name in world.names[:3]]
    voided = world.block(*votes, world.rooted("peer-0", 1))
    assert [r.code for r in voided.results] == [0, 0, 0, CODE_REJECTED]


def test_voiding_a_decided_round_also_voids_the_next() -> None:
    world = started(4, rounds=9)
    world.play_round(0)
    credit = [member.credit for member in world.state.members]
    world.play_round(1)
    world.block(*(world.void(name, 1) for name in world.names[:3]))
    assert [e.round for e in world.events_of(ev.RoundVoid)] == [1, 2]
    assert world.state.current.number == 3
    assert [member.credit for member in world.state.members] == credit
    assert world.state.signed.round == 0
    assert len(world.state.requeue) == 4, "8 assignments returned and 4 were reassigned"
    world.play_round(3)
    assert world.events_of(ev.RoundDecided)[-1].round == 3


@pytest.mark.parametrize(
    ("version", "phase"), [(1, RoundPhase.FINISHED), (LATEST_VERSION, RoundPhase.COMMIT)]
)
def test_the_last_round_can_be_voted_void(version: int, phase: RoundPhase) -> None:
    """From version 2 on, another round makes up for it."""
    world = started(4, rounds=1, version=version)
    world.play_round(0)
    world.block(*(world.void(name, 0) for name in world.names[:3]))
    assert world.state.phase == phase
    assert world.events_of(ev.RoundVoid)[-1].reason == "voted-void"


# --- Randomness -----------------------------------------------------------------------------------


def test_revealed_beacon_secrets_assign_the_round_after_next() -> None:
    honest, withheld = started(4), started(4)
    for world in (honest, withheld):
        world.play_round(0)
    honest.play_round(1)
    play_with_wrong_secrets(withheld, 1, withheld.names)
    assert honest.state.beacons[0] == withheld.state.beacons[0], "round 2 is not affected"
    for world in (honest, withheld):
        world.play_round(2)
    assert honest.state.beacons[0] != withheld.state.beacons[0], "round 3 is"


def play_with_wrong_secrets(world: World, number: int, cheaters: tuple[str, ...]) -> None:
    """Play a round in which ``cheaters`` reveal another beacon secret than they bound."""
    real = world.secret

    def secret(author: str, purpose: str, at: int) -> bytes:
        cheats = author in cheaters and purpose == "beacon" and at == number - 1
        return b"L" * 32 if cheats else real(author, purpose, at)

    world.secret = secret
    world.play_round(number)
    world.secret = real


def test_the_beacon_falls_back_to_a_hash_with_at_most_f_secrets() -> None:
    honest, short, enough = started(4), started(4), started(4)
    for world in (honest, short, enough):
        world.play_round(0)
    honest.play_round(1)
    play_with_wrong_secrets(short, 1, short.names[:3])
    play_with_wrong_secrets(enough, 1, enough.names[:2])
    assert short.state.beacons[1] == sha256("round/beacon/fallback", short.state.beacons[0])
    assert len({w.state.beacons[1] for w in (honest, short, enough)}) == 3


def test_a_wrong_beacon_secret_does_not_exclude_the_update() -> None:
    world = started(4)
    world.play_round(0)
    play_with_wrong_secrets(world, 1, ("peer-0",))
    assert accepted(world) == list(world.names)


# --- Samples --------------------------------------------------------------------------------------


def test_samples_of_updates_that_were_not_accepted_are_assigned_again() -> None:
    world = started(4)
    lost = dict(world.state.current.assignments)["peer-2"]
    world.play_round(0, ("peer-0", "peer-1", "peer-3"))
    assignments = dict(world.state.current.assignments).values()
    assert lost in assignments
    seen = [p for assignment in assignments for part in assignment for p in sample_indices(part)]
    assert len(seen) == len(set(seen)) == 160


# --- Transaction validity and proposals -----------------------------------------------------------


def test_only_the_previous_current_and_next_round_are_valid() -> None:
    world = started(4, rounds=9)
    for number in range(3):
        world.play_round(number)
    assert world.state.current.number == 3
    for number, is_valid in ((1, False), (2, True), (3, True), (4, True), (5, False)):
        for tx in (world.commit("peer-0", number, b"new"), world.open("peer-0", number, b"new")):
            assert (tx_error(tx, world.state) is None) == is_valid, number


def test_a_slot_takes_two_different_statements_and_no_third() -> None:
    world = started()
    first, second, third = (
        world.closing("peer-0", 0, "commit", world.names[:count]) for count in range(3)
    )
    world.block(first, second)
    assert "two statements" in tx_error(third, world.state)


def test_cheap_checks_come_before_signatures(monkeypatch: pytest.MonkeyPatch) -> None:
    world = started()
    world.block(world.commit("peer-0", 0))
    asked = []
    monkeypatch.setattr(m.ParsedTx, "is_signed_by", lambda self, public: asked.append(self) or True)
    for tx in (
        world.commit("peer-0", 0),
        world.commit("peer-0", 5),
        world.ready("peer-0"),
        b"junk",
        bytes(5000),
        world.rooted("peer-0", 0),
    ):
        assert tx_error(tx, world.state) is not None
    assert asked == []


def test_evidence_is_valid_only_if_a_check_for_its_fault_passes() -> None:
    world = started()
    double = Evidence(Fault.DOUBLE_VOTE, "peer-1", 0, (b"a", b"b"))
    tx = world.sign(m.EvidenceTx(*world.head("peer-0", 0), double))
    assert "unknown fault" in tx_error(tx, world.state)
    checks = {Fault.DOUBLE_VOTE: lambda evidence, public: True}
    assert tx_error(tx, world.state, checks) is None
    framed = Evidence(Fault.EQUIVOCATION, "peer-1", 0, (world.commit("peer-1", 0),) * 2)
    tx = world.sign(m.EvidenceTx(*world.head("peer-0", 0), framed))
    assert tx_error(tx, world.state) == INVALID_EVIDENCE
    true = (world.commit("peer-1", 0), world.commit("peer-1", 0, b"2"))
    found = Evidence(Fault.EQUIVOCATION, "peer-1", 0, true)
    world.block(world.sign(m.EvidenceTx(*world.head("peer-0", 0), found)))
    assert [c.peer for c in world.events_of(ev.Convicted)] == ["peer-1"]


def test_a_leader_waits_only_for_expected_members_and_the_certificate() -> None:
    world = started(4, rounds=30)
    absent_rounds(world, "peer-2", range(2))
    there = ("peer-0", "peer-1", "peer-3")
    commits = [world.commit(name, 2) for name in there]
    assert not is_proposal_complete(world.state, commits), "the last root is missing"
    commits.append(world.rooted("peer-0", 1))
    assert is_proposal_complete(world.state, commits)
    assert not is_proposal_complete(world.state, commits[1:])


def test_a_leader_stops_waiting_at_a_quorum_of_timeout_votes() -> None:
    world = started(4)
    some = [world.commit("peer-0", 0)]
    votes = [world.closing(name, 0, "commit", ("peer-0",)) for name in world.names[:3]]
    assert not is_proposal_complete(world.state, some + votes[:2])
    assert is_proposal_complete(world.state, some + votes)


def test_a_state_round_trips_through_its_encoding() -> None:
    world = started(4)
    world.play_round(0)
    assert decode_state(encode(world.state)) == world.state
