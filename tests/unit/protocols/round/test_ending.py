"""How a run ends under each run file version: counted rounds, abstentions and early stop."""

import pytest
from msgspec.structs import replace

from checks import raises
from round_scenario import HONEST, TIMING, Scenario, Script
from round_world import World
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import Height
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger import progress
from torchbft.protocols.round.ledger.application import RoundApplication, is_proposal_complete
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.membership.votes import vote_counts
from torchbft.protocols.round.ledger.state import RoundPhase, decode_genesis, decode_state
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.machine import MAX_VOID_STREAK

A, B, C, D = NAMES = World().names
STOPPED = "stopped early by vote"


STOPS = Script(seconds=0.0, stops_in=3)
"""Votes as a training loop does: when it gets the model of round 2. It keeps training."""


def abstaining(*numbers: int) -> Script:
    return Script(abstains=numbers)


def endings(run: Scenario) -> set[io.Finished]:
    return {effect for name in run.names for effect in run.of(name, io.Finished)}


def outcomes_of(event: ev.RoundDecided | ev.RoundVoid) -> dict[str, ContributionOutcome]:
    return {one.peer: one.outcome for one in event.outcomes}


# --- encoding -------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [1, 2, LATEST_VERSION])
def test_genesis_and_state_decode_to_their_own_version(version: int) -> None:
    world = World(version=version).start()
    world.play_round(0)
    world.block(world.stop(A))
    assert decode_genesis(encode(world.genesis)) == world.genesis
    assert decode_state(encode(world.state)) == world.state
    assert decode_state(encode(world.state)).genesis.version == version


def test_a_state_whose_parts_are_of_different_versions_is_rejected() -> None:
    one, two = World(version=1), World()
    for mixed in (replace(one.state, genesis=two.genesis), replace(two.state, genesis=one.genesis)):
        with pytest.raises(DecodeError):
            decode_state(encode(mixed))
    with raises(MisuseError, "genesis-mismatch"):
        RoundApplication(one.genesis).init_chain(encode(two.genesis))


def test_saved_states_and_snapshots_keep_the_count_and_the_stop_votes() -> None:
    run = Scenario(STOPS, HONEST, HONEST, HONEST, rounds=8).begin()
    source = run.until(lambda: run.round_of(A) == 6).application(A)
    resumed, joined = (RoundApplication(source.state.genesis) for _ in range(2))
    resumed.resume(source.saved())
    snapshot = source.list_snapshots()[-1]
    assert joined.offer_snapshot(snapshot, source.info().last_app_hash)
    assert joined.apply_snapshot_chunk(0, source.load_snapshot_chunk(Height(snapshot.height), 0))
    assert resumed.state == joined.state == source.state
    assert (progress.rounds_used(joined.state), progress.stop_voters(joined.state)) == (6, (A,))


@pytest.mark.parametrize("version", [1, 2, LATEST_VERSION])
def test_only_version_1_rejects_abstentions_and_stop_votes(version: int) -> None:
    world = World(version=version).start()
    for tx in (world.abstain(A, 0), world.stop(A)):
        assert (tx_error(tx, world.state) is None) == (version > 1)


# --- void rounds ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("version", "counted"), [(1, [0, 3]), (LATEST_VERSION, [0, 3, 4, 5])])
def test_void_rounds_use_up_the_run_only_in_version_1(version: int, counted: list[int]) -> None:
    run = Scenario(*[abstaining(1, 2)] * 4, version=version).begin().finish()
    assert (sorted(run.decided), sorted(run.void)) == (counted, [1, 2])
    assert endings(run) == {io.Finished(4)}


@pytest.mark.parametrize("voided", [0, 1])
def test_a_round_voided_by_vote_is_made_up_for(voided: int) -> None:
    world = World(rounds=2).start()
    for number in range(voided + 1):
        world.play_round(number)
    world.block(*(world.void(name, voided) for name in NAMES[:3]))
    assert progress.rounds_used(world.state) == voided
    for _ in range(2 - voided):
        assert world.state.phase == RoundPhase.COMMIT
        world.play_round(world.state.current.number)
    world.block(world.rooted(A, world.state.current.number))
    assert world.state.phase == RoundPhase.FINISHED
    assert len(world.events_of(ev.RootSigned)) == 2


