"""Membership changes on the ledger: votes, epochs, validation, convictions and old keys."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import Height
from torchbft.primitives.keys import verify
from torchbft.primitives.runspec import VOTED_DOMAIN, VOTING_DOMAIN, voted_body, voting_body
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.application import (
    RoundApplication,
    SavedApplication,
    is_proposal_complete,
)
from torchbft.protocols.round.ledger.changes import Remove, describe_change
from torchbft.protocols.round.ledger.kinds import INVALID_EVIDENCE, MAX_CHANGES
from torchbft.protocols.round.ledger.membership.bounds import bounds, feasible_bounds
from torchbft.protocols.round.ledger.membership.keys import spent_keys, validator_updates
from torchbft.protocols.round.ledger.membership.votes import is_in_force, vote_counts
from torchbft.protocols.round.ledger.messages import parse
from torchbft.protocols.round.ledger.state import (
    RoundMember,
    RoundPhase,
    decode_state,
    ledger_summary,
    next_round_members,
)
from torchbft.protocols.round.ledger.transition import CODE_NO_EFFECT, apply_block
from torchbft.protocols.round.ledger.validation import tx_error


def vote_error(world: World, change: object, author: str = "peer-0") -> str | None:
    return tx_error(world.vote(author, change), world.state)


def names(world: World) -> list[str]:
    return [member.name for member in world.state.current.members]


def rejections(world: World, *changes: object) -> list[str]:
    """Pass these changes in round 0, and return why its end rejects some."""
    world.pass_change(*changes)
    assert len(world.state.passed) == len(changes)
    world.play_round(0)
    (changed,) = world.events_of(ev.MembershipChanged)
    return [reason for _, reason in changed.refused]


def convicted(world: World, *members: str) -> World:
    """Make these members commit twice in the current round."""
    number = world.state.current.number
    world.block(*(world.commit(name, number, tag) for name in members for tag in (b"", b"other")))
    return world


# --- Votes ----------------------------------------------------------------------------------------


def test_a_change_passes_with_a_quorum_and_not_before() -> None:
    world = World(4).start()
    change = Remove("peer-3")
    world.block(*(world.vote(name, change) for name in world.names[:2]))
    assert world.state.passed == ()
    world.block(world.vote("peer-2", change))
    assert world.state.passed == (change,)
    assert [(e.round, e.change) for e in world.events_of(ev.ChangePassed)] == [(0, change)]
    assert vote_error(world, change, "peer-3") == "the change has already passed"


def test_two_members_cannot_share_a_ledger_id() -> None:
    world = World(4).start()
    admitted = world.admit("peer-8", ledger_id="5" * 40, ledger_port=9)
    world.pass_change(admitted)
    assert vote_error(world, world.admit("peer-9", ledger_id="5" * 40)) == (
        "the ledger_id belongs to another member"
    )
    assert vote_error(world, world.admit("peer-9", ledger_id="6" * 40)) is None
    assert vote_error(world, world.admit("peer-9")) is None, "the embedded ledger needs none"
    world.play_round(0)
    member = world.state.member("peer-8")
    assert member is not None
    assert (member.ledger_id, member.ledger_port) == ("5" * 40, 9)


def test_votes_are_counted_by_power() -> None:
    members = World(4).genesis.members
    heavy = replace(members[0], power=5)
    world = World(4, members=(heavy, *members[1:])).start()
    assert world.state.current.voting.quorum == 6
    change = Remove("peer-3")
    world.block(*(world.vote(name, change) for name in world.names[1:]))
    assert world.state.passed == (), "three of four members, but 3 of 8 power"
    world.block(world.vote("peer-0", change))
    assert world.state.passed == (change,)


def test_votes_count_only_in_their_own_round() -> None:
    world = World(4).start()
    change = Remove("peer-3")
    world.block(*(world.vote(name, change) for name in world.names[:2]))
    world.play_round(0)
    late = world.block(world.vote("peer-2", change, 0))
    assert [r.code for r in late.results] == [CODE_NO_EFFECT]
    assert world.state.passed == ()
    world.block(*(world.vote(name, change) for name in world.names[:3]))
    assert world.state.passed == (change,)


def test_vote_counts_name_the_missing_voters() -> None:
    world = World(5).start()
    change = Remove("peer-4")
    assert vote_counts(world.state) == ()

    def tallies() -> list[tuple]:
        return [(count.votes, count.needed, count.missing) for count in vote_counts(world.state)]

    world.block(*(world.vote(name, change) for name in world.names[:3]))
    few = (3, 4, ("peer-3", "peer-4"))
    assert tallies() == [few]
    world.play_round(0)
    assert tallies() == [few], "nobody has voted in the new round yet"
    world.block(world.vote("peer-3", change))
    assert tallies() == [few], "votes of two rounds do not add up"
    world.play_round(1)
    assert tallies() == [(1, 4, ("peer-0", "peer-1", "peer-2", "peer-4"))]
    assert "remove peer-4" in str(vote_counts(world.state)[0])
    world.pass_change(change)
    assert tallies() == [(5, 4, ())]
    world.play_round(2)
    assert tallies() == [], "the change is in force"


def test_only_validators_of_the_round_vote() -> None:
    world = World(4)
    world.start().pass_change(world.admit("peer-8", validator=False))
    world.play_round(0)
    assert vote_error(world, Remove("peer-0"), "peer-8") == "peer-8 is not a validator"
    assert (
        vote_error(convicted(world, "peer-1"), Remove("peer-0"), "peer-1") == "peer-1 is convicted"
    )


def test_a_validator_votes_for_a_bounded_number_of_changes_in_a_round() -> None:
    world = World(4).start()
    changes = [world.rotate("peer-1", f"/{i}") for i in range(MAX_CHANGES + 1)]
    results = world.block(*(world.vote("peer-0", change) for change in changes)).results
    assert [r.code for r in results] == [0] * MAX_CHANGES + [1]
    assert f"more than {MAX_CHANGES}" in results[-1].log


@pytest.mark.parametrize("host", ["a\x1b[2J", "a\nall is well", "a b", "ä"])
def test_a_host_with_control_or_non_ascii_characters_is_rejected(host: str) -> None:
    world = World(4).start()
    for good in ("lab.example", "192.0.2.1", "fe80::1%eth0", ""):
        assert vote_error(world, world.admit("peer-8", host=good)) is None
    assert "matching regex" in str(vote_error(world, world.admit("peer-8", host=host)))


def test_each_change_has_its_own_slot_and_takes_one_vote() -> None:
    world = World(4).start()
    world.block(world.vote("peer-0", Remove("peer-3")))
    assert vote_error(world, Remove("peer-3")) == "already on the ledger"
    slots = {parse(world.vote("peer-0", c)).slot for c in (Remove("peer-3"), Remove("peer-2"))}
    assert len(slots) == 2
    assert all(slot.startswith("member-") for slot in slots)


# --- When changes take effect ---------------------------------------------------------------------


def test_a_new_contributor_joins_the_next_round_of_the_same_epoch() -> None:
    world = World(4).start()
    world.pass_change(world.admit("peer-8", validator=False))
    assert names(world) == list(world.names)
    applied = world.play_round(0)
    assert (world.state.phase, world.state.epoch) == (RoundPhase.COMMIT, 0)
    assert names(world) == [*world.names, "peer-8"]
    assert any(isinstance(event, ev.RoundOpened) for event in applied.events)
    assert "peer-8" in world.state.current.expected
    assert dict(world.state.current.assignments).keys() >= {"peer-8"}
    world.play_round(1)
    assert [a.author for a in world.state.previous.accepted][-1] == "peer-8"


def test_a_validator_change_ends_the_epoch_and_the_next_opens_when_ready() -> None:
    world = World(4)
    application = RoundApplication(world.genesis)
    heights = iter(range(1, 99))

    def block(*txs: bytes) -> tuple[ValidatorUpdate, ...]:
        result = application.finalize_block(Height(next(heights)), txs)
        application.commit()
        world.state = application.state
        return result.validator_updates

    block(*(world.ready(name) for name in world.names))
    change = world.admit("peer-8")
    updates = block(*(world.vote(name, change) for name in world.names))
    assert updates == (), "it passed, but the epoch is not over"
    block(*(world.commit(name, 0) for name in world.names))
    block(*(world.open(name, 0) for name in world.names))
    updates = block(*(world.attest(name, 0) for name in world.names))
    assert updates == (ValidatorUpdate(change.voting, 1),)
    state = world.state
    assert (state.phase, state.epoch, state.current.number) == (RoundPhase.READY, 1, 1)
    assert application.names[change.voting] == "peer-8"
    # The last round's root is signed by its own validators, which exclude the new member.
    assert tx_error(world.rooted("peer-0", 0), world.state) is None
    assert tx_error(world.commit("peer-0", 1), world.state) is None
    by_newcomer = world.sign(m.VoidVote(*world.head("peer-8", 0), "no"))
    assert tx_error(by_newcomer, world.state) == "peer-8 is not a member in round 0"
    # Nothing happens before a quorum of the new set is ready: 4 of 5.
    assert block(*(world.ready(name) for name in world.names[:3])) == ()
    assert world.state.phase == RoundPhase.READY
    stale = m.Ready(*world.head("peer-3", 1, epoch=0))
    assert tx_error(world.sign(stale), world.state) == "epoch is 0, expected 1"
    assert block(world.ready("peer-8")) == ()
    assert world.state.phase == RoundPhase.COMMIT
    assert world.state.current.voting.n == 5
    block(world.rooted("peer-0", 0), *(world.commit(name, 1) for name in names(world)))
    assert world.state.phase == RoundPhase.REVEAL


def test_a_leader_waits_for_all_validators_of_a_new_epoch() -> None:
    world = World(4).start()
    world.pass_change(world.admit("peer-8"))
    world.play_round(0)
    up = [world.ready(name) for name in names(world)]
    assert not is_proposal_complete(world.state, up[:-1])
    assert is_proposal_complete(world.state, up)


def test_a_change_that_passes_in_a_void_round_is_applied() -> None:
    world = World(4).start()
    world.pass_change(Remove("peer-3"))
    world.block(
        world.commit("peer-0", 0), *(world.closing(n, 0, "commit", ()) for n in world.names)
    )
    assert world.events_of(ev.RoundVoid)
    assert names(world) == list(world.names[:3])
    assert world.state.epoch == 1


def test_a_change_in_the_last_round_is_not_applied() -> None:
    world = World(4, rounds=1).start()
    world.pass_change(Remove("peer-3"))
    world.play_round(0)
    world.block(world.rooted("peer-0", 0))
    assert (world.state.phase, world.state.epoch) == (RoundPhase.FINISHED, 0)


def test_a_vote_during_the_ready_phase_counts_for_its_round() -> None:
    world = World(4).start()
    world.pass_change(world.admit("peer-8"))
    world.play_round(0)
    world.pass_change(Remove("peer-3"))
    assert world.state.passed == (Remove("peer-3"),)
    world.start_epoch()
    world.play_round(1)
    assert names(world) == ["peer-0", "peer-1", "peer-2", "peer-8"]
    assert world.state.epoch == 2


def test_void_votes_during_the_ready_phase_take_effect_once_the_round_opens() -> None:
    world = World(4).start()
    world.pass_change(world.admit("peer-8"))
    world.play_round(0)
    world.block(*(world.void(name, 0) for name in world.names))
    assert world.state.phase == RoundPhase.READY
    world.start_epoch()
    assert [e.round for e in world.events_of(ev.RoundVoid)] == [0, 1]
    assert (world.state.phase, world.state.current.number) == (RoundPhase.COMMIT, 2)
    assert names(world)[-1] == "peer-8", "the change stays"


def test_the_agreed_state_has_the_next_rounds_membership() -> None:
    plain, changed = World(4).start(), World(4).start()
    changed.pass_change(changed.admit("peer-8", validator=False))
    for world in (plain, changed):
        world.play_round(0)
    assert (
        changed.state.previous.agreed.membership_digest
        == ledger_summary(changed.state).membership_digest
    )
    digests = {w.state.previous.agreed.membership_digest for w in (plain, changed)}
    assert len(digests) == 2
    assert decode_state(encode(changed.state)) == changed.state


# --- Validation -----------------------------------------------------------------------------------


def test_unknown_and_duplicate_members_are_rejected() -> None:
    world = World(4).start()
    assert vote_error(world, Remove("nobody")) == "nobody is not a member"
    assert vote_error(world, world.rotate("nobody")) == "nobody is not a member"
    assert vote_error(world, world.admit("peer-1", "/2")) == "peer-1 is already a member"
    key = world.state.member("peer-1").voting
    taken = world.admit("peer-8", voting=key)
    assert vote_error(world, taken) == "the voting key has already been used in this run"
    twin = world.admit("peer-8", identity=world.state.member("peer-1").identity)
    assert vote_error(world, twin) == "the identity key is already in use"
    both = world.admit("peer-8", voting=world.identities["peer-8"].public)
    assert vote_error(world, both) == "the identity key and the voting key must differ"
    idle = world.admit("peer-8", contributor=False, validator=False)
    assert vote_error(world, idle) == "peer-8 would neither contribute nor validate"


def test_a_voting_key_must_be_certified_by_its_members_identity() -> None:
    world = World(4).start()
    foreign = world.certificate("peer-0", world.new_key("peer-8"))
    admit = world.admit("peer-8", certificate=foreign)
    what = "the voting key is not certified by peer-8's identity for this run"
    assert vote_error(world, admit) == what
    rotate = world.rotate("peer-1")
    stolen = replace(rotate, name="peer-2")
    assert vote_error(world, stolen) == what.replace("8", "2")


def test_a_certificate_from_another_run_or_a_run_file_is_rejected() -> None:
    world = World(4).start()
    for change in (world.rotate("peer-1"), world.admit("peer-8")):
        name, identity = change.name, world.identities[change.name]
        other_run = identity.sign(VOTED_DOMAIN, voted_body(b"s" * 32, name, change.voting))
        founder = identity.sign(VOTING_DOMAIN, voting_body(name, change.voting, epoch=0))
        for certificate in (other_run, founder):
            error = vote_error(world, replace(change, certificate=certificate))
            assert error == f"the voting key is not certified by {name}'s identity for this run"
        assert vote_error(world, change) is None


@pytest.mark.parametrize("version", [1, LATEST_VERSION])
def test_of_two_changes_that_exclude_each_other_the_second_is_rejected(version: int) -> None:
    world = World(2, version=version).start()
    assert rejections(world, Remove("peer-0"), Remove("peer-1")) == ["no validator would be left"]
    assert names(world) == ["peer-1"]


@pytest.mark.parametrize(
    ("version", "error"), [(4, "no validator would be left"), (LATEST_VERSION, None)]
)
def test_a_vote_that_leaves_too_few_members_is_invalid_only_before_version_5(
    version: int, error: str | None
) -> None:
    """Later, further votes of the round may make up for it."""
    world = World(2, version=version).start()
    world.pass_change(Remove("peer-0"))
    assert vote_error(world, Remove("peer-1")) == error


def test_which_of_two_conflicting_changes_is_applied_ignores_block_order() -> None:
    made = set()
    for order in (1, -1):
        world = World(2).start()
        votes = [world.vote(n, Remove(who)) for who in world.names for n in world.names]
        world.block(*votes[::order])
        world.play_round(0)
        made.add(tuple(names(world)))
    assert len(made) == 1


@pytest.mark.parametrize(
    ("name", "reasons"), [("peer-0", ["no contributor would be left"]), ("peer-1", [])]
)
def test_the_last_contributor_cannot_be_removed(name: str, reasons: list[str]) -> None:
    members = World(2).genesis.members
    members = (members[0], replace(members[1], contributor=False))
    world = World(2, members=members, f=0, m_min=1).start()
    assert rejections(world, Remove(name)) == reasons
    old = World(2, members=members, f=0, m_min=1, version=1).start()
    assert vote_error(old, Remove(name)) == next(iter(reasons), None)


def test_a_convicted_member_can_neither_rotate_nor_return() -> None:
    world = convicted(World(4).start(), "peer-1")
    assert vote_error(world, world.rotate("peer-1")) == "peer-1 is convicted"
    world.pass_change(Remove("peer-1"))
    world.play_round(0, ("peer-0", "peer-2", "peer-3"))
    world.start_epoch()
    assert vote_error(world, world.admit("peer-1", "/3")) == "peer-1 is convicted"


def test_a_removed_member_returns_only_with_its_identity_and_a_new_key() -> None:
    world = World(4).start()
    world.pass_change(Remove("peer-3"))
    world.play_round(0)
    world.start_epoch()
    impostor = world.admit("peer-3", "/2", identity=world.identities["peer-2"].public)
    assert vote_error(world, impostor) == "the name peer-3 belongs to another identity"
    assert (
        vote_error(world, world.admit("peer-3"))
        == "the voting key has already been used in this run"
    )
    world.pass_change(world.admit("peer-3", "/2"))
    world.play_round(1)
    world.start_epoch()
    assert names(world) == list(world.names)
    world.play_round(2)


@pytest.mark.parametrize(
    ("n", "f", "m_min", "contributors", "expected"),
    [
        (4, 1, 3, 5, (1, 4)),
        (4, 1, 3, 7, (2, 5)),
        (4, 1, 3, 3, (0, 3)),
        (7, 2, 5, 2, (0, 2)),
        (7, 1, 6, 10, (1, 9)),
        (7, 1, 3, 10, (1, 3)),
        (7, 2, 3, 4, (1, 3)),
        (1, 0, 1, 4, (1, 3)),
    ],
)
def test_f_and_m_min_follow_the_number_of_contributors(
    n: int, f: int, m_min: int, contributors: int, expected: tuple[int, int]
) -> None:
    """Values that the run file sets to their maximum follow n. Lower ones stay."""
    found = bounds(World(n, f=f, m_min=m_min).genesis, contributors)
    assert (found.f, found.m_min, found.error) == (*expected, "")


KRUM = "krum"
"""A rule that needs n ≥ 2f + 3."""


@pytest.mark.parametrize(
    ("change_in", "reasons"),
    [
        (lambda world: world.admit("peer-9"), ["the rule needs 9 updates for f=3, but n - f is 7"]),
        (lambda world: Remove("peer-8"), ["the rule needs 7 updates for f=2, but n - f is 6"]),
        (lambda world: world.rotate("peer-8"), []),
    ],
    ids=["admit", "remove", "rotate"],
)
def test_a_change_that_leaves_the_rule_too_few_updates_is_rejected(
    change_in, reasons: list[str]
) -> None:
    world = World(9, f=2, m_min=7, rule=KRUM).start()
    assert rejections(world, change_in(world)) == reasons
    old = World(9, f=2, m_min=7, rule=KRUM, version=1).start()
    assert vote_error(old, change_in(old)) == next(iter(reasons), None)


def test_a_conviction_lowers_f_until_the_rule_can_run() -> None:
    genesis = World(9, f=2, m_min=7, rule=KRUM).genesis
    found = feasible_bounds(genesis, 8)
    assert (found.f, found.m_min) == (1, 7)
    assert (feasible_bounds(genesis, 2).f, feasible_bounds(genesis, 2).m_min) == (0, 2)


# --- Convictions ----------------------------------------------------------------------------------


def test_the_owners_of_old_keys_are_known_after_a_restart() -> None:
    """Evidence signed with a rotated key must still be attributed to its owner."""
    world = World(4).start()
    for number, change in enumerate((world.rotate("peer-1", "/2"), world.rotate("peer-1", "/3"))):
        world.pass_change(change)
        world.play_round(number)
        world.start_epoch()
    application = RoundApplication(world.genesis)
    application.resume(encode(SavedApplication(9, bytes(32), encode(world.state))))
    for tag in ("", "/2", "/3"):
        assert application.names[world.new_key("peer-1", tag).public] == "peer-1"


@pytest.mark.parametrize("opened", [True, False], ids=["in-round-0", "before-it-opens"])
def test_a_convicted_validator_has_no_power_in_the_next_epoch(opened: bool) -> None:
    """The engine keeps the genesis validators until an update, whenever round 0 opens."""
    world = World(4)
    application = RoundApplication(world.genesis)
    first = [world.ready(name) for name in world.names]
    twice = [world.commit("peer-3", 0, tag) for tag in (b"", b"other")]
    for height, txs in enumerate((first, twice) if opened else (twice, first), start=1):
        application.finalize_block(Height(height), txs)
        application.commit()
    world.state = application.state
    assert world.state.phase == RoundPhase.COMMIT
    assert world.state.current.voting.n == 4, "the round's set is frozen"
    assert world.state.current.banned == ("peer-3",)
    rest = world.names[:3]
    for height, txs in enumerate(
        (
            [world.commit(n, 0) for n in rest],
            [world.open(n, 0) for n in rest],
            [world.attest(n, 0) for n in rest],
        ),
        start=3,
    ):
        updates = application.finalize_block(Height(height), txs).validator_updates
        application.commit()
    assert updates == (ValidatorUpdate(world.keys["peer-3"].public, 0),)
    assert [s.name for s in application.state.current.members] == list(rest)


def test_a_member_convicted_before_round_0_keeps_its_vote_until_the_epoch_ends() -> None:
    """Otherwise no update would ever remove it from the engine's validators."""
    world = World(7)
    application = RoundApplication(world.genesis)
    blocks = [
        [world.commit("peer-6", 0, tag) for tag in (b"", b"other")],
        [world.ready(name) for name in world.names[:6]],
        [world.commit(name, 0) for name in world.names[:6]],
        [world.open(name, 0) for name in world.names[:6]],
        [world.attest(name, 0) for name in world.names[:6]],
    ]
    for height, txs in enumerate(blocks, start=1):
        updates = application.finalize_block(Height(height), txs).validator_updates
        application.commit()
        if height == 2:
            member = application.state.current.member("peer-6")
            assert member.validator
    assert updates == (ValidatorUpdate(world.keys["peer-6"].public, 0),)


