"""Runs with more than 64 contributors: limits, statement sizes and relays."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from checks import raises
from round_world import World
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import (
    MAX_CONTRIBUTORS,
    MAX_MEMBERS,
    MAX_ROSTER,
    dump_run,
    parse_run,
)
from torchbft.primitives.wire import MAX_ITEM_BYTES, encode
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.membership.succession import change_error
from torchbft.protocols.round.ledger.state import (
    MemberConfig,
    decode_genesis,
    decode_state,
    genesis_state,
)
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.protocols.round.roles import relays
from torchbft.sim.round.harness import RoundHarness, simulated_run

LARGE = 10_000_000


def committee(validators: int, contributors: int, powers: tuple[int, ...] = (), **options) -> World:
    """Return a run whose validators do not train, with names of the greatest length."""
    world = World(1, **options)
    world.names = tuple(f"{index:032d}" for index in range(validators + contributors))
    members = []
    for index, name in enumerate(world.names):
        key, votes = world.new_key(name), index < validators
        power = powers[index] if index < len(powers) else 1
        identity = world.identities[name].public
        members.append(MemberConfig(name, identity, key.public, power, not votes, votes, "h" * 253))
    f = (contributors - 1) // 3
    world.genesis = replace(world.genesis, members=tuple(members), f=f, m_min=contributors - f)
    world.state = genesis_state(world.genesis)
    world.start_epoch()
    return world


def decide(world: World) -> None:
    current = world.state.current
    world.block(*(world.commit(member.name, 0) for member in current.contributors))
    world.block(*(world.open(member.name, 0) for member in current.contributors))
    world.block(*(world.attest(member.name, 0) for member in current.validators))


def test_the_largest_run_decides_a_round_and_certifies_it_with_weighted_votes() -> None:
    world = committee(MAX_MEMBERS, MAX_CONTRIBUTORS, powers=(31,))
    decide(world)
    assert len(world.events_of(RoundDecided)[0].accepted) == MAX_CONTRIBUTORS
    assert decode_genesis(encode(world.genesis)) == world.genesis
    assert decode_state(encode(world.state)) == world.state
    light = world.names[1:MAX_MEMBERS]  # without the heavy validator, a quorum needs all others
    assert "quorum" in tx_error(world.rooted(light[0], 0, light[1:]), world.state)
    for signers in (light, world.names[:MAX_MEMBERS]):
        certificate = world.rooted(light[0], 0, signers)
        assert MAX_ITEM_BYTES < len(certificate) <= m.MAX_STATEMENT_BYTES
        assert tx_error(certificate, world.state) is None
    assert "more than" in tx_error(bytes(m.MAX_STATEMENT_BYTES + 1), world.state)
    assert "256 contributors" in change_error(world.state, world.admit("x", validator=False))
    assert "64 validators" in change_error(world.state, world.admit("y", contributor=False))


@pytest.mark.parametrize(("version", "is_allowed"), [(1, False), (LATEST_VERSION, True)])
def test_a_65th_member_needs_version_2(version: int, is_allowed: bool) -> None:
    world = committee(4, 60, version=version)
    assert (change_error(world.state, world.admit("x", validator=False)) is None) == is_allowed


def test_a_run_file_with_the_largest_roster_is_read_back() -> None:
    names = [f"{index:032d}" for index in range(MAX_ROSTER)]
    run = simulated_run(names, rounds=1, validators=MAX_MEMBERS, committee_trains=False)
    assert parse_run(dump_run(run)) == run
    for changed in (
        replace(run, version=1),
        replace(run, members=(replace(run.members[0], contributor=True), *run.members[1:])),
    ):
        with raises(ConfigError, "too-many-members"):
            changed.check()


@pytest.mark.parametrize("contributors", [4, 64, 256])
def test_a_contributors_upload_does_not_grow_with_their_number(contributors: int) -> None:
    world = committee(7, contributors, powers=(2,))
    state, validators = world.state, set(world.names[:7])
    targets = [relays.push_targets(state, name, LARGE) for name in world.names[7:]]
    assert all(state.current.power(set(names)) > state.current.voting.f for names in targets)
    assert max(map(len, targets)) <= 3
    assert contributors == 4 or {name for names in targets for name in names} == validators
    author = world.names[-1]
    asking = [x for x in world.names if author in relays.fetch_sources(state, x, author, LARGE)]
    assert set(asking) == set(targets[-1])


def test_small_payloads_and_runs_of_validators_need_no_relay() -> None:
    assert relays.push_targets(World().state, "peer-0", LARGE) == ()
    small, large = committee(4, 4), committee(4, 100)
    assert relays.push_targets(small.state, small.names[-1], 1000) == ()
    assert relays.push_targets(large.state, large.names[-1], 1000) == large.names[:4]


@pytest.mark.slow
def test_70_contributors_finish_with_one_model_although_a_third_and_a_relay_are_down() -> None:
    names = [f"peer-{index:02d}" for index in range(70)]
    harness = RoundHarness(simulated_run(names, rounds=1, validators=4))
    running = names[1:48]
    harness.start(*running)
    assert harness.cluster.run(600.0, lambda: len(harness.finished) == len(running))
    assert harness.sets.decided == {0: tuple(running)}
    assert len({harness.models[name].root for name in running}) == 1
    assert harness.violations() == []
