"""However a loop is written, judging leaves its training alone and finds a harmful update."""

import threading
from functools import partial

import pytest
import torch
from msgspec.structs import replace
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import node_swarm
import small_runs
import torchbft
from judging_node import KEEPS_ALL, JudgingNode, exactly
from loop_styles import BATCH, DTYPES, Script, Style, pairwise_styles
from torchbft import exact
from torchbft.features.scoring.trainer import loss_call
from torchbft.features.screening.trainer import gradient
from torchbft.features.screening.trainer.extension import ScreeningExtension
from torchbft.node import shutdown
from torchbft.primitives.runspec import dump_run
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.solo import SoloNode
from torchbft.verify.run import verify

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

NO_GRADIENT = "judges without a gradient"


run_of = partial(small_runs.run_of, private=True, rounds=2, inner_steps=6, batch_size=BATCH)


@pytest.fixture
def run_script(monkeypatch):
    monkeypatch.setattr(ScreeningExtension, "_expects_jobs", lambda self: True)

    def run_script(style, node_class):
        torch.compiler.reset()
        tables = {"screening": {}} if node_class is JudgingNode else {}
        run = run_of(accumulate=style.accumulate, **tables)
        node = node_class(run)
        script = Script(style)
        script.join(partial(torchbft.join, run, link=node, private=True))
        script.train()
        assert script.swarm.over.status == "finished"
        return script, node

    return run_script


@pytest.mark.parametrize(
    "style",
    [
        pytest.param(style, marks=[] if style.compiles == "nothing" else [pytest.mark.slow])
        for style in pairwise_styles()
    ],
    ids="-".join,
)
def test_training_is_bitwise_the_same_and_the_harmful_update_is_found(style, run_script, caplog):
    plain, _ = run_script(style, SoloNode)
    judged, node = run_script(style, JudgingNode)
    assert exactly(judged.model, judged.optimizer) == exactly(plain.model, plain.optimizer)
    assert node.accuses_the_reversed_update()
    assert judged.judged_in == {DTYPES.get(style.precision)}
    assert len(judged.graphs) == len(plain.graphs)
    assert bool(judged.graphs) == (style.compiles != "nothing")
    own = (text for logger, _, text in caplog.record_tuples if logger.startswith("torchbft"))
    warnings = [NO_GRADIENT in text for text in own]
    assert warnings == ([True] if style.accumulates == "main_grad" else [])


def test_without_loss_scaling_the_judge_notices_that_its_gradient_underflows(
    run_script, monkeypatch, caplog
):
    monkeypatch.setattr(gradient, "FLOAT16_SCALES", (1.0,))
    _, node = run_script(Style(precision="float16"), JudgingNode)
    assert NO_GRADIENT in caplog.text
    assert node.accuses_the_reversed_update()


def test_with_cached_casts_the_judge_notices_that_its_loss_ignores_the_weights(
    run_script, monkeypatch
):
    monkeypatch.setattr(loss_call.torch, "clear_autocast_cache", lambda: None)
    _, node = run_script(Style("step_in_autocast", "bfloat16"), JudgingNode)
    assert node.causes == ["no-signal"]


def test_a_judge_takes_the_gradient_of_a_model_in_exact_arithmetic(monkeypatch, caplog):
    monkeypatch.setattr(ScreeningExtension, "_expects_jobs", lambda self: True)
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    exact.convert(model, optimizer)
    inputs = torch.randn(256, 8)
    data = TensorDataset(inputs, (inputs[:, 0] > 0).long())
    run = run_of(screening={})
    node = JudgingNode(run)
    swarm = torchbft.join(run, model, optimizer, link=node)
    swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))
    for x, y in swarm.batches(data):
        with exact.arithmetic():
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
    assert NO_GRADIENT not in caplog.text
    assert node.accuses_the_reversed_update()


SAMPLE = [
    Style("step", "bfloat16", checkpoints="reentrant"),
    Style("steps", "float16"),
    Style("step_in_autocast", "bfloat16", checkpoints="nonreentrant"),
    Style("batches"),
]
ROUNDS = 3


def train_with_nodes(directory, monkeypatch, **tables):
    """The last member ascends in the last round. Return the scripts, and each round's model."""
    swarm = node_swarm.LocalSwarm(directory / "peers", timing=node_swarm.PATIENT)
    run = run_of(4, rounds=ROUNDS, aggregation={"rule": KEEPS_ALL}, **tables)
    run = replace(run, members=swarm.run.members, timing=swarm.run.timing)
    for name, keys in swarm.keys.items():
        run = run.signed(name, keys.identity)
    swarm.run = run
    (directory / "run.toml").write_text(dump_run(run))
    scripts = {name: Script(SAMPLE[site], site) for site, name in enumerate(swarm.names)}
    for script in scripts.values():  # so that the last round still has something to learn
        script.optimizer.param_groups[0]["lr"] /= 4
    models = []
    done = []

    def after_round(name, number):
        script = scripts[name]
        if name == swarm.names[0]:
            models.append(exactly(script.model))
        if name == swarm.names[-1] and number == ROUNDS - 2:
            script.optimizer.param_groups[0]["maximize"] = True

    def member(name, endpoint):
        join = partial(torchbft.join, run, link=ProcessLink(endpoint), private=True)
        scripts[name].join(join).on_round(partial(after_round, name))
        scripts[name].train()
        done.append(name)

    def trainer(name, endpoint, *_):
        return threading.Thread(target=member, args=(name, endpoint), daemon=True)

    async def story(swarm):
        shutdown.LINGER_SECONDS = 60.0
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: len(done) == len(scripts))

    monkeypatch.setattr(node_swarm, "Trainee", trainer)
    monkeypatch.setattr(shutdown, "LINGER_SECONDS", shutdown.LINGER_SECONDS)
    node_swarm.run_swarm(swarm, story)
    return [*scripts.values()], models


@pytest.mark.slow
def test_the_same_holds_with_real_nodes(tmp_path, monkeypatch):
    _, plain = train_with_nodes(tmp_path / "plain", monkeypatch)
    scripts, judged = train_with_nodes(tmp_path / "judged", monkeypatch, screening={})
    kept = [all(each.weights.values()) for each in verify(tmp_path / "judged").rounds]
    # The judges' secrets are random, so an honest update may be dropped before the attack.
    undisturbed = kept.index(False)
    assert undisturbed >= 1
    assert judged[:undisturbed] == plain[:undisturbed]
    assert verify(tmp_path / "judged").rounds[ROUNDS - 1].weights["peer-d"] == 0
    assert [x.judged_in for x in scripts] == [{DTYPES.get(x.precision)} for x in SAMPLE]
