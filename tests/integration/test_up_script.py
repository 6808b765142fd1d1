"""``torchbft up SCRIPT``, with real processes."""

import json
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

from checks import raises
from torchbft.cli.main import main
from torchbft.local.scripts import launcher, probe
from torchbft.local.scripts.launcher import Script, member_environment
from torchbft.local.scripts.verdict import NO_METRIC
from torchbft.local.swarm import SwarmPlan
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.loading.rehearsal import Rehearsal
from torchbft.report.run_view import load_run_view
from torchbft.storage.lock import is_in_use
from warm_python import WITH_FRAMEWORKS, forking_popen, warm_python

pytestmark = pytest.mark.integration

LOOP = """
import sys, torch, torchbft
from torch.nn.functional import cross_entropy
x = torch.randn(1500, 10)
y = x.argmax(1)
model = torch.nn.Linear(10, 10)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
swarm = torchbft.join("run.toml", model, optimizer)
swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))
swarm.on_round(lambda _: {"error": (model(x[1000:]).argmax(1) != y[1000:]).float().mean().item()})
for inputs, labels in swarm.batches(torch.utils.data.TensorDataset(x[:1000], y[:1000])):
    assert swarm.round < int(sys.argv[1])
    optimizer.zero_grad()
    cross_entropy(model(inputs), labels).backward()
    optimizer.step()
"""
FRAMEWORKS = """
import sys, torch
from torch.nn.functional import cross_entropy
data = [{"x": x, "labels": x.argmax()} for x in torch.randn(200, 4)]
net = torch.nn.Linear(4, 4)
if sys.argv[1] == "lightning":
    import lightning
    from torchbft.integrations.lightning import SwarmCallback
    class Model(lightning.LightningModule):
        def training_step(self, batch, _): return cross_entropy(net(batch["x"]), batch["labels"])
        def validation_step(self, batch, _): self.log("eval_loss", self.training_step(batch, _))
        def configure_optimizers(self): return torch.optim.SGD(self.parameters(), lr=0.1)
    model = Model()
    model.net = net
    trainer = lightning.Trainer(callbacks=[SwarmCallback("run.toml")], logger=False)
    trainer.fit(model, *[torch.utils.data.DataLoader(data, 32)] * 2)
else:
    from transformers import Trainer, TrainingArguments
    from torchbft.integrations.huggingface import SwarmCallback
    class Model(torch.nn.Module):
        def forward(self, x, labels): return {"loss": cross_entropy(self.net(x), labels)}
    model = Model()
    model.net = net
    settings = {"learning_rate": 0.01, "per_device_train_batch_size": 32, "eval_strategy": "epoch"}
    sets = {"train_dataset": data, "eval_dataset": data, "callbacks": [SwarmCallback("run.toml")]}
    Trainer(model, TrainingArguments("out", **settings), **sets).train()
"""