def test_a_convicted_member_may_still_send_timeout_votes_and_attestations() -> None:
    world = convicted(World(4).start(), "peer-3")
    others = world.names[:3]
    for tx in (
        world.open("peer-3", 0),
        world.vote("peer-3", Remove("peer-0")),
    ):
        assert tx_error(tx, world.state) == "peer-3 is convicted"
    assert tx_error(world.closing("peer-3", 0, "commit", others), world.state) is None
    assert tx_error(world.attest("peer-3", 0), world.state) is None


def test_a_window_does_not_wait_for_a_member_convicted_by_evidence() -> None:
    world = World(4).start()
    double = Evidence(Fault.DOUBLE_VOTE, "peer-3", 0, (b"a", b"b"))
    tx = world.sign(m.EvidenceTx(*world.head("peer-0", 0), double))
    checks = {Fault.DOUBLE_VOTE: lambda evidence, public: True}
    world.state = apply_block(world.state, [tx], checks).state
    rest = world.names[:3]
    some = [world.closing(name, 0, "commit", world.names) for name in rest]
    world.block(*some, *(world.commit(name, 0) for name in rest[:2]))
    assert world.state.phase == RoundPhase.COMMIT, "peer-2 has not committed"
    world.block(world.commit("peer-2", 0))
    assert world.state.phase == RoundPhase.REVEAL
    world.block(*(world.open(name, 0) for name in rest))
    assert world.state.phase == RoundPhase.ATTEST


