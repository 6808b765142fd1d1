"""Whole runs with scripted Byzantine, slow and diverging peers, in virtual time."""

import itertools

import pytest
from msgspec.structs import replace

from round_scenario import HONEST, NEVER, TIMING, Scenario, Script, alters, byzantine, omits
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles import stall_detector
from torchbft.protocols.round.roles.machine import MAX_VOID_STREAK

A, B, C, D = (f"peer-{i}" for i in range(4))
OTHER = b"o" * 32


def commits_twice(statement: m.Statement) -> list[m.Statement]:
    is_commitment = isinstance(statement, m.Commitment)
    return [statement, replace(statement, digest=OTHER)] if is_commitment else [statement]


def closes_windows_at_once(statement: m.Statement) -> list[m.Statement]:
    if not isinstance(statement, m.Commitment):
        return [statement]
    header = (statement.version, statement.run_id, statement.epoch, statement.round)
    votes = [m.WindowTimeout(*header, statement.author, w, b"\0") for w in ("commit", "open")]
    return [*votes, statement]


def attests(status: int) -> Script:
    return byzantine(tamper=alters(m.Attestation, statuses=bytes([status]) * 4))


ATTACKS = {
    "absent": byzantine(up_for=0.0),
    "crashes": byzantine(up_for=0.35),
    "withholds-reveal": byzantine(tamper=omits(m.Reveal)),
    "withholds-payload": byzantine(payload_to=()),
    "sends-payload-to-one": byzantine(payload_to=(A,)),
    "equivocates": byzantine(tamper=commits_twice),
    "mismatched-reveal": byzantine(tamper=alters(m.Reveal, payload_root=OTHER)),
    "malformed-payload": byzantine(malformed=True),
    "straggles": byzantine(seconds=30.0),
    "skips-rounds": byzantine(tamper=lambda s: [] if s.round % 3 == 1 else [s]),
    "never-votes": byzantine(
        tamper=omits(m.WindowTimeout, m.Attestation, m.RootCertificate, m.RootVote)
    ),
    "never-certifies": byzantine(tamper=omits(m.RootCertificate)),
    "wrong-root": byzantine(tamper=alters(m.RootVote, root=OTHER)),
    "closes-at-once": byzantine(tamper=closes_windows_at_once),
    "attests-missing": attests(m.PayloadStatus.MISSING),
    "attests-malformed": attests(m.PayloadStatus.MALFORMED),
    "replays": byzantine(attacker="replayer"),
    "forges": byzantine(attacker="forger"),
    "censors": byzantine(attacker="censoring_leader"),
}
LEAVE_EVIDENCE = {"equivocates", "mismatched-reveal", "malformed-payload"}


def with_faulty(script: Script, n: int = 4, faulty: int = 1, **options: int) -> Scenario:
    return Scenario(*[HONEST] * (n - faulty), *[script] * faulty, **options).begin()


# --- At most f faulty members ---------------------------------------------------------------------


@pytest.mark.parametrize("n", [1, 2, 3, 4, 7])
def test_a_healthy_round_takes_three_blocks(n: int) -> None:
    run = Scenario(*[HONEST] * n, seed=n).begin().finish().check_no_honest_update_lost()
    assert sorted(run.decided) == [0, 1, 2, 3]
    assert not run.accusations.suspected
    ready_block, last_root_block, slack = 1, 1, 1
    assert len(run.blocks) <= ready_block + 3 * 4 + last_root_block + slack


@pytest.mark.parametrize("attack", ATTACKS)
def test_one_byzantine_member_of_four_costs_no_honest_update(attack: str) -> None:
    run = with_faulty(ATTACKS[attack], rounds=5).finish().check_no_honest_update_lost()
    assert sorted(run.signed_at) == list(range(5))
    assert set(run.accusations.named) == ({D} if attack in LEAVE_EVIDENCE else set())
    assert set(run.accusations.suspected) <= {D}


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("withholds-reveal", "equivocates"),
        ("withholds-payload", "never-votes"),
        ("mismatched-reveal", "wrong-root"),
        ("straggles", "skips-rounds"),
    ],
)
def test_two_byzantine_members_of_seven_cost_no_honest_update(first: str, second: str) -> None:
    scripts = [HONEST] * 7
    scripts[2], scripts[5] = ATTACKS[first], ATTACKS[second]
    run = Scenario(*scripts, rounds=3).begin().finish().check_no_honest_update_lost()
    assert {*run.accusations.named, *run.accusations.suspected} <= set(run.byzantine)


