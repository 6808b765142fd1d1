"""A member's check of its mixed model: alone, in the simulator, and through the trainer's job."""

import math
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
import torch
from msgspec import structs
from simulations.gossip_world import GossipWorld
from torch import nn
from torch.utils.data import TensorDataset

from gossip_faults import closers, counting_world
from torchbft.features.gossip.node.losses import FAILED, NO_LOSS, TrainerLosses
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import screen
from torchbft.features.gossip.protocol.machine import GossipMachine
from torchbft.features.gossip.protocol.mixing import trust_factors
from torchbft.features.gossip.protocol.replica import FLOAT32, GossipReplica
from torchbft.features.gossip.protocol.topology import build_topology
from torchbft.features.gossip.trainer import MixProbe
from torchbft.features.screening.in_process import InProcessScreening
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.primitives.runspec import Gossip, Timing
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.jobs import run_to_end
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

HONEST = {"a": (0.0, 1.0), "b": (0.0, -1.1), "c": (0.0, 1.2), "d": (0.0, -2.0)}
HARMFUL = (0.5, 0.0)
COMPLETE = Gossip(topology="complete", byzantine=1, rule="nearest")


class ScreeningPeer:
    """Starts each step at the origin. Only its first parameter affects the loss."""

    def __init__(self, byzantine=1, rule="nearest", batches=4, loss=abs):
        settings = Gossip(rule=rule)
        graph = build_topology(settings, "abc")
        config = io.GossipConfig(bytes(32), settings, graph, {}, byzantine, 100, 0)
        config = replace(config, screening_batches=batches)
        self.start = AgreedState.initial(nn.ParameterList([torch.zeros(2)]))
        self.replica = GossipReplica(config, self.start, FLOAT32, OuterSGD(1.0))
        self.screen = screen.NeighbourScreen(config, "me", self.replica, b"secret")
        self.loss = loss
        self.passes = 0

    @property
    def harm(self):
        return float(self.replica.state.parameters_D[0])

    def measure(self, asked):
        rows = [[self.loss(float(x.parameters_D[0]))] * asked.batches for x in asked.models]
        self.passes += len(rows) * asked.batches
        return rows

    def mix(self, next_round=1, **others):
        self.replica.state = self.start
        self.passes = 0
        own = self.replica.info.initial.values
        models = {
            name: (0.125, io.PublicModel(b"", replace(own, parameters_D=torch.tensor(values))))
            for name, values in (HONEST | others).items()
        }
        steps = self.screen.mix(io.MixModels(models, False, next_round))
        return screen.complete(steps, self.measure)


@pytest.fixture(autouse=True)
def _no_random_trials(monkeypatch):
    monkeypatch.setattr(screen, "TRIAL_CHANCE", 0.0)


@pytest.mark.parametrize("rule", ["clip", "nearest"])
@pytest.mark.parametrize("batches", [4, 0], ids=["screened", "control"])
@pytest.mark.parametrize("distances", [(0.5, 0.5, 0.5), (1.5, 1.5, 1.5), (0.5, 1.5, 1.6)])
def test_colluders_are_left_out_although_each_hides_the_others(rule, batches, distances):
    member = ScreeningPeer(3, rule, batches, loss=math.sqrt)
    member.mix(**{name: (far, 0.0) for name, far in zip("xyz", distances, strict=True)})
    assert (member.harm == 0) == bool(batches)


def test_a_quiet_step_takes_two_forward_passes_and_a_rise_starts_a_trial(monkeypatch):
    member = ScreeningPeer()
    steps = [member.mix() for _ in range(10)]
    assert [number for number, mixed in enumerate(steps) if mixed.had_trial] == [0, 1, 2, 4, 8]
    assert (member.passes, any(mixed.excluded for mixed in steps)) == (2, False)
    assert [member.mix(number).had_trial for number in (98, 99, 100)] == [False, True, True]
    assert member.mix(x=HARMFUL).excluded == ("x",)
    monkeypatch.setattr(screen, "TRIAL_CHANCE", 1.0)
    assert member.mix().had_trial


def test_exclusions_end_and_grow():
    member = ScreeningPeer()
    for term in (3, 12, 48):
        steps = [member.mix(x=HARMFUL), *(member.mix(x=(0.0, 0.5)) for _ in range(term))]
        assert [mixed.excluded for mixed in steps] == [("x",)] * term + [()]
        assert steps[-1].had_trial