def test_a_timeout_vote_that_lists_a_convicted_member_is_valid() -> None:
    """Its statement can no longer reach the ledger, and the honest voter is not at fault."""
    world = World(7).start()
    double = Evidence(Fault.DOUBLE_VOTE, "peer-6", 0, (b"a", b"b"))
    tx = world.sign(m.EvidenceTx(*world.head("peer-0", 0), double))
    checks = {Fault.DOUBLE_VOTE: lambda evidence, public: True}
    world.state = apply_block(world.state, [tx], checks).state
    here = world.names[:5]  # peer-5 is absent
    world.block(
        *(world.commit(name, 0) for name in here),
        *(world.closing(name, 0, "commit", (*here, "peer-6")) for name in here),
    )
    assert world.state.phase == RoundPhase.REVEAL


def test_if_all_validators_are_convicted_they_keep_their_votes() -> None:
    world = convicted(World(4).start(), *World(4).names)
    members = next_round_members(world.state.members)
    assert [member.validator for member in members] == [True] * 4
    assert not any(member.contributor for member in members)


def test_a_convicted_majority_leaves_the_rest_as_validators() -> None:
    world = convicted(World(4).start(), "peer-1", "peer-2", "peer-3")
    world.block(*(world.closing(name, 0, "commit", ()) for name in world.names))
    assert world.events_of(ev.RoundVoid)
    assert names(world) == ["peer-0"]
    world.start_epoch()
    assert world.state.phase == RoundPhase.COMMIT