@pytest.mark.parametrize(("version", "void"), [(1, 2), (LATEST_VERSION, MAX_VOID_STREAK)])
def test_a_run_in_which_no_round_counted_halts(version: int, void: int) -> None:
    run = Scenario(*[abstaining(*range(9))] * 4, rounds=2, version=version).begin()
    assert "void" in run.until_halted()
    assert len(run.void) == void
    assert not run.finished


def test_a_member_too_slow_to_sign_in_the_void_rounds_halts_with_the_others() -> None:
    run = Scenario(Script(seconds=100.0), *[abstaining(*range(9))] * 3).begin()
    assert "void" in run.until_halted(60.0)


# --- abstention -----------------------------------------------------------------------------------


def test_an_abstaining_member_is_not_awaited_accused_or_marked_inactive() -> None:
    run = Scenario(HONEST, HONEST, HONEST, abstaining(1, 2, 3), rounds=5).begin().finish()
    assert {run.outcome(r, D).outcome for r in (1, 2, 3)} == {ContributionOutcome.ABSTAINED}
    assert run.decided[4] == NAMES
    assert not run.accusations.suspected
    assert not any(member.inactive_count for member in run.state.members)
    assert not any(isinstance(s, m.WindowTimeout) for name in NAMES for s in run.signed_by(name))


def test_in_version_1_an_abstaining_member_is_absent() -> None:
    run = Scenario(HONEST, HONEST, HONEST, abstaining(1), version=1).begin().finish()
    assert run.outcome(1, D).outcome == ContributionOutcome.ABSENT
    assert run.decided[2] == NAMES


def test_version_1_voids_a_round_in_which_the_live_majority_abstains() -> None:
    run = Scenario(HONEST, abstaining(1), abstaining(1), HONEST, version=1).begin(but=(D,))
    assert list(run.until(lambda: 2 in run.decided, 10 * TIMING.first_round).void) == [1]


def test_too_many_abstentions_void_the_round_at_once_and_blame_nobody() -> None:
    world = World().start()
    assert not world.block(world.abstain(A, 0)).events
    assert not is_proposal_complete(world.state, [])
    assert is_proposal_complete(world.state, [world.abstain(B, 0)])
    void, opened = world.block(world.abstain(B, 0)).events
    assert outcomes_of(void) == {A: ContributionOutcome.ABSTAINED, B: ContributionOutcome.ABSTAINED}
    assert opened == ev.RoundOpened(1)


def test_rounds_that_abstentions_void_do_not_lengthen_the_next_timeout() -> None:
    def wait_for_silent_member(*void: int) -> float:
        number, others = 1 + len(void), [abstaining(*void)] * 3
        run = Scenario(Script(slow_rounds={number: 1e3}), *others).begin()
        opened = run.until(lambda: number - 1 in {*run.decided, *run.void}).now
        return run.until(lambda: number in run.decided).now - opened

    assert wait_for_silent_member(1, 2, 3) < 1.5 * wait_for_silent_member()


def test_f_abstentions_do_not_close_the_window_on_anyone_else() -> None:
    world = World(7, m_min=1).start()
    txs = [world.abstain(name, 0) for name in world.names[:2]]
    assert not world.block(*txs, *(world.commit(name, 0) for name in world.names[2:6])).events


@pytest.mark.parametrize("in_time", [True, False])
def test_a_commitment_overrides_an_abstention_only_while_the_window_is_open(in_time: bool) -> None:
    world = World().start()
    world.block(world.abstain(D, 0), *[world.commit(D, 0)] * in_time)
    world.block(*(world.commit(name, 0) for name in NAMES[:3]))
    world.block(world.commit(D, 0), *(world.open(name, 0) for name in NAMES))
    world.block(*(world.attest(name, 0) for name in NAMES))
    [fixed] = world.events_of(ev.RoundDecided)
    assert outcomes_of(fixed)[D] == (
        ContributionOutcome.ACCEPTED if in_time else ContributionOutcome.ABSTAINED
    )
    assert len(fixed.accepted) == 3 + in_time