@pytest.mark.parametrize(
    ("attack", "outcome", "reason"),
    [
        ("absent", ContributionOutcome.ABSENT, "no-commitment"),
        ("withholds-reveal", ContributionOutcome.UNOPENED, "no-opening"),
        ("straggles", ContributionOutcome.ABSENT, "no-commitment"),
        ("withholds-payload", ContributionOutcome.MISSING, "payload-not-held"),
        ("mismatched-reveal", ContributionOutcome.MALFORMED, "bad-opening"),
        ("malformed-payload", ContributionOutcome.MALFORMED, "payload"),
        ("equivocates", ContributionOutcome.EQUIVOCATED, "two-commitments"),
    ],
)
def test_each_failure_has_its_outcome_and_reason(attack: str, outcome: str, reason: str) -> None:
    run = with_faulty(ATTACKS[attack], rounds=2).finish()
    assert (run.outcome(0, D).outcome, run.outcome(0, D).reason) == (outcome, reason)
    assert {run.outcome(0, name).outcome for name in run.honest} == {ContributionOutcome.ACCEPTED}


def test_a_commitment_just_after_the_timeout_is_not_accepted(without_savings) -> None:
    run = with_faulty(byzantine(seconds=0.62), rounds=3).finish()
    found = {run.outcome(number, D).outcome for number in range(3)}
    assert found <= {ContributionOutcome.LATE, ContributionOutcome.ABSENT}


def test_a_dead_member_costs_timeouts_for_two_rounds_only() -> None:
    run = with_faulty(ATTACKS["absent"], rounds=7).finish()
    durations = [b - a for a, b in itertools.pairwise(sorted(run.signed_at.values()))]
    assert durations[0] > TIMING.commit_floor
    assert max(durations[2:]) < TIMING.commit_floor


def test_f_convicted_members_leave_and_the_rest_continue_in_a_new_epoch() -> None:
    run = with_faulty(ATTACKS["equivocates"], 7, 2, rounds=5).finish()
    assert set(run.accusations.named) == set(run.byzantine)
    current = run.state.current
    assert (current.epoch, len(current.members), current.f, current.m_min) == (1, 5, 1, 4)
    assert sorted(run.decided) == list(range(5))


def test_each_secret_is_revealed_on_schedule_and_matches_its_hash() -> None:
    statements = Scenario(*[HONEST] * 4).begin().finish().ledger_statements()
    reveals = {(s.author, s.round): s for s in statements if isinstance(s, m.Reveal)}
    commitments = {(s.author, s.round): s for s in statements if isinstance(s, m.Commitment)}
    assert len(reveals) == len(commitments) == 16
    for (author, number), reveal in reveals.items():
        if number == 0:
            assert reveal.beacon_secret == reveal.audit_hash == b""
        else:
            share = m.share_commit(m.beacon_hash(reveal.beacon_secret), reveal.audit_hash)
            assert share == reveals[author, number - 1].share_commit
    for (author, number), commitment in commitments.items():
        if number < 2:
            assert commitment.audit_secret == b""
        else:
            assert m.audit_hash(commitment.audit_secret) == reveals[author, number - 1].audit_hash


# --- Reporting a wait -----------------------------------------------------------------------------


@pytest.fixture
def without_savings(monkeypatch):
    """A member's first seconds of lateness would outlast these short rounds."""
    monkeypatch.setattr("torchbft.protocols.round.roles.waits.RESERVE", 0.0)
    monkeypatch.setattr("torchbft.protocols.round.roles.waits.SAVED_ROUNDS", 0)


def first_wait(run: Scenario, limit: float) -> tuple[str, tuple[str, ...]]:
    waiting = run.until(lambda: run.of(A, io.Waiting), limit).of(A, io.Waiting)[0]
    return waiting.phase, waiting.for_whom


def test_missing_members_are_reported_within_five_seconds() -> None:
    assert first_wait(Scenario(*[HONEST] * 4).begin(but=(B, C, D)), 5.0) == ("ready", (B, C, D))


@pytest.mark.parametrize(
    ("omitted", "phase"), [(m.Commitment, "commit"), (m.Reveal, "open"), (m.Attestation, "attest")]
)
def test_every_phase_reports_whom_it_waits_for(omitted: type, phase: str) -> None:
    run = with_faulty(byzantine(tamper=omits(omitted, m.WindowTimeout)), faulty=2)
    assert first_wait(run, 20.0) == (phase, (C, D))


def test_after_its_own_timeout_vote_a_peer_reports_whose_votes_are_missing(without_savings) -> None:
    no_votes = omits(m.WindowTimeout)
    scripts = byzantine(tamper=no_votes), byzantine(tamper=no_votes, seconds=NEVER)
    assert first_wait(Scenario(HONEST, HONEST, *scripts).begin(), 60.0) == ("commit", (C, D))


# --- Diverging roots ------------------------------------------------------------------------------

MISCOMPUTES = Script(miscomputes={1})


def test_a_diverged_peer_copies_the_signed_state() -> None:
    run = Scenario(HONEST, MISCOMPUTES, HONEST, HONEST).begin().finish()
    run.check_no_honest_update_lost()
    assert [(e.round, e.signed_root) for e in run.of(B, io.Diverged)] == [(1, run.roots.roots[1])]
    assert not any(run.of(name, io.Diverged) for name in (A, C, D))


