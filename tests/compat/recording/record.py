"""Store runs of the current format version in ``tests/compat/data``, to freeze it for a release.

    PYTHONPATH=tests/support python tests/compat/recording/record.py [NAME ...]

It needs ``make cometbft chain``, and never replaces an archive. The members run on loopback with
throwaway keys. Each archive's ``expected.json`` is what the recording release read from it.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack, chdir, contextmanager, suppress
from pathlib import Path

import member
import psutil
import tomlkit
from msgspec.structs import replace

from chain_runs import local_chain
from stored_runs import MEMBERS, replay_ledger, summarize
from torchbft import save_weights
from torchbft.cli.main import main
from torchbft.features.chain.contract.client import Contract
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.features.screening.simulator import SimulatedJudges
from torchbft.primitives.runspec import LATEST_VERSION, dump_run, load_run
from torchbft.primitives.screening import Screening
from torchbft.report.run_view import load_run_view
from torchbft.runfile.planner.codecs import FIFTHS, TWO_BITS
from torchbft.sim.round.adversaries import ATTACKERS
from torchbft.sim.round.feature_fuzz import FeatureFuzzer, fuzzable
from torchbft.sim.round.harness import RoundHarness, simulated_run
from torchbft.storage.wal import AppendLog

DATA = Path(__file__).resolve().parents[1] / "data"
CLI = "-m torchbft.cli.main"
SEEDS = 50
SECONDS = 600


def cli(line):
    assert main(line.split()) == 0, line


def output_of(line):
    return subprocess.check_output([sys.executable, *f"{CLI} {line}".split()], text=True)


def found(port, options, names=MEMBERS, rounds=8):
    """Create and sign a run. With port 0, its members have no address."""
    addresses = [f"--port {port + 2 * index}" if port else "" for index in range(len(names))]
    cli(f"init --name m0 {addresses[0]} --rounds {rounds} --inner-steps 4 --batch-size 8 {options}")
    for name, address in zip(names[1:], addresses[1:], strict=True):
        cli(f"init --name {name} {address}")
        cli(f"request --name {name}")
        cli(f"admit run.toml {name}.request.toml --name m0")
    amend(names)


def amend(names=MEMBERS, **tables):
    document = tomlkit.parse(Path("run.toml").read_text())
    for table, values in tables.items():
        document.setdefault(table, {})
        document[table].update(values)
    Path("run.toml").write_text(tomlkit.dumps(document))
    for name in names:
        cli(f"admit run.toml --name {name}")


@contextmanager
def running(command, names=MEMBERS, **environment):
    """Run ``python COMMAND NAME`` for each name. Afterwards, kill them and their nodes."""
    env = os.environ | {"STEP_SECONDS": "0.1", "OMP_NUM_THREADS": "1"} | environment
    started = [psutil.Popen([sys.executable, *command.split(), name], env=env) for name in names]
    try:
        yield started
    finally:
        alive = [each for each in started if each.poll() is None]
        processes = [p for each in alive for p in (each, *each.children(recursive=True))]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes, SECONDS)


def wait_until(condition, processes):
    end = time.monotonic() + SECONDS
    while not condition():
        assert not any(each.poll() for each in processes)
        assert time.monotonic() < end
        time.sleep(0.1)


def has_ended(rounds):
    return lambda: load_run_view(Path()).last_round + 1 >= rounds


def interrupt(command, names=MEMBERS, **environment):
    with running(command, names, **environment) as processes:
        wait_until(has_ended(3), processes)


def joining(task, run="run.toml"):
    return f"{CLI} join {run} --task member.py:{task} --wait-for-node --yes --name"


def public():
    """Two newcomers on grants, as light members. One cheats and loses a dispute."""
    found(24300, "--task member.py:DropoutPoints --preset public --audit-rate 0.3", rounds=48)
    with running(joining("DropoutPoints")) as processes:
        wait_until(has_ended(1), processes)
        (token,) = re.findall(r"(?m)^tbft\w+$", output_of("invite --public --name m0"))
        command = joining("DropoutPoints", token)
        with running(command, ["cheat"], CHEAT="-1"):
            wait_until(has_ended(10), processes)
            with running(command, ["guest"]):
                wait_until(has_ended(42), processes)


def chain():
    """A finished run with a contract, in which an exact audit convicts m3."""
    found(24310, "--task member.py:Points --audit-rate 0.5 --exact --stake")
    keys = {
        name: re.findall(r"0x\w{40}", output_of(f"chain key --name {name}"))[0] for name in MEMBERS
    }
    amend(
        stake={"on_chain": True, "addresses": keys, "silence_limit": 600.0},
        chain={"chain_id": 31337, "confirmations": 0, "anchor_interval": 2},
    )
    with local_chain.anvil() as url, ExitStack() as stack:
        contract = Contract(Deployment(load_run(Path("run.toml"))), url)
        for address in keys.values():
            local_chain.rpc(contract, "anvil_setBalance", address, hex(10**20))
        cli(f"chain deploy --name m0 --rpc {url}")
        cli("chain deposit --name m0 --pool --amount 10000")
        for name in MEMBERS:
            cli(f"chain deposit --name {name} --rpc {url}")
        stack.enter_context(running(joining("Points"), MEMBERS[3:], CHEAT="-1"))
        honest = stack.enter_context(running(joining("Points"), MEMBERS[:3]))
        wait_until(lambda: all(each.poll() == 0 for each in honest), honest)
        Path("anvil-state.txt").write_text(local_chain.rpc(contract, "anvil_dumpState"))


def loop():
    """Killed with a submitted update, after a key rotation, with a vote and an invitation open."""
    save_weights(member.loop_model(), "weights.safetensors")
    options = "--private --local 3 --weights weights.safetensors --codec sparseloco"
    found(24320, f"{options} --ledger cometbft", rounds=12)
    with running("member.py loop", MEMBERS[:2]):
        with running("member.py loop", MEMBERS[2:], STEP_SECONDS="0.3") as processes:
            wait_until(has_ended(1), processes)
            cli("members run.toml rotate m0 --name m0")
            for name in MEMBERS[1:]:
                cli(f"members run.toml rotate m0.key.toml --name {name}")
            cli("members run.toml remove m3 --name m1")
            cli("invite late --no-wait --name m0")
            wait_until(has_ended(7), processes)
        wait_until(Path("peers/m0/residual-update.safetensors").exists, [])


def finish(command, names=MEMBERS):
    with running(command, names) as processes:
        wait_until(lambda: all(each.poll() == 0 for each in processes), processes)
    for name in names:
        main(["leave", "run.toml", "--name", name])


def sites():
    """A continued run in which m3 has moved and m2 was replaced, killed between two saves."""
    weights = "--member-weight m0=100 --member-weight m1=10"
    found(24380, f"--private --codec mask --light-members --share-metrics {weights}", rounds=2)
    finish("member.py site")
    with running(f"{CLI} continue --best --rounds 10 --yes --name", MEMBERS[:1]) as proposer:
        finish(f"{CLI} continue --from m0 --yes --name", MEMBERS[1:])
        wait_until(lambda: proposer[0].poll() == 0, proposer)
    cli("members run.toml move m3 --port 24390 --name m3")
    shutil.rmtree("peers/m2")
    Path("successor").mkdir()
    shutil.copy("run.toml", "successor")
    cli("members successor/run.toml replace m2 --port 24392")
    Path("successor/peers/m2").rename("peers/m2")
    with running("member.py site", TORCHBFT_SAVE_EVERY="4", STEP_SECONDS="0.5") as processes:
        wait_until(Path("peers/m0/replay").exists, processes)
        for name in ("m0", "m1", "m3"):
            cli(f"members run.toml replace successor/m2.request.toml --name {name}")
        wait_until(has_ended(7), processes)
        assert any(Path("peers/m2").glob("optimizer-*")), "the successor has trained"


def relayed():
    """The defaults behind a relay, with a cooldown, an attacker and a withdrawn vote."""
    url = "http://127.0.0.1:24430"
    found(0, f"--private --relay {url}", rounds=16)
    with running(f"{CLI} relay --run run.toml", [url]), ExitStack() as stack:
        stack.enter_context(running("member.py site", MEMBERS[3:], CHEAT="-1"))
        honest = stack.enter_context(running("member.py site", MEMBERS[:3], STEP_SECONDS="0.5"))
        wait_until(has_ended(1), honest)
        cli("stop --name m1")
        wait_until(has_ended(3), honest)
        cli("stop --withdraw --name m1")
        wait_until(has_ended(6), honest)


def planned():
    """The planner's codec and overlap, for diverse data with drawn trials and an exclusion."""
    job = "--steps 48 --parameters 124M --step-time 0.3 --link 1000"
    found(24422, f"--private {job} --codec {TWO_BITS.name} --overlap", rounds=12)
    amend(screening={"trial_share": 1.0, "excluded": {"m2": 2}}, timing={"size_factor": 3.0})
    with running("member.py pretrainer") as processes:
        wait_until(has_ended(6), processes)


