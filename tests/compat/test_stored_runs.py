"""Runs stored in format version 1 keep their ids, verify, and resume."""

import json
import subprocess
import sys

import pytest

from torchbft.cli.main import main
from torchbft.primitives.runspec import dump_run, load_run, parse_run
from torchbft.report.verify import verify
from torchbft.tensors.state import AgreedState

RUN_IDS = {
    "embedded-finished": "a190bfb0fd492427e4e05cee9876e9ff5544e8fb97f6595147a65b9bdce1ad9f",
    "cometbft-finished": "015d45f05bae6e9a29605b26d76fe919f08ff493bc691bcbcd5009d0b8f483ab",
    "embedded-stopped": "9150004490b030c81189e6b63c81a5b3d74eed4a424370277b6dcccb85a57764",
}
FINAL_ROOTS = {
    "embedded-finished": "251018ea8461a9fcbe22e53a77ad435482550e63881c646e107ba01042857179",
    "cometbft-finished": "e2a3f96f790fdb42f8d4a70643476c33a50e7220bdfd6091282217880375a25d",
}
MEMBERS = ("m0", "m1", "m2", "m3")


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


@pytest.mark.parametrize("name", RUN_IDS)
@pytest.mark.parametrize("command", ["verify", "status", "report"])
def test_commands_read_a_stored_run(stored_run, capsys, name, command):
    assert main([command, str(stored_run(name)), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)


@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_interrupted_run_resumes_and_finishes(stored_run):
    directory = stored_run("embedded-stopped")
    command = [sys.executable, "-m", "torchbft.cli.main", "join", "run.toml", "--json", "--name"]
    members = [
        subprocess.Popen([*command, name], cwd=directory, stdout=subprocess.PIPE)
        for name in MEMBERS
    ]
    try:
        results = [json.loads(member.communicate(timeout=300)[0]) for member in members]
    finally:
        for member, name in zip(members, MEMBERS, strict=True):
            member.kill()
            main(["leave", str(directory / "run.toml"), "--name", name])
    assert {result["status"] for result in results} == {"finished"}
    verdict = verify(directory)
    assert verdict.ok, verdict.problems
    assert len(verdict.rounds) == 8
    assert {result["root"] for result in results} == {verdict.rounds[-1].root}