@pytest.fixture
def up(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)

    def run(source, options):
        Path("train.py").write_text(source)
        code = main(["up", "train.py", "--out", "run", "--json", *options.split()])
        assert not any(is_in_use(lock.parent) for lock in Path("run").rglob("lock"))
        out, err = capfd.readouterr()
        return code, out and json.loads(out), err

    return run


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_up_forecasts_the_members_needs_and_shows_progress_within_a_round(up, monkeypatch):
    shown = Path("shown").absolute()
    progress = launcher._progress

    def watched(directory):
        if "3 of 5 batches done" in (line := progress(directory)):
            shown.touch()
        return line

    monkeypatch.setattr(launcher, "PROGRESS_SECONDS", 0.5)
    monkeypatch.setattr(launcher, "_progress", watched)
    pause = f"""\
    import os, time
    while swarm.batch_index == 3 and not os.path.exists({str(shown)!r}): time.sleep(0.1)
"""
    code, _, err = up(LOOP + pause, "--peers 2 --rounds 2 --inner-steps 5 -- 99")
    assert code == 0, err
    assert err.index("the 2 members need about") < err.index("round 0 of 2, 3 of 5 batches done")


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_a_script_is_compared_together_attacked_and_alone(up):
    save = "for path in sys.argv[2:]: open(path, 'w').write(swarm.state.root().hex())\n"
    options = "--rounds 10 --alpha 0.3 --attack sign_flip --alone --link 1000"
    code, result, err = up(LOOP + save, f"{options} -- 99 model.pt {{name}}.pt {{out}}/model.pt")
    assert code == 0, err
    final = {label: points[-1][1] for label, points in result["metrics"]["error"].items()}
    assert max(final["together"], final["attacked"], final["pooled"]) < final["alone"]
    assert result["verdict"]["answer"] == "join"
    assert len({site["alone"] for site in result["sites"]["sites"]}) > 1, "each has its own part"
    assert "left out while peer-4 attacks" in Path(result["report"]).read_text()
    seconds = {label: run["seconds"] for label, run in result["times"].items()}
    assert seconds["alone_same_time"] == seconds["pooled"]
    assert seconds["pooled"] == pytest.approx(seconds["together"], rel=0.05)

    kept = ("model.pt", "peer-1.pt", "run/outputs/peer-1/model.pt")
    assert {Path(path).read_text() for path in kept} == {result["root"]}
    assert Path("run/attacked/outputs/peer-1/model.pt").read_text() != result["root"]
    attacked = load_run_view(Path("run/attacked")).rounds()
    assert sum(ended.weights.get("peer-4", 0) for ended in attacked) < 0.2 * len(attacked)
    assert result["health"]["attacked"]["protected"]["state"] == "yes"
    findings = (x for run in result["health"].values() for x in run["findings"])
    assert {x["member"] for x in findings if x["code"] in ("opposed", "reversed")} == {"peer-4"}
    assert result["health"]["together"]["learning"]["state"] == "yes"
    assert "[peer-1] peer-1 " in err
    assert "[peer-2]" not in err
    assert "peer-2 " in Path("run/peers/peer-2/trainer.log").read_text()
    view = load_run_view(Path("run"))
    for number in range(10):
        losses = [peer.rounds[number].judged_loss for peer in view.peers.values()]
        assert sum(map(bool, losses)) >= 3, "three verdicts decide, so the last judge may be spared"
    assert all(cost.judging for cost in view.measured_costs())
    assert any("manual_seed" in note for note in result["notes"])
    assert result["init_command"] in Path(result["report"]).read_text()
    assert main(shlex.split(result["init_command"].replace("NAME", "a"))[1:]) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_each_site_gets_its_own_answer_and_a_callback_saves_the_agreed_model(up):
    flip = 'y = 9 - y if sys.argv[2] == "<odd>" else y\n'
    save = "swarm.on_round(lambda _: torch.save(model.state_dict(), sys.argv[3]))\n"
    script = LOOP.replace("model = ", flip + "model = ").replace("for inputs", save + "for inputs")
    sites = "--each north --each <odd> --member-weight north=9 --member-weight peer-2=1"
    code, result, err = up(script, f"--rounds 8 --alone {sites} -- 99 {{each}} {{out}}/model.pt")
    assert code == 0, err
    north, odd = result["sites"]["sites"]
    assert (north["name"], odd["name"]) == ("north", "<odd>")
    assert north["weight"] == pytest.approx(0.9)
    assert max(odd["alone"], odd["tuned"]) < odd["together"] / 2
    assert odd["remedies"]
    assert "<odd>" in result["verdict"]["reason"]
    page = Path(result["report"]).read_text()
    assert ("&lt;odd&gt;" in page, "<odd>" in page) == (True, False)
    saved = [torch.load(f"run/outputs/peer-{number}/model.pt") for number in (1, 2)]
    torch.testing.assert_close(*saved)