def test_an_earlier_exclusion_makes_room():
    member = ScreeningPeer()
    assert member.mix(a=HARMFUL).excluded == ("a",)
    assert member.mix(b=HARMFUL).excluded == ("b",)


@pytest.mark.parametrize(("harm", "excluded"), [(0.2, ()), (0.9, ("a",))])
def test_a_neighbour_stays_unless_it_causes_most_of_the_rise(harm, excluded):
    others = dict.fromkeys("bcd", (0.1, 1.0))
    assert ScreeningPeer().mix(a=(harm, 0.0), **others).excluded == excluded


@pytest.mark.parametrize("rule", ["clip", "nearest"])
def test_excluding_an_honest_neighbour_does_not_lengthen_an_attackers_pull(rule):
    assert trust_factors([1.0, 2.0, 8.0], 1, rule, [0]) == [0.0, 1.0, 0.25]
    assert trust_factors([1.0, 2.0, math.inf], 1, rule, [0]) == [0.0, 1.0, 0.0]


@pytest.mark.parametrize("seed", range(4))
def test_no_losses_exclude_more_than_the_bound(seed):
    random = Random(seed)
    values = (-1.0, 0.0, 1.0, 3e38, math.inf, math.nan)
    member = ScreeningPeer(2, ("clip", "nearest")[seed % 2], loss=lambda _: random.choice(values))
    assert max(len(member.mix(x=HARMFUL).excluded) for _ in range(20)) == 2


def test_nan_is_harm_unless_every_model_has_it():
    assert ScreeningPeer(loss=lambda x: math.nan if x else 0.0).mix(x=HARMFUL).excluded == ("x",)
    assert ScreeningPeer(loss=lambda _: math.nan).mix(x=HARMFUL).unchecked


def test_an_unchecked_step_has_its_reason_and_keeps_the_exclusions():
    member = ScreeningPeer()
    assert not member.mix(x=HARMFUL).unchecked
    member.measure = lambda _: "no trainer"
    mixed = member.mix(x=HARMFUL)
    assert (mixed.unchecked, mixed.excluded) == ("no trainer", ("x",))


@pytest.mark.parametrize("staleness", [0, 2])
@pytest.mark.parametrize("loss", [lambda _, x_D: abs(float(x_D[0])), None], ids=["on", "control"])
def test_a_near_attacker_does_not_move_the_honest_members(staleness, loss):
    def train(name, _, x_D):
        index = world.names.index(name)
        return torch.eye(8)[index] if index else x_D * torch.eye(8)[0] - 0.1 * torch.eye(8)[0]

    world = GossipWorld(structs.replace(COMPLETE, staleness=staleness), 4, train, loss=loss)
    assert world.run()
    assert bool(world.models(world.names[1:])[:, 0].any()) == (loss is None)


@pytest.mark.parametrize("is_control", [False, True])
def test_a_neighbour_that_holds_a_trial_is_not_late(monkeypatch, is_control):
    monkeypatch.setattr(screen, "TRIAL_CHANCE", 0.3)
    if is_control:
        always_zero = property(lambda _: 0.0, lambda *_: None)
        monkeypatch.setattr(GossipMachine, "_trial_seconds", always_zero, raising=False)
    world = counting_world(COMPLETE, 4, rounds=8, loss=lambda *_: 0.0)
    world.config = replace(world.config, timing=Timing(first_round=2.0))
    world.measuring_seconds = dict.fromkeys(world.names, 1.0)
    assert world.run()
    assert any(world.reports(name, io.NeighbourFault) for name in world.names) == is_control


def test_a_member_whose_trainer_hangs_in_a_check_follows_to_the_closing_round():
    world = counting_world(COMPLETE, 4, rounds=3, loss=lambda *_: 0.0)
    world.config = replace(world.config, timing=Timing(first_round=2.0))
    world.measuring_seconds[world.names[0]] = 1e6
    assert world.run()
    assert len(closers(world)) == 4
    first = [world.reports(name, io.RoundMixed)[0].mixed for name in world.names]
    assert [bool(mixed.unchecked) for mixed in first] == [True, False, False, False]