def masked():
    """The codec for home links, with the rule for shared data."""
    found(24440, f"--task member.py:Points --codec {FIFTHS.name}", rounds=12)
    with running(joining("Points")) as processes:
        wait_until(has_ended(6), processes)


def uneven():
    """m3 is so slow that it ends its rounds early, and m2 sends only what fits."""
    found(24450, "--private --no-screening", rounds=12)
    with (
        running("member.py uneven", MEMBERS[3:], STEP_SECONDS="2"),
        running("member.py uneven", MEMBERS[:3], STEP_SECONDS="0.5") as processes,
    ):
        wait_until(has_ended(6), processes)


def sharded():
    """Two ranks, each with files of its own."""
    found(24400, "--samples 256 --codec mask", MEMBERS[:1])
    torchrun = "-m torch.distributed.run --standalone --nproc_per_node 2"
    interrupt(f"{torchrun} member.py sharded", MEMBERS[:1])


def private():
    """Killed before its first checkpoint."""
    found(24410, "--private", MEMBERS[:1])
    interrupt("member.py private", MEMBERS[:1], TORCHBFT_SAVE_EVERY="8")


def serving():
    cli("init --name m0 --port 24420 --serve")


def rollouts():
    found(24330, "--task member.py:Echo --codec int8")
    interrupt(joining("Echo"))


