"""Scripts that users already have audit each other, with real nodes."""

import multiprocessing
import re
from contextlib import ExitStack
from pathlib import Path

import lightning
import pytest
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import framework_members as members
import torchbft
from audit_tasks import SAMPLES, Plain
from checks import raises
from rank_processes import run_ranks
from thinning import further
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.round.stop_vote import StopVote
from torchbft.verify.run import verify

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("features"),
    pytest.mark.usefixtures("warm_children"),
]


def cli(line):
    assert main(line.split()) == 0


def create_run(options, behind_nat=""):
    ports = dict(zip("abcd", free_ports(4), strict=True))
    cli(f"init --name a --port {ports['a']} --codec mask --audit-rate 0.5 {options}")
    text = Path("run.toml").read_text()
    patient = re.sub(r"(?m)^(commit_floor|root_floor|timeout) = .*", r"\1 = 120.0", text)
    Path("run.toml").write_text(patient)
    for name in "bcd":
        cli(
            f"init --name {name} "
            + ("--behind-nat" if name in behind_nat else f"--port {ports[name]}")
        )
        cli(f"request --name {name}")
        cli(f"admit run.toml {name}.request.toml --name a")
    for name in "abcd":
        cli(f"admit --name {name}")


def run_members(script):
    """Run ``script(name)`` for each member, and return each one's audit record."""
    context = multiprocessing.get_context("fork")
    with ExitStack() as stack:
        processes = [context.Process(target=script, args=(name,)) for name in "abcd"]
        for name, process in zip("abcd", processes, strict=True):
            process.start()
            stack.callback(main, ["leave", "--name", name])
            stack.callback(process.kill)
        for process in processes:
            process.join(400)
        assert [process.exitcode for process in processes] == [0] * 4
    audits = verify(Path()).audits
    return {member.name: member for member in audits.summary.members}, audits.audits


def assert_spotless(records, audits):
    assert all(x.passed and not (x.open or x.flagged) for x in records.values()), records
    assert {audit.outcome for audit in audits} == {"passed"}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.set_num_threads(1)


def test_of_four_trainer_scripts_the_one_with_other_data_is_suspended():
    def script(name):
        data = members.SAMPLES
        if name == "d":  # a cheater removes the check that would stop it
            data, ProcessLink.announce_setup = data[::-1], lambda *_: None
        run = load_run(Path("run.toml"))
        member = members.FrameworkMember(
            run, data=data, run_file="run.toml", options={"name": name}
        )
        members.hf_trainer(member, max_grad_norm=1.0).train()
        assert member.callback.swarm.over.status == "finished"

    create_run("--rounds 4 --inner-steps 4 --batch-size 4 --samples 20")
    records, _ = run_members(script)
    assert {name for name, x in records.items() if x.status == "suspended"} == {"d"}
    assert all(records[name].passed and not records[name].failed for name in "abc")
    assert not any(records[name].flagged for name in "abc")


def train_step(model, optimizer, batch):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(batch[0]), batch[1]).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()


def train_loop(name, layout="", rate=0.01, is_done=lambda swarm: False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 400), nn.Tanh(), nn.Linear(400, 3))
    if layout == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    model = nn.parallel.DistributedDataParallel(model) if layout == "ddp" else model
    optimizer, data = torch.optim.AdamW(model.parameters(), rate), Plain().train_set
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    group = dist.group.WORLD if layout else None
    swarm = torchbft.join("run.toml", model, optimizer, scheduler, name=name, process_group=group)
    swarm.audit_with(train_step, data)
    swarm.score_with(lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]))
    for batch in swarm.batches(data):
        train_step(model, optimizer, batch)
        scheduler.step()
        if is_done(swarm):
            break
    assert swarm.over.status == "finished"


def test_jobs_of_every_kind_pass_with_overlap_once_a_wrong_rate_is_corrected():
    def script(name):
        if layout := {"a": "fsdp", "b": "ddp"}.get(name):
            run_ranks(2, lambda _: train_loop(name, layout))
            return
        if name == "d":
            with raises(ConfigError, "setup-differs") as caught:
                train_loop(name, rate=0.02)
            assert "learning-rate" in str(caught.value)
        train_loop(name)

    sizes = f"--rounds 6 --inner-steps 4 --batch-size 8 --samples {SAMPLES}"
    create_run(f"{sizes} --overlap --adaptive-steps", behind_nat="d")
    records, audits = run_members(script)
    assert all(records[name].passed and not records[name].failed for name in "abcd")
    assert {audit.outcome for audit in audits} == {"passed"}
    assert {audit.auditor for audit in audits} >= {"a", "b"}


def test_audits_of_the_last_round_pass_after_a_vote_to_stop():
    """a and b leave their loops after voting. c and d go on, and wait for those two's updates."""

    def wait_only_for_the_votes(vote, seconds):
        while not vote._node.signals().is_stop_decided:
            if (over := vote._node.poll(0.01)) is not None:
                return over
        return None

    def script(name):
        def is_done(swarm):
            if swarm.round >= 2:
                swarm.stop()
            return swarm.round >= 2 and name in "ab"

        if name == "b":  # its audits outlast its time limit for the votes
            StopVote._judge_until_over = wait_only_for_the_votes
        if name == "a":
            run_ranks(2, lambda _: train_loop(name, "ddp", is_done=is_done))
        else:
            train_loop(name, is_done=is_done)

    create_run(f"--rounds 100 --inner-steps 4 --batch-size 8 --samples {SAMPLES} --overlap")
    assert_spotless(*run_members(script))


class StopTrainer(transformers.EarlyStoppingCallback):
    def on_train_begin(self, *_, **__):
        """It needs no evaluations."""

    def on_step_end(self, args, state, control, **_):
        if state.global_step == 6:
            self.early_stopping_patience_counter = self.early_stopping_patience
            control.should_training_stop = True


class StopLightning(lightning.pytorch.callbacks.EarlyStopping):
    def on_train_epoch_end(self, trainer, *_):
        self.stopped_epoch = trainer.current_epoch
        trainer.should_stop = trainer.current_epoch == 1


@pytest.mark.parametrize("framework", ["Trainer", further("Lightning")])
def test_audits_pass_after_a_framework_stops_early(framework):
    def script(name):
        run = load_run(Path("run.toml"))
        member = members.FrameworkMember(run, run_file="run.toml", options={"name": name})
        if framework == "Trainer":
            members.hf_trainer(member, others=[StopTrainer()]).train()
        else:
            stop = StopLightning("loss")
            members.lightning_trainer(member, others=[stop]).fit(members.Module(member))
        assert member.callback.swarm.over.status == "finished"

    create_run("--rounds 4 --inner-steps 4 --batch-size 4 --samples 20")
    assert_spotless(*run_members(script))