@pytest.mark.parametrize("judges", [3, 0], ids=["screened", "control"])
def test_the_closing_round_leaves_out_a_near_but_harmful_model(judges):
    def loss(model, _):
        return 100 * model[0][0].square() + (model[0][1] - 5).square()

    run = local_run(4, gossip={}, screening={}, training={"rounds": 1})
    model = nn.ParameterList([torch.zeros(3)])
    start = initial_state(model, run)
    replica = GossipReplica(io.GossipConfig.from_run(run), start, FLOAT32, OuterSGD(1.0))
    models_ND = torch.tensor([[0, 5, -1], [0, 5, 0], [0, 5, 1], [0.5, 5, 0.5]])
    updates = {}
    for member, model_D in zip(run.members, models_ND, strict=True):
        replica.state = replace(start, parameters_D=model_D)
        updates[member.name] = FLOAT32.read(replica.closing_update(start), start.layout)
    ledger = LedgerFields(1, run.training.inner_steps, 0, 0, bytes(32), bytes(32))
    candidates = RoundCandidates(UpdatePipeline.from_run(run), start, updates, 1, ledger)
    feed = Feed(TensorDataset(torch.zeros(8)), 4)
    panel = {name: UpdateJudge(run, model, loss, feed, {}).judge for name in [*updates][:judges]}
    state, _ = InProcessScreening(run).step(candidates, panel)
    assert (loss([state.parameters_D], None) < 0.1) == bool(judges)


def trainer_losses(folder, submit):
    jobs = SimpleNamespace(submit=lambda _, __, *job: submit(*job), cancel=lambda *_: None)
    effects = SimpleNamespace(stopped=False, in_thread=lambda work, then: then(work()))
    return TrainerLosses(folder, jobs, effects)


def test_the_trainer_measures_with_running_statistics_and_restores_its_model(tmp_path):
    model = nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(1, affine=False))
    model[0].weight.requires_grad_(False)
    run = local_run(4, gossip={}, screening={})
    start = initial_state(model, run)
    feed = Feed(TensorDataset(torch.zeros(8, 1)), 4)
    probe = MixProbe(run, model, lambda m, batch: m(batch[0]).mean(), feed, start.initial_values)
    losses = trainer_losses(tmp_path, lambda job, done: done(run_to_end(probe.run_job(job))))
    shifted = [replace(start, parameters_D=torch.tensor([bias])) for bias in (1.0, 5.0)]
    answers = []
    losses.measure(screen.Measurement(shifted, 2, bytes(32)), answers.append)
    assert answers == [[pytest.approx([bias] * 2, rel=1e-4) for bias in (1.0, 5.0)]]
    assert initial_state(model, run).root() == start.root()
    assert model[1].training


@pytest.mark.parametrize(("biases", "counts"), [((0.0, 5.0), (0, 4)), ((0.0, 0.0), (0, 0))])
def test_the_trainer_replaces_batches_whose_loss_is_zero_at_every_model(biases, counts, tmp_path):
    model = nn.Linear(1, 1)
    model.weight.requires_grad_(False)
    run = local_run(4, gossip={}, screening={})
    start = initial_state(model, run)
    feed = Feed(TensorDataset(torch.arange(64.0) % 2), 1)
    probe = MixProbe(
        run, model, lambda m, batch: m.bias[0] * batch[0][0], feed, start.initial_values
    )
    losses = trainer_losses(tmp_path, lambda job, done: done(run_to_end(probe.run_job(job))))
    shifted = [replace(start, parameters_D=torch.tensor([bias])) for bias in biases]
    answers = []
    losses.measure(screen.Measurement(shifted, 4, bytes(32)), answers.append)
    assert tuple(sum(map(bool, each)) for each in answers[0]) == counts


def test_each_measurement_is_answered_once_if_the_trainer_fails_hangs_or_declines(tmp_path):
    jobs, answers = [], []
    asked = screen.Measurement([], 1, bytes(32))
    losses = trainer_losses(tmp_path, lambda _, done: jobs.append(done))
    for result in (None, b""):
        losses.measure(asked, answers.append)
        jobs.pop()(result)
    losses.measure(asked, answers.append)
    assert (answers, jobs) == ([FAILED, NO_LOSS, NO_LOSS], [])
    losses = trainer_losses(tmp_path, lambda _, done: jobs.append(done))
    losses.measure(asked, answers.append)
    losses.stop("closing")
    jobs.pop()(None)
    assert answers[3:] == ["closing"]


@pytest.mark.parametrize("rule", ["clip", "nearest"])
def test_two_neighbours_that_each_break_the_loss_never_reach_the_model(rule):
    member = ScreeningPeer(byzantine=2, rule=rule, loss=lambda harm: math.nan if harm else 1.0)
    for _ in range(4):
        assert not member.mix(x=HARMFUL, y=HARMFUL).unchecked
        assert member.harm == 0
