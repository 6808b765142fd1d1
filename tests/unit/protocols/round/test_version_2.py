"""Version 2 of the round protocol: counted rounds, abstentions and early stop."""

import pytest
from msgspec.structs import replace

from round_swarm import TIMING, Peer, Swarm
from round_world import World
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.ids import Height
from torchbft.primitives.wire import encode
from torchbft.protocols.round import events as ev
from torchbft.protocols.round import interface as io
from torchbft.protocols.round import progress
from torchbft.protocols.round.application import RoundApplication, is_proposal_complete
from torchbft.protocols.round.changes import Remove
from torchbft.protocols.round.machine import MAX_VOID_STREAK
from torchbft.protocols.round.membership import vote_counts
from torchbft.protocols.round.state import RoundPhase, decode_genesis, decode_state
from torchbft.protocols.round.validation import tx_error

A, B, C, D = NAMES = World().names
STOPPED = "stopped early by vote"


def abstaining(*numbers: int) -> type[Peer]:
    class Abstaining(Peer):
        def train(self, effect: io.StartTraining) -> None:
            if effect.round in numbers:
                self.after(self.train_seconds, lambda: self.tell(io.Abstained(effect.round, "NaN")))
            else:
                super().train(effect)

    return Abstaining


class StopsAfterRound2(Peer):
    """Votes like a training loop does: when it gets round 2's model, and then it trains on."""

    train_seconds = 0.0

    def train(self, effect: io.StartTraining) -> None:
        if effect.round == 3:
            self.after(0.0, lambda: self.tell(io.StopRequested()))
        super().train(effect)


def swarm_of(*kinds: type[Peer], rounds: int = 4, version: int = 2, seed: int = 0) -> Swarm:
    return Swarm(
        len(kinds), rounds=rounds, seed=seed, liars=dict(enumerate(kinds)), version=version
    )


def outcomes_of(event: ev.RoundDecided | ev.RoundVoid) -> dict[str, ContributionOutcome]:
    return {one.peer: one.outcome for one in event.outcomes}


# --- encoding -------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [1, 2])
def test_genesis_and_state_decode_to_their_own_version(version: int) -> None:
    world = World(version=version).start()
    world.play_round(0)
    world.block(world.stop(A))
    assert decode_genesis(encode(world.genesis)) == world.genesis
    assert decode_state(encode(world.state)) == world.state
    assert decode_state(encode(world.state)).genesis.version == version


def test_a_state_whose_parts_are_of_different_versions_is_rejected() -> None:
    one, two = World(version=1), World(version=2)
    for mixed in (replace(one.state, genesis=two.genesis), replace(two.state, genesis=one.genesis)):
        with pytest.raises(DecodeError):
            decode_state(encode(mixed))
    with pytest.raises(MisuseError):
        RoundApplication(one.genesis).init_chain(encode(two.genesis))


def test_saved_states_and_snapshots_keep_the_count_and_the_stop_votes() -> None:
    swarm = swarm_of(StopsAfterRound2, Peer, Peer, Peer, rounds=8).start()
    source = swarm.run(lambda: 5 in swarm.fixed).reference
    resumed, joined = RoundApplication(swarm.world.genesis), RoundApplication(swarm.world.genesis)
    resumed.resume(source.saved())
    snapshot = source.list_snapshots()[-1]
    assert joined.offer_snapshot(snapshot, source.info().last_app_hash)
    assert joined.apply_snapshot_chunk(0, source.load_snapshot_chunk(Height(snapshot.height), 0))
    assert resumed.state == joined.state == source.state
    assert (progress.rounds_used(joined.state), progress.stop_voters(joined.state)) == (6, (A,))


@pytest.mark.parametrize("version", [1, 2])
def test_only_version_2_admits_abstentions_and_stop_votes(version: int) -> None:
    world = World(version=version).start()
    for tx in (world.abstain(A, 0), world.stop(A)):
        assert (tx_error(tx, world.state) is None) == (version == 2)


# --- void rounds ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("version", "counted"), [(1, [0, 3]), (2, [0, 3, 4, 5])])
def test_void_rounds_use_up_the_run_only_in_version_1(version: int, counted: list[int]) -> None:
    swarm = swarm_of(*[abstaining(1, 2)] * 4, version=version).start().play().check()
    assert (sorted(swarm.fixed), sorted(swarm.void)) == (counted, [1, 2])
    assert {peer.finished for peer in swarm.peers} == {io.Finished(4)}


@pytest.mark.parametrize("voided", [0, 1])
def test_a_round_voided_by_vote_is_made_up_for(voided: int) -> None:
    world = World(rounds=2, version=2).start()
    for number in range(voided + 1):
        world.play_round(number)
    world.block(*(world.void(name, voided) for name in NAMES[:3]))
    assert progress.rounds_used(world.state) == voided
    for _ in range(2 - voided):
        assert world.state.phase == RoundPhase.COMMIT
        world.play_round(world.state.current.number)
    world.block(world.rooted(A, world.state.current.number))
    assert world.state.phase == RoundPhase.FINISHED
    assert len(world.told(ev.RootSigned)) == 2