def test_without_a_quorum_of_equal_roots_the_run_halts_and_lists_the_signers() -> None:
    run = Scenario(HONEST, MISCOMPUTES, MISCOMPUTES, HONEST).begin()
    reason = run.until_halted(60.0)
    for signers in ((A, D), (B,), (C,)):
        assert f"{run.models[signers[0]].root.hex()[:12]} by {', '.join(signers)}" in reason
    assert sorted(run.signed_at) == [0]


def test_a_quorum_can_void_a_round_without_a_signed_root() -> None:
    run = Scenario(*[MISCOMPUTES] * 4).begin()
    run.until(lambda: 1 in run.decided)
    for name in run.names:
        run.cluster.feed(name, io.VoidRequested(1, "no equal roots"), 0.5)
    assert sorted(run.finish().void) == [1, 2]
    assert {model.root for model in run.models.values()} == {run.roots.roots[5]}


# --- More than f faulty members -------------------------------------------------------------------


def test_timeout_votes_that_list_withheld_reveals_halt_the_run() -> None:
    run = with_faulty(ATTACKS["withholds-reveal"], 7, 3)
    reason = run.until_halted(60.0)
    assert not run.decided
    assert "reveal window in round 0: peer-4, peer-5, peer-6 list" in reason


def test_missing_attestations_halt_the_run_only_after_a_long_silence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stall_detector, "SILENCE_LIMIT", 600.0)  # A day takes too many steps.
    run = with_faulty(byzantine(tamper=omits(m.Attestation)), faulty=2)
    reason = run.until_halted(1200.0)
    assert run.now > 600.0, "a network partition might have healed before then"
    assert "attestations in round 0" in reason
    assert f"{C}, {D}; once torchbft doctor" in reason


def test_consecutive_void_rounds_halt_the_run_with_the_last_reason() -> None:
    def withholds_openly(statement: m.Statement) -> list[m.Statement]:
        if isinstance(statement, m.WindowTimeout) and statement.window == "open":
            return [replace(statement, authors=bytes([statement.authors[0] & 0b1111]))]
        return omits(m.Reveal)(statement)

    run = with_faulty(byzantine(tamper=withholds_openly), 7, 3, rounds=20)
    assert "4 openings where 5 are needed" in run.until_halted(3600.0)
    assert (run.decided, len(run.void)) == ({}, MAX_VOID_STREAK)


def test_a_run_that_halted_on_void_rounds_continues_after_a_restart() -> None:
    broken = Script(abstains=range(MAX_VOID_STREAK))
    run = Scenario(HONEST, HONEST, broken, broken, rounds=3).begin()
    run.until_halted(3600.0)
    assert len(run.void) == MAX_VOID_STREAK
    run.restart(*run.names)
    assert len(run.finish().decided) == 3


def test_more_than_f_convictions_halt_the_run_and_name_the_members() -> None:
    run = with_faulty(ATTACKS["equivocates"], 7, 3, rounds=5)
    run.until_halted()
    assert set(run.accusations.named) == set(run.byzantine)
    for reason in run.halted.values():
        assert "peer-4, peer-5, peer-6 of 7 members in round 0" in reason
        assert "f = 2" in reason


# --- Recovery -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("m_min", "version"), [(1, LATEST_VERSION), (3, 1)])
def test_the_run_recovers_after_most_honest_peers_miss_two_rounds(
    m_min: int, version: int, without_savings
) -> None:
    """Only version 1 times out on members that the round needs; see ``test_long_rounds``."""
    slow = Script(slow_rounds={2: 4.0, 3: 4.0})
    run = Scenario(slow, slow, HONEST, byzantine(), rounds=8, m_min=m_min, version=version)
    run.begin().finish()
    short = {number for number, authors in run.decided.items() if len(authors) == 2}
    assert (set(run.void) if m_min == 3 else short) == {2, 3}
    # Unless a round was void, one of them is inactive for a while, and so is not awaited.
    assert min(len(run.decided[number]) for number in range(4, 8)) >= (4 if run.void else 3)
    assert run.decided[7] == run.names
    assert run.state.current.expected == run.names


def test_a_peer_that_starts_late_copies_the_signed_state_and_then_contributes() -> None:
    run = Scenario(*[HONEST] * 4, rounds=14).begin(but=(C,))
    run.until(lambda: 3 in run.decided).start(C)
    assert run.finish().of(C, io.CatchUp)
    assert C in run.decided[13]
    assert run.models[C].root == run.roots.roots[13]


def test_an_inactive_members_payload_is_awaited_if_the_round_needs_it() -> None:
    """Three of four updates are needed, and the returning member replaces one that crashes."""
    slow = Script(payload_delay=0.6 * TIMING.attest_floor)
    run = Scenario(HONEST, HONEST, slow, HONEST, rounds=12).begin(but=(C,))
    assert C not in run.until(lambda: 3 in run.decided).state.current.expected
    run.start(C)
    run.cluster.crash(D)
    run.until(lambda: run.finished >= {A, B, C}).check()
    assert sum(C in authors for authors in run.decided.values()) >= 6
    assert len(run.void) <= 1, run.void