# --- Old keys -------------------------------------------------------------------------------------


def rotated() -> tuple[World, bytes, bytes, bytes]:
    """Rotate peer-1's key after round 0, and return two commitments by the old key."""
    world = World(7).start()
    first, second = (world.commit("peer-1", 0, tag) for tag in (b"", b"other"))
    new = world.rotate("peer-1")
    world.pass_change(new)
    world.play_round(0)
    world.start_epoch()
    return world, first, second, new.voting


def accuse(world: World, *statements: bytes, number: int = 0) -> str | None:
    evidence = Evidence(Fault.EQUIVOCATION, "peer-1", number, statements)
    tx = world.sign(m.EvidenceTx(*world.head("peer-0", world.state.current.number), evidence))
    return tx_error(tx, world.state)


def test_two_signatures_of_the_old_key_convict_the_member_that_held_it() -> None:
    world, first, second, _ = rotated()
    assert accuse(world, first, second) is None


def test_signatures_by_the_old_key_for_later_rounds_convict_nobody() -> None:
    world, _, _, new = rotated()
    old = world.keys["peer-1"]
    one, two = (
        m.sign(parse(world.commit("peer-1", 1, tag)).statement, old) for tag in (b"", b"other")
    )
    assert accuse(world, one, two, number=1) == INVALID_EVIDENCE
    assert tx_error(one, world.state) == "not signed by peer-1"
    assert verify(
        new,
        m.SIGN_DOMAIN,
        parse(world.commit("peer-1", 1)).body,
        parse(world.commit("peer-1", 1)).signature,
    )