def test_a_leader_cannot_turn_an_abstention_into_an_absence() -> None:
    world = World(7).start()
    honest, abstainer = world.names[:5], world.names[5]
    votes = [world.closing(name, 0, "commit", (*honest, abstainer)) for name in honest]
    assert not world.block(*(world.commit(name, 0) for name in honest), *votes).events
    assert world.block(world.abstain(abstainer, 0)).events == (ev.CommitmentsClosed(0, honest),)


def test_a_member_that_abstained_does_not_train_that_round_again_after_a_restart() -> None:
    run = Scenario(*[Script(seconds=0.4)] * 3, abstaining(0)).begin()
    run.until(lambda: any(isinstance(s, m.Abstention) for s in run.signed_by(D))).restart(D)
    assert [effect.round for effect in run.finish().of(D, io.StartTraining)] == [0, 1, 2, 3]


# --- early stop -----------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("last", [STOPS, HONEST], ids=["all-vote", "three-vote"])
def test_votes_after_a_round_end_the_run_with_that_rounds_model(last: Script, seed: int) -> None:
    run = Scenario(STOPS, STOPS, STOPS, last, rounds=40, seed=seed).begin().finish()
    assert endings(run) == {io.Finished(3, STOPPED)}
    assert {model.number for model in run.models.values()} == {2}
    assert not run.void
    assert not run.accusations.suspected


@pytest.mark.parametrize(("version", "voters"), [(2, 1), (2, 2), (1, 4)])
def test_too_few_votes_and_votes_in_version_1_do_not_stop_a_run(version: int, voters: int) -> None:
    run = Scenario(*[STOPS] * voters, *[HONEST] * (4 - voters), rounds=6, version=version)
    assert endings(run.begin().finish().check_no_honest_update_lost()) == {io.Finished(6)}


def test_a_member_that_starts_after_the_stop_gets_the_final_model() -> None:
    run = Scenario(STOPS, STOPS, STOPS, HONEST, rounds=40).begin(but=(D,))
    run.until(lambda: len(run.finished) == 3).start(D)
    assert run.finish().of(D, io.Finished) == [io.Finished(3, STOPPED)]
    assert run.models[D].number == 2


def test_a_vote_that_was_never_sent_is_cast_again_after_a_restart_many_rounds_later() -> None:
    run = Scenario(STOPS, STOPS, HONEST, HONEST, rounds=40).begin()
    run.until(lambda: any(effect.round == 3 for effect in run.of(C, io.StartTraining)))
    run.crash_after_signing_stop_vote(C)
    assert progress.stop_voters(run.until(lambda: 8 in run.decided).state) == (A, B)
    run.start(C)
    assert {ending.reason for ending in endings(run.finish())} == {STOPPED}


def test_a_stop_before_any_round_counted_halts() -> None:
    run = Scenario(*[Script(stops_in=0)] * 4).begin()
    assert "no round counted" in run.until_halted()


@pytest.mark.parametrize("blocks", [0, 1, 2])
def test_a_stop_drops_the_open_round_in_any_phase(blocks: int) -> None:
    world = World().start()
    world.play_round(0)
    world.block(world.rooted(A, 0))
    for make in (world.commit, world.open)[:blocks]:
        world.block(*(make(name, 1) for name in NAMES))
    events = world.block(*(world.stop(name) for name in NAMES[:3])).events
    assert events == (ev.RunStopped(1, NAMES[:3]), ev.RunFinished())


