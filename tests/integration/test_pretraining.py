"""``examples/pretrain.py`` in real processes, as its guide describes."""

import importlib.util
import io
import json
import multiprocessing
import os
import re
import signal
import subprocess
import sys
from contextlib import redirect_stdout, suppress
from functools import partial
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from transformers import AutoModelForCausalLM

from torchbft.cli.main import main as run_cli
from torchbft.net.ports import free_ports
from torchbft.primitives import telemetry
from torchbft.primitives.runspec import Timing, dump_run, load_run, new_member
from torchbft.pytorch.links.base import NodeLink
from torchbft.storage.peer_keys import PeerKeys
from warm_python import WITH_FRAMEWORKS, warm_python

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    pytest.mark.usefixtures("warm_children"),
]

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "pretrain.py"
ROUNDS, SECONDS = 4, 400
TEXT = "".join(f"{n} and {n % 7} make {n + n % 7}.\n" for n in range(400))
CONFIG = {
    **{"model_type": "llama", "hidden_size": 32, "intermediate_size": 70, "vocab_size": 256},
    **{"num_hidden_layers": 1, "num_attention_heads": 2, "tie_word_embeddings": True},
}
COMMON = ["--config", "config.json", "--length", "32", "--lr", "0.02"]
PORTS = []


@pytest.fixture
def example(tmp_path, monkeypatch):
    PORTS[:] = free_ports(10)
    monkeypatch.chdir(tmp_path)
    Path("corpus.txt").write_text(TEXT)
    Path("config.json").write_text(json.dumps(CONFIG))
    spec = importlib.util.spec_from_file_location("pretrain", SCRIPT)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    yield module
    for process in multiprocessing.active_children():
        process.kill()
    for status in tmp_path.glob("peers/*/status.json"):
        with suppress(ProcessLookupError):
            os.kill(json.loads(status.read_text())["pid"], signal.SIGKILL)


def launch(example, name, ranks, arguments, prepare=lambda rank: None):
    """Start ranks as torchrun would, but forked, which saves importing transformers in each."""
    port = PORTS.pop()

    def main(rank):
        place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "MASTER_PORT": port}
        os.environ.update({key: str(x) for key, x in place.items()}, MASTER_ADDR="127.0.0.1")
        torch.set_num_threads(1)
        prepare(rank)
        with open(f"{name}.{rank}.out", "a") as out, redirect_stdout(out):
            sys.exit(example.main([*COMMON, *arguments]))

    processes = [
        multiprocessing.get_context("fork").Process(target=main, args=(rank,))
        for rank in range(ranks)
    ]
    for process in processes:
        process.start()
    return processes


def exit_codes(processes):
    for process in processes:
        process.join(SECONDS)
    return [process.exitcode for process in processes]


def command(line):
    with redirect_stdout(io.StringIO()) as out:
        assert run_cli([*line.split(), "--json"]) == 0
    return json.loads(out.getvalue())


def create_run():
    ports = dict(zip("abcd", [PORTS.pop() for _ in range(4)], strict=True))
    sizes = f"--rounds {ROUNDS} --inner-steps 4 --batch-size 12 --samples 200"
    command(f"init --name a --port {ports['a']} --weights start.safetensors {sizes}")
    keys = {name: PeerKeys.create(Path("peers", name)) for name in ports}
    members = tuple(new_member(n, k.identity, k.voting, port=ports[n]) for n, k in keys.items())
    floors = ("commit_floor", "open_floor", "attest_floor", "root_floor", "first_round")
    timing = Timing(**dict.fromkeys(floors, float(SECONDS)))
    run = replace(load_run(Path("run.toml")), members=members, timing=timing, signatures=())
    for name, own in keys.items():
        run = run.signed(name, own.identity)
    Path("run.toml").write_text(dump_run(run))


def ascend(rank):
    torch.optim.AdamW = partial(torch.optim.AdamW, maximize=True)


def die_in_the_third_round(rank):
    submit = NodeLink.submit

    def submit_or_die(link, round, *rest):
        if (rank, round) == (1, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        submit(link, round, *rest)

    NodeLink.submit = submit_or_die


def test_members_of_four_world_sizes_survive_an_attacker_and_a_killed_rank(example):
    assert exit_codes(launch(example, "start", 2, ["--save-start", "start.safetensors"])) == [0, 0]
    create_run()

    def member(name):
        return ["run.toml", "--text", "corpus.txt", "--name", name]

    torchrun = [*warm_python(), "-m", "torch.distributed.run", "--nproc_per_node", "2"]
    torchrun += ["--master_port", str(PORTS.pop()), "--no-python", *warm_python(WITH_FRAMEWORKS)]
    torchrun += [SCRIPT, *COMMON, *member("b")]
    with open("b.0.out", "w") as out, subprocess.Popen(torchrun, stdout=out) as real:
        try:
            others = launch(example, "a", 1, [*member("a"), "--activation-checkpointing"])
            others += launch(example, "d", 4, member("d"), ascend)
            crashed = launch(example, "c", 3, member("c"), die_in_the_third_round)
            assert exit_codes(crashed) == [1, -signal.SIGKILL, 1]
            assert set(exit_codes([*launch(example, "c", 2, member("c")), *others])) == {0}
            assert real.wait(SECONDS) == 0
        finally:
            real.terminate()

    exported = command("export . --out model")
    for name in "abcd":
        assert f"finished: agreed root {exported['root']}" in Path(f"{name}.0.out").read_text()
    trace = telemetry.read_trace(Path("peers/a/trace.jsonl"))
    ended = [record for record in trace if isinstance(record, telemetry.RoundEnded)]
    assert [len(each.accepted) for each in (ended[0], ended[-1])] == [4, 4]
    assert not command("verify .")["problems"]

    model, loading = AutoModelForCausalLM.from_pretrained("model", output_loading_info=True)
    assert not loading["missing_keys"]
    tokens = torch.tensor([*TEXT.encode()[4000:4512]]).view(-1, 32)
    assert model(tokens, labels=tokens).loss < 0.6 * torch.tensor(256.0).log()


def test_a_text_file_reads_alike_however_it_was_saved(example):
    Path("windows.txt").write_text(TEXT, "utf-16", newline="\r\n")
    clean, saved = (
        example.Windows(Path(name), None, 32, 5) for name in ("corpus.txt", "windows.txt")
    )
    assert torch.equal(clean[4], saved[4])


def test_it_learns_alone_from_a_stream(example):
    Path("data").mkdir()
    lines = (json.dumps({"text": line}) for line in TEXT.splitlines())
    Path("data/train.jsonl").write_text("\n".join(lines))
    arguments = ["--dataset", "data", "--rounds", "2", "--bf16"]
    assert exit_codes(launch(example, "alone", 2, arguments)) == [0, 0]
    first, second = map(float, re.findall(r"loss (\S+)", Path("alone.0.out").read_text()))
    assert second < 0.8 * first