@pytest.mark.parametrize(("version", "void"), [(1, 2), (2, MAX_VOID_STREAK)])
def test_a_run_in_which_no_round_counted_halts(version: int, void: int) -> None:
    swarm = swarm_of(*[abstaining(*range(9))] * 4, rounds=2, version=version).start()
    swarm.run(lambda: all(peer.halted for peer in swarm.peers))
    assert len(swarm.void) == void
    assert not any(peer.finished for peer in swarm.peers)
    assert "void" in swarm.peers[0].halted


def test_a_member_too_slow_to_speak_in_the_void_rounds_halts_with_the_others() -> None:
    class Slow(Peer):
        train_seconds = 100.0

    swarm = swarm_of(Slow, *[abstaining(*range(9))] * 3).start()
    swarm.run(lambda: all(peer.halted for peer in swarm.peers), limit=60.0)


# --- abstention -----------------------------------------------------------------------------------


def test_an_abstaining_member_is_neither_awaited_nor_accused_nor_parked() -> None:
    swarm = swarm_of(Peer, Peer, Peer, abstaining(1, 2, 3), rounds=5).start().play().check()
    assert [swarm.outcomes[r][D].outcome for r in (1, 2, 3)] == [ContributionOutcome.ABSTAINED] * 3
    assert swarm.fixed[4] == NAMES
    assert not swarm.accused(named=False)
    assert not any(member.inactive_count for member in swarm.reference.state.members)
    assert not any(kind.startswith("close") for peer in swarm.peers for _, kind in peer.said)


def test_in_version_1_an_abstaining_member_only_does_not_commit() -> None:
    swarm = swarm_of(Peer, Peer, Peer, abstaining(1), version=1).start().play().check()
    assert swarm.outcomes[1][D].outcome == ContributionOutcome.ABSENT
    assert swarm.fixed[2] == NAMES


def test_version_1_voids_a_round_in_which_the_live_majority_abstains() -> None:
    swarm = swarm_of(Peer, abstaining(1), abstaining(1), Peer, version=1).start(but=(3,))
    swarm.run(lambda: 2 in swarm.fixed, limit=10 * TIMING.first_round)
    assert list(swarm.void) == [1]


def test_too_many_abstentions_void_the_round_at_once_and_blame_nobody() -> None:
    world = World(version=2).start()
    assert not world.block(world.abstain(A, 0)).events
    assert not is_proposal_complete(world.state, [])
    assert is_proposal_complete(world.state, [world.abstain(B, 0)])
    void, opened = world.block(world.abstain(B, 0)).events
    assert outcomes_of(void) == {A: ContributionOutcome.ABSTAINED, B: ContributionOutcome.ABSTAINED}
    assert opened == ev.RoundOpened(1)


def test_f_abstentions_do_not_close_the_window_on_anyone_else() -> None:
    world = World(7, version=2, m_min=1).start()
    txs = [world.abstain(name, 0) for name in world.names[:2]]
    assert not world.block(*txs, *(world.commit(name, 0) for name in world.names[2:6])).events


@pytest.mark.parametrize("in_time", [True, False])
def test_a_commitment_overrides_an_abstention_only_while_the_window_is_open(in_time: bool) -> None:
    world = World(version=2).start()
    world.block(world.abstain(D, 0), *[world.commit(D, 0)] * in_time)
    world.block(*(world.commit(name, 0) for name in NAMES[:3]))
    world.block(world.commit(D, 0), *(world.open(name, 0) for name in NAMES))
    world.block(*(world.attest(name, 0) for name in NAMES))
    [fixed] = world.told(ev.RoundDecided)
    assert outcomes_of(fixed)[D] == (
        ContributionOutcome.ACCEPTED if in_time else ContributionOutcome.ABSTAINED
    )
    assert len(fixed.accepted) == 3 + in_time


def test_a_leader_cannot_turn_an_abstention_into_an_absence() -> None:
    world = World(7, version=2).start()
    honest, abstainer = world.names[:5], world.names[5]
    closings = [world.closing(name, 0, "commit", (*honest, abstainer)) for name in honest]
    assert not world.block(*(world.commit(name, 0) for name in honest), *closings).events
    assert world.block(world.abstain(abstainer, 0)).events == (ev.CommitmentsClosed(0, honest),)


def test_a_member_that_abstained_does_not_train_that_round_again_after_a_restart() -> None:
    class Slow(Peer):
        train_seconds = 0.4

    swarm = swarm_of(Slow, Slow, Slow, abstaining(0)).start()
    peer = swarm.run(lambda: (0, "abstain") in swarm.peers[3].said).peers[3]
    peer.crash()
    peer.start()
    swarm.play().check()
    assert [e.round for e in peer.effects if isinstance(e, io.StartTraining)] == [0, 1, 2, 3]