def gossip():
    found(24340, "--task member.py:Points --topology complete")
    interrupt(joining("Points"))


def trainer():
    import transformers

    member.llama().save_pretrained("dense")
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    load = transformers.AutoModelForCausalLM.from_pretrained
    load("dense", quantization_config=config, device_map="cpu").save_pretrained("base")
    shutil.rmtree("dense")
    found(24350, "--samples 256", MEMBERS[:1])
    interrupt("member.py trainer", MEMBERS[:1])


def lightning():
    found(24360, "--samples 256", MEMBERS[:1])
    interrupt("member.py lightning", MEMBERS[:1])


def receipts():
    import openai

    chat = {"messages": [{"role": "user", "content": "Name a colour."}], "max_tokens": 6}
    sampled = {"prompt": "One, two,", "max_tokens": 6, "temperature": 0.8, "seed": 1, "logprobs": 2}
    colour = {"type": "object", "properties": {"name": {"enum": ["red"]}}, "required": ["name"]}
    schema = {"type": "json_schema", "json_schema": {"name": "colour", "schema": colour}}
    tool = {"type": "function", "name": "paint", "parameters": colour}
    calling = {"input": "Paint it.", "tools": [tool], "tool_choice": "required"}
    client = openai.OpenAI(base_url="http://127.0.0.1:24370/v1", api_key="unused", max_retries=60)
    requests = {
        "HuggingFaceTB/SmolLM2-135M-Instruct": {
            "chat": (client.chat.completions, chat),
            "stream": (client.chat.completions, chat | {"stream": True}),
            "completion": (client.completions, sampled),
            "json": (client.chat.completions, chat | {"response_format": schema, "max_tokens": 24}),
            "tool": (client.responses, calling | {"max_output_tokens": 48}),
        },
        "sentence-transformers/all-MiniLM-L6-v2": {
            "embedding": (client.embeddings, {"input": "a"})
        },
    }
    for model, cases in requests.items():
        with running(f"{CLI} serve --port 24370 --log-dir logs", [model]):
            for name, (route, fields) in cases.items():
                request = fields | {"model": model, "extra_body": {"receipt": True, "nonce": name}}
                got = route.create(**request)
                response = [x.model_dump() for x in got] if name == "stream" else got.model_dump()
                answer = {"request": request, "response": response}
                Path(f"{name}.json").write_text(json.dumps(answer))
                shutil.copy(*Path("logs").glob("serve-*.toml"), f"{name}.toml")
        shutil.rmtree("logs")


