"""Optional features: their genesis, their hooks in the transition function, and the draws."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft.primitives.features import Feature, registered
from torchbft.primitives.wire import Wire, encode
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.draws import SecretsOpened
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.rules import FeatureRules, Restriction, Right
from torchbft.protocols.round.ledger.state import (
    RoundPhase,
    decode_genesis,
    decode_state,
)


class Probe(Wire, frozen=True, tag="probe"):
    pass


@pytest.fixture
def featured():
    def build(n=4, rounds=8, **hooks):
        rules = FeatureRules(settings=(Probe,), from_run=lambda run: [], **hooks)
        feature = Feature("probe", "probe", lambda run: False, parts={"ledger": rules})
        stack.enter_context(registered(feature))
        return World(n, rounds=rounds, features=(Probe(),)).start()

    with ExitStack() as stack:
        yield build


def test_genesis_and_state_survive_a_snapshot(featured):
    world = featured()
    world.play_round(0)
    assert decode_genesis(encode(world.genesis)) == world.genesis
    assert decode_state(encode(world.state)) == world.state


def test_a_run_without_the_feature_never_calls_its_hooks(featured):
    seen = []
    featured(on_events=lambda state, events: (seen.extend(events) or state, []))
    assert seen
    seen.clear()
    World().start().play_round(0)
    assert not seen


def test_members_are_left_out_only_while_enough_updates_remain(featured):
    names = ("peer-2", "peer-0")
    barred = [Restriction(name, Right.AGGREGATED, "suspended", "") for name in names]
    world = featured(restrictions=lambda state: barred)
    world.play_round(0)
    (event,) = world.events_of(RoundDecided)
    decided = world.state.round_of(0)
    assert [item.author for item in event.accepted] == ["peer-0", "peer-1", "peer-3"]
    assert [one.peer for one in event.outcomes if one.outcome == "suspended"] == ["peer-2"]
    assert decided.f_accepted == 1
    assert len(delivered(decided)) == 4
    assert (world.state.member("peer-2").absent, world.state.member("peer-2").credit) == (0, 0)
    assert dict(decided.assignments)["peer-2"] in dict(world.state.current.assignments).values()


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_busy_feature_keeps_the_run_from_finishing(featured, is_busy):
    world = featured(rounds=1, is_busy=lambda state: is_busy)
    world.play_round(0)
    world.block(world.rooted("peer-0", 0))
    assert world.state.phase == (RoundPhase.ROOT if is_busy else RoundPhase.FINISHED)


def test_only_secrets_that_match_their_commitment_are_opened(featured):
    world = featured()
    world.play_round(0)
    world.play_round(1)
    secrets = {name: world.secret(name, "audit", 0) for name in world.names}
    commitments = [m.parse(world.commit(name, 2)).statement for name in world.names]
    sent = {**secrets, "peer-3": bytes(32)}
    world.block(world.rooted("peer-0", 1))
    world.block(*(world.sign(replace(c, audit_secret=sent[c.author])) for c in commitments))
    first, second = world.events_of(SecretsOpened)
    assert (first.round, first.secrets) == (0, ())
    assert (second.round, second.secrets) == (1, tuple(secrets.items())[:3])