@pytest.mark.parametrize("signed", [True, False])
def test_a_stopped_run_waits_until_its_last_root_is_signed_or_voided(signed: bool) -> None:
    world = World().start()
    world.play_round(0)
    world.play_round(1)
    world.block(*(world.stop(name) for name in NAMES))
    assert world.state.phase == RoundPhase.ROOT
    world.block(*([world.rooted(A, 1)] if signed else [world.void(name, 1) for name in NAMES]))
    assert world.state.phase == RoundPhase.FINISHED
    assert progress.rounds_used(world.state) == world.state.signed.round + 1 == 1 + signed
    assert [event.round for event in world.events_of(ev.RoundVoid)] == ([] if signed else [1])


def test_votes_outlive_an_epoch_but_not_their_authors_membership() -> None:
    world = World(5).start()
    world.block(world.stop(A), world.stop("peer-4"))
    world.pass_change(Remove("peer-4"))
    world.play_round(0)
    world.start_epoch()
    world.play_round(1)
    assert tx_error(world.stop(A), world.state) is not None
    assert not world.block(world.stop(B)).events
    assert [(c.votes, c.needed, c.missing) for c in vote_counts(world.state)] == [(2, 3, (C, D))]
    assert isinstance(world.block(world.stop(C)).events[0], ev.RunStopped)


def test_contributors_vote_to_stop_whether_or_not_they_validate() -> None:
    members = World(5).genesis.members
    roles = (*(replace(one, validator=False) for one in members[:4]), members[4])
    roles = (*roles[:4], replace(roles[4], contributor=False))
    world = World(5, members=roles, m_min=3).start()
    assert tx_error(world.stop("peer-4"), world.state) is not None
    world.block(*(world.stop(name) for name in NAMES[:3]))
    assert progress.is_stopped(world.state)


def test_votes_after_the_last_round_are_no_early_stop() -> None:
    world = World(rounds=1).start()
    world.play_round(0)
    world.block(*(world.stop(name) for name in NAMES), world.rooted(A, 0))
    assert world.state.phase == RoundPhase.FINISHED
    assert not progress.is_stopped(world.state)


def test_a_withdrawn_vote_stays_out_after_a_restart_and_can_be_cast_again():
    run = Scenario(*[HONEST] * 4, rounds=60).begin()
    run.until(lambda: 1 in run.decided)
    run.request_stop(A)
    run.request_stop(B)
    run.until(lambda: progress.stop_voters(run.state) == (A, B))
    run.cluster.feed(B, io.StopRequested(is_withdrawn=True))
    run.until(lambda: progress.stop_voters(run.state) == (A,))
    run.restart(B)
    run.request_stop(C)
    assert progress.stop_voters(run.until(lambda: 12 in run.decided).state) == (A, C)
    run.request_stop(B)
    assert {ending.reason for ending in endings(run.finish())} == {STOPPED}


@pytest.mark.parametrize("changes", [2, 3, 4])
def test_the_last_wish_survives_a_restart_while_the_ledger_stalls(changes):
    run = Scenario(*[HONEST] * 4, rounds=8).begin()
    run.until(lambda: 1 in run.decided)
    run.cluster.crash(C)
    run.cluster.crash(D)
    for change in range(changes):
        run.cluster.feed(B, io.StopRequested(is_withdrawn=change % 2 == 1))
        run.cluster.run(1.0)
    run.restart(B)
    run.start(C, D)
    run.until(lambda: 6 in run.decided)
    assert progress.stop_voters(run.state) == ((B,) if changes == 3 else ())


def test_a_leader_cannot_bring_a_withdrawn_vote_back():
    world = World().start()
    held_back = world.stop(A, 0)
    world.play_round(0)
    world.block(world.stop(A, 1))
    world.block(world.sign(m.StopWithdrawal(*world.head(A, 1))))
    world.block(held_back)
    for number in (1, 2, 3):
        assert not progress.stop_voters(world.state)
        world.play_round(number)


def test_older_versions_have_no_withdrawal():
    world = World(version=4).start()
    world.block(world.stop(A))
    assert tx_error(world.sign(m.StopWithdrawal(*world.head(A, 0))), world.state)
