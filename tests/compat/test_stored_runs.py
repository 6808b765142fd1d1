"""Runs stored in format version 1 keep their ids, verify, and resume.

Commit aace895 made every archive used here, with four members on loopback and throwaway keys.
``embedded-*`` and ``cometbft-finished`` train the digits task. The other two train
``frozen_loop.py``, and were made with that commit on the path as follows:

1. ``torchbft init --name m0 --port PORT --samples 256 --rounds 8 --inner-steps 10``, with
   ``--codec int8`` and port 24110 for ``frozen-int8-stopped``, and ``--ledger cometbft`` and port
   24120 for ``cometbft-stopped``.
2. ``init`` and ``request`` for m1 to m3, two ports apart, then ``admit`` by all four.
3. ``python frozen_loop.py run.toml NAME`` for each member. Once all had ``round-3.safetensors``,
   trainers and nodes got SIGKILL. The third round is then fixed, and its root is not on the ledger.
4. ``tar -cJf NAME.tar.xz NAME``.
"""

import json
from pathlib import Path

import pytest

from stored_runs import resume
from thinning import further
from torchbft.cli.main import main
from torchbft.cometbft.binary import find_binary
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import dump_run, load_run, parse_run
from torchbft.tensors.state import AgreedState
from torchbft.verify.run import verify

RUN_IDS = {
    "embedded-finished": "a190bfb0fd492427e4e05cee9876e9ff5544e8fb97f6595147a65b9bdce1ad9f",
    "cometbft-finished": "015d45f05bae6e9a29605b26d76fe919f08ff493bc691bcbcd5009d0b8f483ab",
    "embedded-stopped": "9150004490b030c81189e6b63c81a5b3d74eed4a424370277b6dcccb85a57764",
    "frozen-int8-stopped": "1b217b2a79d32fce6392fa642050da8257c7e37675b0b32c5cabe712b2e59416",
    "cometbft-stopped": "35538c126c3ed62e2c2660408967377c843073224dad037c7afea52313ed1ffc",
}
FINAL_ROOTS = {
    "embedded-finished": "251018ea8461a9fcbe22e53a77ad435482550e63881c646e107ba01042857179",
    "cometbft-finished": "e2a3f96f790fdb42f8d4a70643476c33a50e7220bdfd6091282217880375a25d",
}
LOOP_RUNS = ("frozen-int8-stopped", "cometbft-stopped")


@pytest.mark.parametrize("name", RUN_IDS)
def test_run_id_and_signatures_survive_reading_and_writing(stored_run, name):
    run = load_run(stored_run(name) / "run.toml")
    assert run.run_id.hex() == RUN_IDS[name]
    assert parse_run(dump_run(run)).run_id == run.run_id
    run.check_signed()


@pytest.mark.parametrize("name", FINAL_ROOTS)
def test_finished_run_replays_to_its_final_root(stored_run, name):
    directory = stored_run(name)
    verdict = verify(directory)
    assert verdict.ok, verdict.problems
    assert verdict.checked["rounds aggregated again"] == 3
    assert verdict.rounds[-1].root == FINAL_ROOTS[name]
    checkpoint = directory / "peers/peer-1/checkpoints/round-3.safetensors"
    state = AgreedState.load(checkpoint)
    assert state.root().hex() == FINAL_ROOTS[name]
    assert state.encode() == checkpoint.read_bytes()


def test_verification_fails_when_a_stored_payload_is_altered(stored_run):
    directory = stored_run("embedded-finished")
    payload = next((directory / "peers/peer-1/payloads/1").iterdir())
    payload.write_bytes(payload.read_bytes()[:-1] + b"\x7f")
    assert not verify(directory).ok


CASES_IN_CI = {
    "embedded-finished": ("verify",),
    "cometbft-finished": ("verify", "status"),
    "embedded-stopped": ("report",),
    "frozen-int8-stopped": ("verify",),
    "cometbft-stopped": ("status",),
}


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (command, name) if command in CASES_IN_CI[name] else further(command, name)
        for command in ("verify", "status", "report")
        for name in RUN_IDS
    ],
)
def test_commands_read_a_stored_run(stored_run, capsys, name, command):
    assert main([command, str(stored_run(name)), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("name", LOOP_RUNS)
def test_interrupted_run_replays_as_far_as_it_got(stored_run, name):
    verdict = verify(stored_run(name))
    assert verdict.ok, verdict.problems
    assert verdict.checked["signed roots"] == 2
    assert verdict.checked["rounds aggregated again"] == 3


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_interrupted_run_resumes_and_finishes(stored_run):
    join = ("-m", "torchbft.cli.main", "join", "run.toml", "--json", "--name")
    resume(stored_run("embedded-stopped"), *join)


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
@pytest.mark.parametrize("name", LOOP_RUNS)
def test_interrupted_plain_loop_resumes_and_its_frozen_layer_stays(stored_run, name):
    directory = stored_run(name)
    if load_run(directory / "run.toml").ledger.kind == "cometbft":
        try:
            find_binary()
        except ConfigError as error:
            pytest.skip(f"{error} ({error.hint})")
    results = resume(directory, str(Path(__file__).with_name("frozen_loop.py")), "run.toml")
    assert all(result["accuracy"] > 0.8 for result in results), "chance is 0.5"
    start = AgreedState.load(directory / "peers/m0/start.safetensors")
    final = AgreedState.load(directory / "peers/m0/checkpoints/round-8.safetensors")
    moved = {
        spec.name
        for spec, place in start.layout.group("parameter")
        if not final.parameters_D[place].equal(start.parameters_D[place])
    }
    assert moved == {"1.weight", "1.bias", "3.weight", "3.bias"}