def hurried_stop():
    """Return a simulation whose members repeat their stop votes, and so skip the last trial."""
    run = simulated_run("abcd", rounds=20, version=LATEST_VERSION)
    judges = SimulatedJudges()
    harness = RoundHarness(replace(run, screening=Screening()), parts=[judges])
    harness.start()
    assert harness.cluster.run(SECONDS, lambda: len(judges.results) == 4)
    judges.seconds = dict.fromkeys("abcd", 8.0)
    for name in "abcab":
        harness.request_stop(name)
    assert harness.cluster.run(SECONDS, lambda: len(harness.finished) == 4)
    return harness


def double_vote():
    """Return a simulation in which the others submit evidence against d."""
    run = simulated_run("abcd", rounds=3, version=LATEST_VERSION)
    harness = RoundHarness(run, byzantine={"d": ATTACKERS["ledger/double-voter"](b"seed", ("d",))})
    harness.start()
    assert harness.cluster.run(SECONDS, lambda: {*"abc"} <= {*harness.finished})
    return harness


def simulations():
    yield "stop", hurried_stop()
    yield "double-vote", double_vote()
    for seed in range(SEEDS):
        fuzzer = FeatureFuzzer(seed, 4, 1, list(fuzzable()), LATEST_VERSION)
        fuzzer.play()
        yield seed, fuzzer.harness


def ledgers():
    """Simulated ledgers. A seed is kept if it adds a kind of statement or event."""
    seen = set()
    for seed, harness in simulations():
        disks = [harness.cluster.nodes[name].disk.read() for name in harness.honest]
        blocks = max((disk.get("blocks", []) for disk in disks), key=len)
        if new := replay_ledger(harness.run, blocks) - seen:
            print(f"seed {seed} adds {', '.join(sorted(new))}", flush=True)
            seen |= new
            Path(f"{seed}.toml").write_text(dump_run(harness.run))
            log = AppendLog(Path(f"{seed}.log"))
            for block in blocks:
                log.append(block)
            log.close()


def record(make):
    name = f"v{LATEST_VERSION}-{make.__name__}"
    if (path := DATA / f"{name}.tar.xz").exists():
        return print(f"keeping {path.name}")
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        shutil.copy(member.__file__, "member.py")
        make()
        if Path("run.toml").exists() and load_run(Path("run.toml")).serve is not True:
            Path("expected.json").write_text(json.dumps(summarize(Path()), indent=1))
        with tarfile.open(path, "w:xz") as archive:
            omitted = ("node.log", "__pycache__")
            archive.add(".", name, filter=lambda x: None if x.name.endswith(omitted) else x)


if __name__ == "__main__":
    runs = (public, chain, loop, sites, sharded, private, rollouts, gossip, trainer, lightning)
    for make in (*runs, relayed, planned, masked, uneven, serving, receipts, ledgers):
        if make.__name__ in (sys.argv[1:] or [make.__name__]):
            record(make)
