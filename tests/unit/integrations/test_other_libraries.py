"""Scripts with Opacus, timm and torchdata train as they do alone, also across a restart."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import torchbft
from checks import raises
from judging_node import JudgingNode
from plain_member import classification_loss as loss
from plain_member import take_step
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError, MisuseError, StorageError, UnfinishedError
from torchbft.primitives.screening import Screening
from torchbft.primitives.site_lists import load_lists
from torchbft.pytorch.round.script import privacy, secret_generators
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.train import train_with
from torchbft.tensors.pipeline import UpdatePipeline

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

ROUNDS, STEPS, BATCH = 4, 3, 16
TOKENS = torch.randint(5, (96, 2), generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(TOKENS, TOKENS[:, 0] % 2)
TRAINING = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH}
RUN = local_run(training=TRAINING, data={"mode": "private"})


class Classifier(nn.Module):
    """Most rows of its table are unused, and a buffer follows the data."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Embedding(50, 4), nn.Flatten(), nn.Linear(8, 2))
        self.register_buffer("total", torch.zeros(()))

    def forward(self, tokens):
        self.total += tokens.sum()
        return self.layers(tokens)


def made_private(sampling=None, **options):
    from opacus import PrivacyEngine

    model, engine = Classifier(), PrivacyEngine(accountant="rdp")
    parts = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(DATA, BATCH, generator=sampling),
        **options,
        noise_multiplier=1.0,
        max_grad_norm=1.0,
    )
    return engine, *parts


def counted(engine):
    return sum(steps for *_, steps in engine.accountant.history)


