"""Honest members keep one initial model, which is one of theirs, or none."""

from functools import partial
from random import Random

import pytest

from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Received, Tick
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.wire import encode
from torchbft.protocols import initial_model
from torchbft.protocols.initial_model import FetchStart, StartAnnouncement, StartMachine, StartStage
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.roles.interface import StartChosen
from torchbft.sim.round.harness import RoundHarness, simulated_run
from torchbft.sim.round.mutator import plain_attacker
from torchbft.sim.round.start import PLANTED_ROOT, SimulatedStart
from torchbft.sim.runtime.network import NetworkConditions

ROUGH = NetworkConditions(jitter=0.2, loss=0.1, duplicate=0.1, reorder=0.2)
SEEDS = range(4)


def root(letter):
    return PLANTED_ROOT if letter == "p" else sha256("test", letter.encode())


def prepared(models, claims="", seed=0, version=LATEST_VERSION, **options):
    """Each letter is a member's model, and ``!`` is an attacker, which sorts first in a tie."""
    names = [f"m{index:x}" for index in range(len(models))]
    attackers = [name for name, model in zip(names, models, strict=True) if model == "!"]
    harness = RoundHarness(
        simulated_run(names, rounds=2, version=version, **options),
        seed=seed,
        byzantine=dict.fromkeys(attackers, plain_attacker(names, attackers)),
        conditions=ROUGH,
    )
    own = {name: root(model) for name, model in zip(names, models, strict=True) if model != "!"}
    return SimulatedStart(harness, own, [*map(root, claims)], Random(seed))


def settled(*arguments, **options):
    start = prepared(*arguments, **options)
    start.harness.start()
    start.harness.cluster.run(150.0, lambda: len({*start.kept, *start.rejected}) == len(start.own))
    return start


def kept(start):
    return [start.kept.get(name) for name in start.own]


@pytest.mark.parametrize(
    ("models", "common"),
    [("xy", "x"), ("xyz", "x"), ("xyy", "y"), ("xyzz", "z"), ("xxyy", "x"), ("yzuvxxx", "x")],
)
def test_members_adopt_the_most_common_model(models, common):
    for seed in SEEDS:
        assert {*kept(settled(models, seed=seed))} == {root(common)}


@pytest.mark.parametrize("models", ["wxyz", "xxyyzzw"])
def test_all_stop_if_too_few_have_the_same(models):
    assert len(settled(models).rejected) == len(models)


@pytest.mark.parametrize("claims", ["", "xp"])
@pytest.mark.parametrize("models", ["!xxx", "!yxx", "!!yxxxx"])
def test_attackers_cannot_halt_members_that_outnumber_the_others(models, claims):
    for seed in SEEDS:
        start = settled(models, claims, seed)
        assert ({*kept(start)}, start.violations) == ({root("x")}, [])


def flatter(start, stage, number=0):
    """The attackers back the odd model in front of its holders, and nothing elsewhere."""
    harness = start.harness
    for attacker in harness.byzantine:
        for victim in (x for x in harness.honest if harness.models[x].root == root("y")):
            start._send(attacker, victim, encode(StartAnnouncement(stage, root("y"))))
    harness.cluster.clock.at(number + 1.0, lambda: flatter(start, stage, number + 1))


@pytest.mark.parametrize("stage", [*StartStage])
@pytest.mark.parametrize("models", ["!yxx", "!!yyxxx"])
@pytest.mark.parametrize("version", [6, LATEST_VERSION])
def test_the_ledger_breaks_a_tie_that_attackers_show_to_only_some(models, stage, version):
    start = prepared(models, version=version)
    harness = start.harness
    harness.start()
    flatter(start, stage)
    has_finished = harness.cluster.run(200.0, lambda: harness.finished >= {*harness.honest})
    assert (has_finished, harness.violations()) == (version >= 7, [])


@pytest.mark.parametrize("models", ["!yxx", "!!yyxxx", "!xxxyyz"])
def test_attackers_that_back_every_model_cannot_halt_the_start(models):
    for seed in SEEDS:
        start = settled(models, "xyzp", seed)
        assert {*kept(start)} in ({root("x")}, {root("y")})


