"""The tutorial from private chats to a signed answer, with its own commands and scripts."""

import re
import shutil
import signal

import pytest

from checks import wait_until
from hosts import ROOT, Hosts, blocks
from thinning import further
from torchbft.net.ports import free_ports
from torchbft.primitives.runspec import load_run
from torchbft.storage.lock import lock_holder

PAGE = "docs/tutorials/chat-model.md"
MODEL = "distilbert/distilgpt2"
NAMES = FOUNDER, *GUESTS = ["north", "south", "east", "west"]
FAULTY = NAMES[-1]

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]


def create_run(hosts, found, join):
    init, invite = found.splitlines()
    port, second = free_ports(2)
    hosts.run(FOUNDER, f"{init} --port {port} --ledger-port {second}")
    waiting = [hosts.start(FOUNDER, invite)]
    for name, token in zip(GUESTS, waiting[0].tokens(3), strict=True):
        waiting.append(hosts.start(name, join.replace("TOKEN", token)))
    for command in waiting:
        command.finish()


@pytest.mark.parametrize("model", ["tiny", further(MODEL)])
def test_four_sites_find_a_bug_finish_and_serve_with_receipts(
    tmp_path, transformers, save_model, monkeypatch, model
):
    pytest.importorskip("trl")
    if model == MODEL:
        # The sites' processes are offline, so the model has to be in the cache.
        transformers.AutoTokenizer.from_pretrained(MODEL)
        transformers.AutoModelForCausalLM.from_pretrained(MODEL)
        monkeypatch.setattr("hosts.SECONDS", 1200.0)  # four sites train for minutes on two cores
    make, found, join, train, mistyped, status, export, serve = blocks(PAGE)
    script, client = blocks(PAGE, "python")
    path = MODEL if model == MODEL else str(save_model("gpt2", num_hidden_layers=1))
    (port,) = free_ports(1)
    with Hosts(tmp_path, [*NAMES, "client"]) as hosts:
        hosts.env["HF_DATASETS_CACHE"] = str(tmp_path / "datasets")
        for name in NAMES:
            shutil.copy(ROOT / "examples" / "make_chats.py", tmp_path / name)
            (chats,) = hosts.run(name, make.partition(">")[0].replace(FOUNDER, name))
            (tmp_path / name / "chats.jsonl").write_text(chats)
            (tmp_path / name / "train.py").write_text(script.replace(MODEL, path))
        create_run(hosts, found, join)

        scripts = {x: hosts.start(x, mistyped if x == FAULTY else train) for x in NAMES}
        scripts[FOUNDER].wait_for(f"{FAULTY}.*learning rate")
        (printed,) = hosts.run(FOUNDER, status)
        assert re.search(f"action needed: .*{FAULTY}.*learning rate", printed, re.DOTALL)
        scripts[FAULTY].process.send_signal(signal.SIGINT)
        scripts[FAULTY].process.wait()
        scripts[FAULTY] = hosts.start(FAULTY, train)
        for each in scripts.values():
            each.finish()

        exported = [hosts.run(name, export)[1] for name in NAMES]
        wait_until(lambda: not any(map(lock_holder, tmp_path.glob("*/peers/*"))))
        servers = [hosts.start(name, f"{serve.strip()} --port {port}") for name in NAMES]
        servers[0].wait_for("ready with 4 of 4 ranks")
        run_file = shutil.copy(tmp_path / GUESTS[0] / "run.toml", tmp_path / "client")
        (tmp_path / "client" / "ask.py").write_text(client.replace(":8000", f":{port}"))
        (answer,) = hosts.run("client", "python ask.py")

    team, run_id, root = re.search(
        r"team='(\w+)'\ntrained in run (\w+) with root (\w+)", answer
    ).groups()
    assert run_id == load_run(tmp_path / run_file).run_id.hex()
    assert all(root[:16] in each for each in exported)
    assert team == "billing" or model != MODEL