def test_a_void_round_does_not_lengthen_a_private_members_epochs(tmp_path):
    engine, model, optimizer, loader = made_private()
    node = SoloNode(RUN, void=[1])
    swarm = torchbft.Swarm(RUN, node, model, [optimizer], private=True, folder=tmp_path)
    with raises(UnfinishedError, "too-few-epochs"), swarm:
        for _ in range(ROUNDS * STEPS // len(loader)):
            for batch in swarm.epoch(loader):
                take_step(model, optimizer, batch)
    assert counted(engine) == ROUNDS * STEPS


@pytest.mark.parametrize("is_poisson", [True, False])
def test_a_wrapped_loader_is_private_if_it_reads_the_poisson_loader(is_poisson, tmp_path):
    class Wrapped:
        def __iter__(self):
            return iter(loader if is_poisson else DataLoader(DATA, BATCH))

    _, model, optimizer, loader = made_private()
    swarm = torchbft.Swarm(RUN, SoloNode(RUN), model, [optimizer], private=True, folder=tmp_path)
    with nullcontext() if is_poisson else raises(MisuseError, "sampling-not-private"):
        while not swarm.over:
            for batch in swarm.epoch(Wrapped()):
                take_step(model, optimizer, batch)
    assert swarm.state.inner_step == is_poisson * ROUNDS * STEPS


def train_privately(folder, node, crash=None, run=RUN, prepare=lambda swarm: None):
    engine, model, optimizer, loader = made_private()
    swarm = torchbft.Swarm(run, node, model, [optimizer], private=True, folder=folder)
    prepare(swarm)
    for batch in swarm.batches(loader):
        if swarm.ledger_round == crash:
            break
        take_step(model, optimizer, batch)
    return swarm.state, counted(engine)


def test_epsilon_covers_every_step_that_was_sent_even_in_a_void_round(tmp_path):
    state, steps = train_privately(tmp_path, SoloNode(RUN, void=[1, 2]), crash=3)
    assert (state.inner_step, steps) == (STEPS, 3 * STEPS)
    state, steps = train_privately(tmp_path, SoloNode(RUN, resume=state))
    assert steps == (ROUNDS + 2) * STEPS
    assert train_privately(tmp_path, SoloNode(RUN, resume=state))[1] == steps

    (tmp_path / privacy.ACCOUNTANT_FILE).write_bytes(b"damaged")
    with raises(StorageError, "corrupt-file"):
        train_privately(tmp_path, SoloNode(RUN, resume=state))


class PrivateTask(torchbft.Task):
    def __init__(self, model, optimizer, loader, loss):
        self.parts, self.train_set = (model._module, optimizer, loss), loader

    def build_model(self):
        return self.parts[0]

    def build_optimizer(self, model):
        return self.parts[1]

    def loss(self, model, batch, rng):
        return self.parts[2](model, batch)

    def evaluate(self, model):
        return 1.0, None


def secret_draws(way, has_generators, monkeypatch):
    """Return the noise and the batches of a script that seeds all it can, in every step."""
    from opacus.optimizers import optimizer as opacus

    drawn = []
    generate = opacus._generate_noise
    generators = [torch.Generator(), torch.Generator()] if has_generators else [None, None]
    _, model, optimizer, loader = made_private(generators[0], noise_generator=generators[1])

    def seeding_loss(model, batch):
        drawn.append(batch[0])
        for each in filter(None, (*generators, torch.default_generator)):
            each.manual_seed(0)
        return loss(model, batch)

    with monkeypatch.context() as patch:
        patch.setattr(
            opacus, "_generate_noise", lambda **x: drawn.append(generate(**x)) or drawn[-1]
        )
        node = SoloNode(RUN, void=[1])
        if way == "task":
            train_with(
                PrivateTask(model, optimizer, loader, seeding_loss), node, RUN, peer=node.peer
            )
            return drawn
        with torchbft.join(RUN, model, optimizer, link=node, private=True) as swarm:
            for batch in swarm.batches(loader) if way == "batches" else loader:
                optimizer.zero_grad()
                seeding_loss(model, batch).backward()
                optimizer.step()
                if way == "step":
                    swarm.step()
    return drawn


@pytest.mark.parametrize(
    ("way", "is_secret"), [("batches", True), ("step", True), ("task", True), ("step", False)]
)
@pytest.mark.parametrize("has_generators", [False, True])
def test_no_noise_and_no_batch_repeats_with_the_same_script_and_keys(
    way, is_secret, has_generators, monkeypatch
):
    if not is_secret:
        monkeypatch.setattr(secret_generators.SecretGenerators, "renew", lambda *_: None)
    drawn = [x for _ in range(2) for x in secret_draws(way, has_generators, monkeypatch)]
    assert len(drawn) > 40
    assert (len({x.numpy().tobytes() for x in drawn}) == len(drawn)) == is_secret


@pytest.mark.parametrize("sampler", ["used", "hidden", "unused"])
def test_a_step_loop_sends_an_update_only_if_its_sampler_drew_the_batches(sampler):
    def parts():
        _, model, optimizer, loader = made_private(torch.Generator())
        return model, optimizer, {} if sampler == "hidden" else {"train": loader}, lambda: loader

    model, optimizer, loaders, hidden = parts()
    read = (lambda: DataLoader(DATA, BATCH)) if sampler == "unused" else hidden
    node = SoloNode(RUN)
    expected = nullcontext() if sampler == "used" else raises(MisuseError, "sampling-not-private")
    with expected, torchbft.join(RUN, model, optimizer, link=node, private=True) as swarm:
        for batch in read():
            take_step(model, optimizer, batch)
            swarm.step()
    assert bool(node.swarm.payloads) == (sampler == "used")
    assert bool(loaders) == (sampler != "hidden")


@pytest.mark.parametrize("source", [DATA, DataLoader(DATA, BATCH)], ids=["dataset", "loader"])
def test_other_batches_than_the_poisson_samplers_are_rejected(source):
    _, model, optimizer, _ = made_private()
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    with raises(MisuseError, "sampling-not-private"):
        swarm.batches(source)


def test_a_generator_that_cannot_be_seeded_is_rejected():
    _, model, optimizer, _ = made_private(noise_generator=object())
    with raises(ConfigError, "generator-not-secret"):
        torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)


def test_no_update_is_sent_unless_the_accountant_is_saved(tmp_path, monkeypatch):
    def full_disk(*_):
        raise OSError("no space left")

    monkeypatch.setattr(privacy, "save_value", full_disk)
    train_privately(tmp_path, node := SoloNode(RUN), crash=2)
    assert (node.swarm.payloads, len(node.swarm.abstentions)) == ({}, 2)


def test_an_update_has_the_plain_models_names_and_nothing_without_noise(caplog):
    state, _ = train_privately(None, node := SoloNode(RUN))
    assert set(state.layout.specs) == set(Classifier().state_dict())
    for payload in node.swarm.payloads.values():
        layout = UpdatePipeline.from_run(RUN).codec.read(payload, state.layout).layout
        assert (bool(layout.idle), "total" in layout.slices) == (False, False)
    assert "'total' changes without" in caplog.text