def test_an_attacker_cannot_keep_a_member_fetching_one_model_after_another():
    start = prepared("!yxx")
    cluster = start.harness.cluster
    start.harness.start()
    flatter(start, StartStage.CHOSEN)
    for turn in range(400):
        claim = encode(StartAnnouncement(StartStage.CHOSEN, root("xy"[turn % 2])))
        cluster.clock.at(turn / 2, partial(start._send, "m0", "m3", claim))
    assert cluster.run(150.0, lambda: len(start.kept) == 3)


def test_validators_without_updates_may_open_round_0_before_the_model_is_final():
    for seed in SEEDS:
        assert {*kept(settled("xxxxxxxx", seed=seed, validators=4, committee_trains=False))} == {
            root("x")
        }


def test_choices_that_missed_the_ledger_do_not_bind_corrected_scripts():
    start = prepared("xxyy")
    harness = start.harness
    harness.start("m0", "m1")
    for name in ("m0", "m1"):
        harness.cluster.feed(name, StartChosen(root("x")))
    harness.cluster.run(5.0, lambda: False)
    for name in ("m0", "m1"):
        harness.cluster.crash(name)
        start.own[name] = root("y")
    harness.start("m0", "m1", "m2")
    assert harness.cluster.run(150.0, lambda: len(start.kept) == 3)
    assert ({*start.kept.values()}, harness.violations()) == ({root("y")}, [])


def violations(models, claims, version):
    runs = (settled(models, claims, seed, version) for seed in range(12))
    return {text for start in runs for text in start.violations}


@pytest.mark.parametrize("models", ["!yxx", "!xyz"])
@pytest.mark.parametrize("version", [6, LATEST_VERSION])
def test_an_attacker_that_backs_every_model_cannot_get_two_kept(models, version):
    assert violations(models, "xyzp", version) == set()


def test_the_checker_notices_members_that_keep_a_model_without_a_quorum_of_choices(monkeypatch):
    backed_root = StartMachine._backed_root
    monkeypatch.setattr(
        StartMachine, "_backed_root", lambda self, _: backed_root(self, StartStage.CHOSEN)
    )
    assert "honest peers keep different initial models" in violations("!yxx", "xy", version=6)


def test_the_checker_notices_a_planted_model(monkeypatch):
    def gullible(self, stage):
        return PLANTED_ROOT if PLANTED_ROOT in self._holders(self._heard) else None

    monkeypatch.setattr(StartMachine, "_backed_root", gullible)
    start = settled("!xxx", "p", version=6)
    assert any("no honest peer has built" in text for text in start.violations)


@pytest.mark.parametrize("validators", [None, 4])
def test_a_member_that_starts_late_gets_the_runs_initial_model(validators):
    start = prepared("!xxxxxy", "yp", validators=validators)
    harness = start.harness
    early = harness.names[1:-1]
    harness.start(*harness.names[:-1])
    assert harness.cluster.run(900.0, lambda: bool(harness.roots.roots))
    for name in early:
        harness.cluster.crash(name)
    harness.start()
    assert harness.cluster.run(900.0, lambda: harness.finished >= {*harness.honest})
    assert ({*kept(start)}, harness.violations()) == ({root("x")}, [])


def test_a_tie_that_a_crashed_member_has_shown_to_only_one_is_forgotten():
    start = prepared("!yxx")
    start.harness.start()
    start._send("m0", "m1", encode(StartAnnouncement(StartStage.HELD, root("y"))))
    start.harness.cluster.run(120.0, lambda: len(start.kept) == 3)
    assert kept(start) == [root("x")] * 3


def test_light_members_that_all_differ_follow_the_validators():
    for seed in SEEDS:
        assert {*kept(settled("xxxxabcdefghi", seed=seed, validators=4))} == {root("x")}


def test_a_member_that_could_change_the_choice_is_awaited_only_for_a_while():
    state = create_application(simulated_run("abcd", rounds=1)).state
    machine = StartMachine("a", lambda: state)
    effects = machine.handle(StartAnnouncement(StartStage.HELD, root("x")), 0.0)
    for name in "bc":
        message = encode(StartAnnouncement(StartStage.HELD, root("y")))
        effects += machine.handle(Received(name, message), 0.0)
    fetch = FetchStart(root("y"), ("b", "c"))
    assert fetch not in effects
    assert fetch in machine.handle(Tick(), initial_model.HOLD_SECONDS)