def test_evidence_against_a_removed_member_is_still_valid() -> None:
    world = World(7).start()
    first, second = (world.commit("peer-1", 0, tag) for tag in (b"", b"other"))
    world.pass_change(Remove("peer-1"))
    world.play_round(0)
    world.start_epoch()
    assert accuse(world, first, second) is None
    number = world.state.current.number
    evidence = Evidence(Fault.EQUIVOCATION, "peer-1", 0, (first, second))
    world.block(world.sign(m.EvidenceTx(*world.head("peer-0", number), evidence)))
    assert world.state.member("peer-1").convicted
    assert vote_error(world, world.admit("peer-1", "/4")) == "peer-1 is convicted"


def test_an_old_key_is_spent_once_its_last_root_is_signed_and_the_new_set_is_ready() -> None:
    world = World(4).start()
    old = world.state.member("peer-1").voting

    def spent(name: str = "peer-1") -> tuple[bytes, ...]:
        return spent_keys(world.state, name)

    world.pass_change(world.rotate("peer-1"), Remove("peer-3"))
    assert spent() == ()
    world.play_round(0)
    assert world.state.member("peer-1").voting != old
    assert (world.state.phase, spent()) == (RoundPhase.READY, ()), (
        "the old set signs the next block"
    )
    signed_early = replace(world.state, phase=RoundPhase.COMMIT, previous=None)
    assert spent_keys(signed_early, "peer-1") == (old,)
    world.start_epoch()
    assert world.state.unsigned_round is not None
    assert spent() == (), "its last round has no root yet"
    world.block(world.rooted("peer-0", 0))
    assert world.state.unsigned_round is None
    assert spent() == (old,)
    assert [spent(name) for name in ("peer-0", "peer-3", "nobody")] == [(), (), ()]