@pytest.mark.parametrize("public", [False, True])
def test_a_private_member_judges_only_on_public_data(public, tmp_path):
    run = replace(RUN, screening=Screening())
    node = JudgingNode(run)
    train_privately(None, node, None, run, lambda x: x.score_with(loss, DATA, public=public))
    assert [bool(scores) for scores in node.scores] == [public] * ROUNDS


@pytest.mark.parametrize("loop", ["batches", "step"])
def test_a_step_that_is_split_to_save_memory_counts_once(loop):
    from opacus.utils.batch_memory_manager import wrap_data_loader

    engine, model, optimizer, loader = made_private()
    small = wrap_data_loader(data_loader=loader, max_batch_size=4, optimizer=optimizer)
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    for batch in swarm.batches(small) if loop == "batches" else ():
        take_step(model, optimizer, batch)
    while loop == "step" and swarm.begin():
        for batch in small:
            take_step(model, optimizer, batch)
            if not swarm.step():
                break
    assert counted(engine) == ROUNDS * STEPS


@pytest.mark.parametrize("public", [False, True])
@pytest.mark.parametrize("step", [0, 1], ids=["before the loop", "within a round"])
def test_a_private_member_has_a_class_prior_only_of_public_labels(public, step):
    _, model, optimizer, loader = made_private()
    add_prior = partial(torchbft.ClassPrior, model, DATA.tensors[1], public=public)
    if step == 0:
        add_prior()
    swarm = torchbft.join(RUN, model, optimizer, link=(node := SoloNode(RUN)), private=True)
    with nullcontext() if public else raises(MisuseError, "prior-not-private"):
        for count, batch in enumerate(swarm.batches(loader), 1):
            if count == step:
                add_prior()
            take_step(model, optimizer, batch)
    assert bool(node.swarm.payloads) == public


@pytest.mark.parametrize("is_private", [False, True])
def test_a_private_member_announces_no_class_names(is_private, tmp_path, monkeypatch):
    monkeypatch.setattr(DATA, "classes", ["flu", "tuberculosis"], raising=False)
    _, model, optimizer, loader = made_private()
    if not is_private:
        optimizer = torch.optim.SGD((model := Classifier()).parameters(), 0.1)
    node = SoloNode(RUN)
    node.compares_setup = True
    with torchbft.Swarm(RUN, node, model, [optimizer], private=True, folder=tmp_path) as swarm:
        take_step(model, optimizer, next(swarm.batches(loader)))
    assert bool(load_lists(tmp_path)) == (not is_private)


def test_a_private_members_average_does_not_reveal_its_physical_batches():
    from opacus.utils.batch_memory_manager import BatchMemoryManager

    _, model, optimizer, loader = made_private()
    average, batches = torch.optim.swa_utils.AveragedModel(model), 0
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), keep={"average": average})
    options = {"data_loader": loader, "max_physical_batch_size": 2, "optimizer": optimizer}
    with BatchMemoryManager(**options) as split:
        for batch in swarm.batches(split):
            take_step(model, optimizer, batch)
            average.update_parameters(model)
            batches += 1
    assert swarm.state.average_updates["average"] == swarm.state.inner_step < batches


def test_a_private_optimizer_needs_an_accountant():
    engine, model, optimizer, _ = made_private()
    optimizer.attach_step_hook(None)
    with raises(ConfigError, "accountant-missing"):
        torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    keep = {"accountant": engine.accountant}
    torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True, keep=keep).leave()


def test_joining_before_the_optimizer_is_private_sends_nothing():
    _, model, optimizer, loader = made_private()
    node = SoloNode(RUN)
    swarm = torchbft.join(RUN, model, optimizer.original_optimizer, link=node, private=True)
    with raises(MisuseError, "optimizer-not-private"):
        for batch in swarm.batches(loader):
            take_step(model, optimizer, batch)
    assert node.swarm.payloads == {}