# --- early stop -----------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("last", [StopsAfterRound2, Peer])
def test_votes_after_a_round_end_the_run_with_that_rounds_model(last: type, seed: int) -> None:
    swarm = swarm_of(*[StopsAfterRound2] * 3, last, rounds=40, seed=seed).start().play().check()
    assert {(peer.finished, peer.disk.at) for peer in swarm.peers} == {(io.Finished(3, STOPPED), 2)}
    assert not swarm.void
    assert not swarm.accused(named=False)


@pytest.mark.parametrize(("version", "voters"), [(2, 1), (2, 2), (1, 4)])
def test_too_few_votes_and_votes_in_version_1_do_not_stop_a_run(version: int, voters: int) -> None:
    kinds = [StopsAfterRound2] * voters + [Peer] * (4 - voters)
    swarm = swarm_of(*kinds, rounds=6, version=version).start().play().check().honest_never_lost()
    assert {peer.finished for peer in swarm.peers} == {io.Finished(6)}


def test_a_member_that_starts_after_the_stop_gets_the_final_model() -> None:
    swarm = swarm_of(*[StopsAfterRound2] * 3, Peer, rounds=40).start(but=(3,))
    swarm.run(lambda: all(peer.finished for peer in swarm.peers[:3])).peers[3].start()
    swarm.play().check()
    assert (swarm.peers[3].finished, swarm.peers[3].disk.at) == (io.Finished(3, STOPPED), 2)


def test_a_vote_that_never_left_its_node_is_cast_again_many_rounds_after_a_restart() -> None:
    class Unheard(StopsAfterRound2):
        def submit(self, tx: bytes) -> None:
            if self.life == 1 and (3, "stop") in self.said:
                self.crash()
            else:
                super().submit(tx)

    swarm = swarm_of(StopsAfterRound2, StopsAfterRound2, Unheard, Peer, rounds=40).start()
    swarm.run(lambda: 8 in swarm.fixed)
    assert progress.stop_voters(swarm.reference.state) == (A, B)
    swarm.peers[2].start()
    swarm.play().check()
    assert {peer.finished.reason for peer in swarm.peers} == {STOPPED}


def test_a_stop_before_any_round_counted_halts() -> None:
    swarm = swarm_of(*[Peer] * 4).start()
    for peer in swarm.peers:
        swarm.at(0.02, lambda peer=peer: peer.tell(io.StopRequested()))
    swarm.run(lambda: all(peer.halted for peer in swarm.peers))
    assert "no round counted" in swarm.peers[0].halted


@pytest.mark.parametrize("blocks", [0, 1, 2])
def test_a_stop_drops_the_open_round_in_any_phase(blocks: int) -> None:
    world = World(version=2).start()
    world.play_round(0)
    world.block(world.rooted(A, 0))
    for make in (world.commit, world.open)[:blocks]:
        world.block(*(make(name, 1) for name in NAMES))
    events = world.block(*(world.stop(name) for name in NAMES[:3])).events
    assert events == (ev.RunStopped(1, NAMES[:3]), ev.RunFinished())


@pytest.mark.parametrize("signed", [True, False])
def test_a_stopped_run_waits_until_its_last_root_is_signed_or_voided(signed: bool) -> None:
    world = World(version=2).start()
    world.play_round(0)
    world.play_round(1)
    world.block(*(world.stop(name) for name in NAMES))
    assert world.state.phase == RoundPhase.ROOT
    world.block(*([world.rooted(A, 1)] if signed else [world.void(name, 1) for name in NAMES]))
    assert world.state.phase == RoundPhase.FINISHED
    assert progress.rounds_used(world.state) == world.state.signed.round + 1 == 1 + signed
    assert [event.round for event in world.told(ev.RoundVoid)] == ([] if signed else [1])


def test_votes_outlive_an_epoch_but_not_their_authors_membership() -> None:
    world = World(5, version=2).start()
    world.block(world.stop(A), world.stop("peer-4"))
    world.pass_change(Remove("peer-4"))
    world.play_round(0)
    world.get_ready()
    world.play_round(1)
    assert tx_error(world.stop(A), world.state) is not None
    assert not world.block(world.stop(B)).events
    assert [(c.votes, c.needed, c.missing) for c in vote_counts(world.state)] == [(2, 3, (C, D))]
    assert isinstance(world.block(world.stop(C)).events[0], ev.RunStopped)


def test_contributors_vote_to_stop_whether_or_not_they_validate() -> None:
    members = World(5).genesis.members
    roles = (*(replace(one, validator=False) for one in members[:4]), members[4])
    roles = (*roles[:4], replace(roles[4], contributor=False))
    world = World(5, version=2, members=roles, m_min=3).start()
    assert tx_error(world.stop("peer-4"), world.state) is not None
    world.block(*(world.stop(name) for name in NAMES[:3]))
    assert progress.is_stopped(world.state)


def test_votes_after_the_last_round_are_no_early_stop() -> None:
    world = World(rounds=1, version=2).start()
    world.play_round(0)
    world.block(*(world.stop(name) for name in NAMES), world.rooted(A, 0))
    assert world.state.phase == RoundPhase.FINISHED
    assert not progress.is_stopped(world.state)
