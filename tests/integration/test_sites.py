"""Members as batch jobs, behind a mapped port, and in a real Jupyter kernel."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from checks import raises, wait_until
from torchbft.cli.main import main
from torchbft.errors import UnfinishedError
from torchbft.net.ports import free_ports
from torchbft.storage.lock import is_in_use, lock_holder
from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.usefixtures("warm_children")]

SETUP = """
import signal, time, torch, torchbft, torchbft.errors
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(64, 2))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.Adam(model.parameters())
seen, faults = [], []
def train(x):
    if swarm.round in faults:
        faults.clear()
        raise KeyboardInterrupt
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""
JOIN = """
swarm = torchbft.join("run.toml", model, optimizer, private=True, name="a")
swarm.on_round(seen.append)
"""
LOOP = "for (x,) in swarm.batches(data): train(x)\n"
REPORTING_LOOP = """
print(flush=True)
try:
    for (x,) in swarm.batches(data): train(x)
    print(swarm.over.status)
except torchbft.errors.UnfinishedError as error:
    print(error.code)
"""
STEP_LOOP = """
while not swarm.over:
    for (x,) in loader:
        train(x)
        swarm.step()
"""


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield tmp_path / "peers" / "a"
    if pid := lock_holder(tmp_path / "peers" / "a"):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def init(name="a", *options):
    assert main(["init", "--name", name, "--port", str(free_ports(1)[0]), *options]) == 0


def test_sigterm_ends_a_wait_although_the_handler_only_sets_a_flag(folder, monkeypatch):
    init("a", "--private")
    init("b")
    for line in ("request --name b", "admit run.toml b.request.toml --name a", "admit --name b"):
        assert main(line.split()) == 0
    (port,) = free_ports(1)
    monkeypatch.setenv("TORCHBFT_LISTEN", f"127.0.0.1:{port}")
    handler = "signal.signal(signal.SIGTERM, lambda *_: print('handled'))\n"
    script = SETUP + handler + JOIN + REPORTING_LOOP
    job = subprocess.Popen([*warm_python(), "-c", script], stdout=subprocess.PIPE, text=True)
    job.stdout.readline()
    socket.create_connection(("127.0.0.1", port)).close()
    job.terminate()
    assert job.communicate(timeout=60)[0].split() == ["handled", "node-stopped"]


def test_a_job_is_killed_requeued_left_and_stopped_from_another_host(folder, monkeypatch, capsys):
    def start():
        script = SETUP + JOIN + REPORTING_LOOP
        job = subprocess.Popen([*warm_python(), "-c", script], stdout=subprocess.PIPE, text=True)
        job.stdout.readline()
        return job

    init("a", "--private", "--rounds", "100000")
    job = start()
    assert main(["status", "--alive"]) == 0
    os.kill(lock_holder(folder), signal.SIGKILL)
    assert job.communicate(timeout=60)[0].split() == ["node-exited"]
    wait_until(lambda: not is_in_use(folder, "starting"))
    assert main(["status", "--alive"]) == 1
    capsys.readouterr()
    main(["status", "--json"])
    assert json.loads(capsys.readouterr().out)["phase"] == "not running"

    with monkeypatch.context() as patch:
        patch.setattr("torchbft.storage.lock._recorded_pid", lambda _: None)
        for command, status in (("leave", "node-stopped"), ("stop", "finished")):
            job = start()
            assert main([command]) == 0
            assert job.communicate(timeout=60)[0].split() == [status]


def test_a_notebook_repeats_its_cells(folder):
    from jupyter_client.manager import run_kernel

    init("a", "--private", "--rounds", "6", "--inner-steps", "2")
    with run_kernel() as kernel:

        def error_of(cell):
            reply = kernel.execute_interactive(cell, timeout=120, stop_on_error=False)
            return reply["content"].get("ename")

        assert [error_of(cell) for cell in (SETUP, JOIN, JOIN)] == [None] * 3
        for number in (1, 2):
            assert error_of(f"faults.append({number})\n{LOOP}") == "KeyboardInterrupt"
        loader = (
            "loader = torch.utils.data.DataLoader(data, batch_sampler=swarm.batch_sampler(data))"
        )
        assert error_of(f"{JOIN}{loader}\nswarm.on_round(lambda r: 1 / (r - 3))") is None
        assert error_of(STEP_LOOP) == "ZeroDivisionError"
        assert error_of(STEP_LOOP) is None
        assert (
            error_of("assert (swarm.over.status, seen) == ('finished', [*range(6)]), seen") is None
        )


def test_the_relay_imports_no_torch():
    code = (
        "import sys; from torchbft.cli.main import main\n"
        "assert main(['relay', 'http://127.0.0.1:1', '--founder', 'x']) == 2\n"
        "assert 'torchbft.net.relay.server' in sys.modules and 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_trainer_whose_node_gets_sigterm_saves_its_checkpoint(folder):
    import transformers

    from framework_members import SAMPLES, tiny_gpt2
    from torchbft.integrations.huggingface import SwarmCallback

    init("a", "--private", "--rounds", "100000", "--inner-steps", "2", "--batch-size", "8")
    callback = SwarmCallback("run.toml")
    callback.on_round(lambda n: os.kill(lock_holder(folder), signal.SIGTERM) if n == 1 else None)
    handler = signal.getsignal(signal.SIGTERM)
    options = {"use_cpu": True, "save_strategy": "no", "enable_jit_checkpoint": True}
    arguments = transformers.TrainingArguments("out", report_to=[], **options)
    trainer = transformers.Trainer(
        tiny_gpt2(), arguments, train_dataset=SAMPLES, callbacks=[callback]
    )
    try:
        with raises(UnfinishedError, "node-stopped"):
            trainer.train()
    finally:
        signal.signal(signal.SIGTERM, handler)
    step = callback.swarm.inner_step
    assert (folder.parents[1] / f"out/checkpoint-{step}/model.safetensors").exists()
