"""On the ledger, a member changes its own address, and a quorum replaces a lost member."""

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Stake
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.changes import Move, Remove, Replace
from torchbft.protocols.round.ledger.membership.succession import change_error
from torchbft.protocols.round.ledger.membership.votes import is_in_force
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.sim.round.harness import RoundHarness, simulated_run

LOST, LEFT = "peer-3", ("peer-0", "peer-1", "peer-2")
MOVE = Move("peer-0", "new.example.org", 7800, 7900)


def world_of(version=LATEST_VERSION, **fields):
    """Return a running world whose members have an address, and these fields."""
    members = World(4).genesis.members
    fields = {"host": "old.example.org", "port": 7700, **fields}
    return World(4, version=version, members=tuple(replace(x, **fields) for x in members)).start()


def notice(world, move=MOVE, author="peer-0", number=0, by=None):
    return world.sign(m.MoveNotice(*world.head(author, number), move), by)


def succession(world, tag="/new", **fields):
    world.identities[LOST] = SigningKey.derive(b"n" * 32, tag)
    return Replace(world.admit(LOST, tag, **fields))


def test_a_move_takes_effect_at_once_and_changes_nothing_else():
    world = world_of()
    before = world.state.members
    world.block(notice(world))
    moved = replace(before[0], host=MOVE.host, port=7800, ledger_port=7900)
    assert world.state.members == (moved, *before[1:])
    assert decode_state(encode(world.state)) == world.state


def test_nobody_can_move_another_member():
    world = world_of()
    assert tx_error(notice(world), world.state) is None
    assert tx_error(notice(world, author="peer-1"), world.state)
    assert tx_error(notice(world, by="peer-1"), world.state)
    with pytest.raises(DecodeError):  # nor can a quorum vote for it
        m.parse(world.vote("peer-1", MOVE))


def test_a_delayed_move_cannot_undo_a_later_one():
    world = world_of()
    delayed = notice(world)
    world.play_round(0)
    assert tx_error(delayed, world.state)
    assert tx_error(notice(world, number=1), world.state) is None


def test_a_move_neither_gives_nor_takes_an_address():
    hidden, world = world_of(host="", port=0), world_of()
    assert tx_error(notice(hidden), hidden.state)
    assert tx_error(notice(world, replace(MOVE, host="")), world.state)
    assert tx_error(notice(world, replace(MOVE, port=0)), world.state)


def test_older_versions_reject_both():
    world = world_of(version=3)
    assert tx_error(notice(world), world.state)
    assert tx_error(world.vote("peer-0", succession(world)), world.state)


def test_a_successor_takes_the_seat_in_one_step_with_its_power_and_credit():
    world = world_of(power=5)
    world.play_round(0)
    change, old = succession(world, power=1000), world.state.member(LOST)
    world.block(*(world.vote(name, change) for name in LEFT[:2]))
    assert world.state.passed == ()
    world.block(world.vote(LEFT[2], change))
    world.play_round(1, LEFT)
    state = world.state
    new, current = state.member(LOST), state.current
    assert is_in_force(state, change)
    assert (new.identity, new.power, new.credit) == (change.successor.identity, 5, 1)
    assert (len(current.members), current.f, current.m_min, current.voting.n) == (4, 1, 3, 20)
    assert state.keys_of(LOST) == ((new.voting, 2, None), (old.voting, 0, 1))
    assert tx_error(world.sign(m.Ready(*world.head(LOST, 2)), by=LOST), state)
    assert tx_error(world.ready(LOST), state) is None
    assert change_error(state, change), "it cannot be replayed"


def test_a_successor_needs_new_certified_keys_and_the_same_roles():
    world = world_of()
    same_identity = Replace(world.admit(LOST, "/new"))
    valid = succession(world)
    assert change_error(world.state, valid) is None
    for change in (
        same_identity,
        succession(world, ""),  # the old voting key
        succession(world, validator=False),
        succession(world, certificate=bytes(64)),
        Replace(world.admit("peer-9")),
    ):
        assert change_error(world.state, change)


def test_a_convicted_or_removed_member_has_no_successor():
    convicted, removed = world_of(), world_of()
    convicted.block(convicted.commit(LOST, 0), convicted.commit(LOST, 0, b"other"))
    removed.pass_change(Remove(LOST))
    assert change_error(convicted.state, succession(convicted))
    assert change_error(removed.state, succession(removed))


@pytest.mark.parametrize("version", [4, LATEST_VERSION])
@pytest.mark.parametrize("has_stake", [False, True])
def test_a_member_with_stake_can_be_replaced_from_version_5_on(has_stake, version):
    run = simulated_run("abcd", rounds=3, version=version)
    run = replace(run, stake=Stake()) if has_stake else run
    error = change_error(create_application(run).state, RoundHarness(run).lose("d"))
    assert bool(error) == (has_stake and version == 4)