def test_an_older_checkpoint_does_not_rewind_the_accountant(tmp_path):
    state, _ = train_privately(tmp_path, SoloNode(RUN), crash=2)
    engine, model, optimizer, loader = made_private()
    node = SoloNode(RUN, resume=state)
    swarm = torchbft.Swarm(RUN, node, model, [optimizer], private=True, folder=tmp_path)
    engine.accountant.history = []
    for batch in swarm.batches(loader):
        assert swarm.model.total == 0
        take_step(model, optimizer, batch)
    assert counted(engine) == ROUNDS * STEPS


@pytest.mark.integration
@pytest.mark.xdist_group("features")
@pytest.mark.usefixtures("warm_children")
def test_a_member_whose_updates_have_counted_does_not_start_its_accountant_over(
    tmp_path, monkeypatch
):
    def train(stop, history=()):
        engine, model, optimizer, loader = made_private()
        engine.accountant.history = [*history]
        with torchbft.join("run.toml", model, optimizer) as swarm:
            for batch in swarm.batches(loader):
                if swarm.round == stop:
                    break
                take_step(model, optimizer, batch)
        return engine

    monkeypatch.chdir(tmp_path)
    init = f"init --name a --port {free_ports(1)[0]} --private --no-screening --rounds {ROUNDS}"
    assert main([*init.split(), "--inner-steps", str(STEPS)]) == 0
    spent = train(stop=2).accountant.history
    (tmp_path / "peers/a" / privacy.ACCOUNTANT_FILE).unlink()
    with raises(StorageError, "accountant-lost"):
        train(stop=None)
    assert counted(train(stop=None, history=spent)) == ROUNDS * STEPS


def test_audits_and_an_optimizer_without_noise_conflict_with_privacy():
    _, model, optimizer, _ = made_private()
    audited = local_run(training=TRAINING, data={"samples": len(DATA)}, audit={"rate": 1.0})
    with raises(ConfigError, "audit-reveals-noise"):
        torchbft.join(audited, model, optimizer, link=SoloNode(audited))
    optimizers = [optimizer, torch.optim.SGD(model.parameters(), lr=0.1)]
    with raises(ConfigError, "optimizer-not-private"):
        torchbft.join(RUN, model, optimizers, link=SoloNode(RUN), private=True)


@pytest.mark.parametrize("workers", [0, 1])
def test_timms_scheduler_and_a_stateful_loader_continue_after_a_restart(workers, tmp_path):
    from timm.scheduler import CosineLRScheduler
    from torchdata.stateful_dataloader import StatefulDataLoader

    def train(folder, crash=None, resume=None):
        model = Classifier()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        scheduler = CosineLRScheduler(optimizer, 20, warmup_t=3, t_in_epochs=False)
        loader = StatefulDataLoader(DATA, 12, num_workers=workers)
        node = SoloNode(RUN, resume=resume)
        swarm = torchbft.Swarm(
            RUN, node, model, [optimizer], [scheduler], private=True, folder=folder
        )
        for updates, batch in enumerate(swarm.batches(loader), 1):
            if swarm.round == crash:
                break
            take_step(model, optimizer, batch)
            scheduler.step_update(updates)
        return swarm.state

    restarted = train(tmp_path, resume=train(tmp_path, crash=2))
    assert restarted.root() == train(None).root()


class SeededByEpoch:
    def __init__(self, *, is_replaced):
        self.sample_rate = 0.5
        self.generator = torch.Generator()
        self._is_replaced = is_replaced

    def __iter__(self):
        if self._is_replaced:
            self.generator = torch.Generator()
        self.generator.manual_seed(0)
        yield torch.rand(len(DATA), generator=self.generator).lt(0.5).nonzero().flatten().tolist()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_batches_of_a_scripts_own_sampler_are_secret_or_not_sent(is_replaced):
    _, model, optimizer, _ = made_private()
    loader = DataLoader(DATA, batch_sampler=SeededByEpoch(is_replaced=is_replaced))
    node = SoloNode(RUN)
    seen = set()
    with torchbft.join(RUN, model, optimizer, link=node, private=True) as swarm:
        for batch in swarm.batches(loader):
            if swarm.ledger_round:
                break
            seen.add(str(batch))
            take_step(model, optimizer, batch)
    # On an accelerator, that seed is all of the secret.
    assert optimizer.generator.initial_seed() != torch.Generator().initial_seed()
    assert (len(seen), len(node.swarm.payloads)) == ((1, 0) if is_replaced else (STEPS, 1))