SITES = """
import sys, torch, torchbft
site, unit = sys.argv[1].split(":")
data = torch.utils.data.TensorDataset(torch.randn(64, 2))
data.feature_names = ["age", "weight"] if site == "north" else ["age", "weight", "ward"]
model = torch.nn.Linear(2, 1)
model.register_buffer("scale", torch.tensor(float(len(site))))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for (x,) in torchbft.join("run.toml", model, optimizer, same={"unit": unit}).batches(data):
    optimizer.zero_grad()
    model(x / model.scale).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_differences_are_shown_and_each_site_keeps_its_constants(up):
    code, _, err = up(SITES, "--rounds 1 --each north:kg --each east:lb -- {each}")
    assert code == 2
    assert 'unit: it is "kg" at north:kg, but "lb" at east:lb' in err
    assert "--local scale" in err
    shutil.rmtree("run")
    code, result, err = up(SITES, "--rounds 1 --each north:kg --each east:kg -- {each}")
    assert code == 0, err
    (difference,) = result["differences"]
    assert "some (1 in all) are at east:kg, but not at north:kg" in difference
    assert result["init_command"].endswith("--local scale")
    assert main(["export", "run", "--name", "peer-2", "--out", "east.safetensors"]) == 0
    assert load_file("east.safetensors")["scale"] == len("east")


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_a_long_job_is_measured_planned_and_rehearsed_briefly(up):
    code, result, err = up(LOOP, "--steps 50000 --link 0.5 -- 99")
    assert code == 0, err
    plan = result["plan"]
    assert (plan["parameters"], plan["link"], plan["assumed"]) == (110, 0.5, [])
    assert result["rounds_counted"] <= 10
    assert f"training.rounds = {plan['rounds']}" in result["unrehearsed"]
    assert "speed:" in Path(result["report"]).read_text()
    assert main(shlex.split(result["init_command"].replace("NAME", "a"))[1:]) == 0
    training = load_run(Path("run.toml")).training
    assert (training.rounds, training.inner_steps) == (plan["rounds"], plan["inner_steps"])


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
@pytest.mark.parametrize(
    ("argument", "option", "printed"),
    [
        ("", "", "--samples 1000"),
        (", private=True", "", "--private"),
        ("", "--private", "--private"),
    ],
)
def test_the_rehearsal_has_the_defences_of_the_printed_command(up, argument, option, printed):
    script = LOOP.replace("model, optimizer)", f"model, optimizer{argument})")
    code, result, err = up(
        script + "print(file=open('ends', 'a'))", f"--peers 1 --rounds 1 {option} -- 9"
    )
    assert code == 0, err
    assert printed in result["init_command"]
    assert load_run(Path("run/run.toml")).data.samples == 1000 * ("--samples" in printed)
    assert Path("ends").read_text() == "\n"


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_timing_a_script_takes_no_more_steps_than_its_job(up):
    limit = "    assert swarm.inner_step + swarm.batch_index < 24\n"
    code, result, err = up(LOOP + limit, "--steps 24 --peers 1 -- 99")
    assert (code, result and result["plan"]["steps"]) == (0, 24), err


@pytest.mark.slow
def test_the_trainer_and_lightning_share_a_split_dataset_and_no_checkpoint_and_tune(
    up, monkeypatch
):
    monkeypatch.setattr(subprocess, "Popen", forking_popen(warm_python(WITH_FRAMEWORKS)))
    options = "--rounds 2 --split --alone --link 1e6 --each lightning --each hf -- {each}"
    code, result, err = up(FRAMEWORKS, options)
    assert (code, result and result["rounds_counted"]) == (0, 2), err
    assert all(site["tuned"] < site["together"] for site in result["sites"]["sites"]), result
    assert {path.parent.name for path in Path("run/outputs").glob("*/*")} == {"peer-1", "peer-2"}


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["lightning", "hf"])
def test_a_framework_shows_its_loader_without_training(tmp_path, monkeypatch, framework):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(subprocess, "Popen", forking_popen(warm_python(WITH_FRAMEWORKS)))
    Path("train.py").write_text(FRAMEWORKS)
    plan = SwarmPlan(tmp_path / "run", "script")
    assert probe.data_of(plan, Script(Path("train.py"), [framework])).mode == "private"
    assert not [*Path().rglob("checkpoint*")]


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_a_crash_is_shown_once_and_stops_everything(up):
    code, _, err = up(LOOP, "--peers 2 -- 1")
    assert (code, err.count("Traceback"), err.count("AssertionError")) == (2, 1, 1), err
    assert "runpy" not in err


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_alpha_without_labels_gives_only_the_hint(up):
    code, _, err = up(LOOP.replace("y[:1000])", "x[:1000])"), "--peers 1 --alpha 0.3 -- 99")
    assert (code, "Traceback" in err, "no-class-labels" in err) == (2, False, True), err


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
@pytest.mark.parametrize(
    ("before", "in_loop", "remedy"),
    [
        ("if os.path.exists('saved'): model.weight.data.mul_(2)", "open('saved', 'w')", "{out}"),
        ("", "optimizer.param_groups[0]['lr'] *= 0.9", "swarm.run.training"),
    ],
    ids=["resumes", "fixed schedule"],
)
def test_an_unfair_comparison_gets_no_answer(up, before, in_loop, remedy):
    script = LOOP.replace("swarm = ", f"import os\n{before}\nswarm = ") + f"    {in_loop}\n"
    code, result, err = up(script, "--peers 1 --rounds 2 --alone -- 99")
    assert (code, result and result["verdict"]["answer"]) == (0, "cannot tell"), err
    assert remedy in result["verdict"]["reason"]
    assert NO_METRIC not in err


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
def test_a_missing_metric_is_reported_before_the_second_run(up):
    script = LOOP.replace("swarm.on_round", "")
    code, _, err = up(script, "--peers 1 --rounds 1 --alone -- 99")
    assert code == 0, err
    assert err[: err.index(NO_METRIC)].count("starting train.py as") == 1


@pytest.mark.slow
@pytest.mark.usefixtures("warm_children")
@pytest.mark.parametrize(
    ("old", "new", "ending"),
    [
        ("(inputs)", "(inputs * (torch.nan if swarm.round else 1))", (3, "halted")),
        ("batches(torch.utils.data.TensorDataset(x[:1000], y[:1000]))", "epoch([(x, y)] * 3)",
         (1, "stopped")),
    ],
    ids=["halts", "too few epochs"],
)  # fmt: skip
def test_a_run_that_does_not_finish_has_its_result_and_an_error_code(up, old, new, ending):
    code, result, err = up(LOOP.replace(old, new), "--peers 1 --rounds 3 --inner-steps 2 -- 99")
    assert (code, result and result["status"]) == ending, err


@pytest.mark.slow
def test_ctrl_c_stops_everything_without_a_traceback(up):
    interrupt = "    if swarm.round == 1 and swarm.batch_index == 0: os.kill(os.getppid(), 2)\n"
    code, _, err = up(f"import os{LOOP}{interrupt}", "--peers 1 --rounds 9999 -- 9999")
    assert (code, err.count("Traceback")) == (130, 0), err


@pytest.mark.parametrize(
    "options", ["--each a", "-- {each}", "--task digits", "--attack label_flip", "--alpha nan"]
)
def test_bad_options_start_nothing(up, options):
    assert up(LOOP, options)[0] == 2
    assert not Path("run").exists()


def test_members_get_their_own_arguments_and_take_the_gpus_in_turn(monkeypatch):
    script = Script(Path("train.py"), ["d/{index}/{each}", '{"a": 1}'], each=["x", "{name}"])
    assert script.arguments_of(1, "b", Path()) == ["d/1/{name}", '{"a": 1}']
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,2")
    assert [member_environment(i, 3, 2)["CUDA_VISIBLE_DEVICES"] for i in range(3)] == [*"525"]


@pytest.mark.parametrize("alpha", [0.0, 0.3])
def test_the_parts_of_a_loader_hold_each_sample_once(alpha):
    loader = DataLoader(TensorDataset(torch.arange(90), torch.arange(90) % 9))
    members = [Rehearsal(Path(), "", (index, 3), alpha, 0, None) for index in range(3)]
    with raises(ConfigError, "cannot-split"):
        members[0].on_batch()
    assert sorted(int(x) for one in members for x, _ in one.own_data(loader)) == [*range(90)]