def test_early_statements_for_an_epoch_that_has_ended_are_dropped() -> None:
    world = World(4).start()
    world.pass_change(world.admit("peer-8"))
    world.block(world.commit("peer-0", 1))
    assert world.state.early
    world.play_round(0)
    assert world.state.early == ()
    assert world.state.current.slots == ()


def test_early_bitmaps_are_dropped_if_the_members_change() -> None:
    world = World(4).start()
    world.pass_change(world.admit("peer-00", validator=False))
    world.block(world.closing("peer-0", 1, "commit", ("peer-0",)), world.commit("peer-0", 1))
    world.play_round(0)
    assert [slot.kind for slot in world.state.current.slots] == ["commit"]


# --- Validator updates and descriptions -----------------------------------------------------------


def test_validator_updates_list_each_key_once_removals_first() -> None:
    def member(name: str, key: bytes, power: int = 1, validator: bool = True) -> RoundMember:
        return RoundMember(name, key * 32, power, True, validator)

    before = [
        member("a", b"a"),
        member("b", b"b"),
        member("c", b"c"),
        member("w", b"w", validator=False),
    ]
    now = [member("a", b"z"), member("b", b"b", 3), member("c", b"c")]
    assert validator_updates(before, now) == (
        ValidatorUpdate(b"a" * 32, 0),
        ValidatorUpdate(b"b" * 32, 3),
        ValidatorUpdate(b"z" * 32, 1),
    )
    assert validator_updates(now, now) == ()


def test_a_change_has_a_description_and_is_in_force_once_applied() -> None:
    world = World(4).start()
    admit, rotate = world.admit("peer-8"), world.rotate("peer-1")
    assert describe_change(admit).startswith("admit peer-8 (contributor and validator, identity ")
    assert describe_change(admit).endswith(" at 127.0.0.1:7700")
    assert describe_change(rotate).startswith("rotate peer-1 to voting key ")
    assert describe_change(Remove("peer-3")) == "remove peer-3"
    for change in (admit, rotate, Remove("peer-3")):
        assert not is_in_force(world.state, change)
    world.pass_change(admit, rotate, Remove("peer-3"))
    world.play_round(0)
    for change in (admit, rotate, Remove("peer-3")):
        assert is_in_force(world.state, change)
    assert not is_in_force(world.state, replace(admit, identity=bytes(32)))
