"""What release 0.2.0 stored in format version 3 verifies, exports and resumes.

``recording/record.py`` made the archives, and shows the settings of each.
"""

import json

import pytest
from safetensors.torch import load_file

from chain_runs import local_chain
from exporting import export_last_round
from stored_runs import MEMBERS, resume, starts_nodes, summarize
from thinning import further
from torchbft.cli.main import main
from torchbft.features.chain.contract.client import Contract
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.primitives.runspec import dump_run, load_run, parse_run
from torchbft.pytorch.task import exact_version

LEDGERED = ("public", "chain", "loop", "rollouts", "trainer", "lightning")


@pytest.mark.parametrize("name", [*LEDGERED, "gossip"])
def test_a_run_keeps_its_id_and_replays_to_the_same_roots(stored_run, name):
    directory = stored_run(f"v3-{name}")
    expected = json.loads((directory / "expected.json").read_text())
    assert summarize(directory) == expected
    assert expected["gossip_signatures"] or (expected["ok"] and any(expected["roots"]))
    run = parse_run(dump_run(load_run(directory / "run.toml")))
    assert (run.version, run.run_id.hex()) == (3, expected["run_id"])


def test_a_changed_payload_is_detected(stored_run):
    directory = stored_run("v3-trainer")
    (payload,) = directory.glob("peers/m0/payloads/0/*")
    payload.write_bytes(payload.read_bytes()[::-1])
    assert not summarize(directory)["ok"]


@pytest.mark.parametrize(
    ("command", "name"),
    [
        *(("report", name) for name in ("public", "loop", "rollouts", "trainer")),
        *(("status", name) for name in ("chain", "rollouts", "lightning")),
        *(further("report", name) for name in ("chain", "lightning")),
        *(further("status", name) for name in ("public", "loop", "trainer")),
    ],
)
def test_commands_read_a_run(stored_run, capsys, name, command):
    assert main([command, str(stored_run(f"v3-{name}")), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(("name", "path"), [("trainer", "export"), ("lightning", "export/model")])
def test_transformers_loads_an_export(stored_run, name, path):
    from transformers import AutoModelForCausalLM

    directory = stored_run(f"v3-{name}")
    assert main(export_last_round(directory)) == 0
    options = {"device_map": "cpu", "output_loading_info": True}
    _, found = AutoModelForCausalLM.from_pretrained(directory / path, **options)
    assert not any(found.values())


@pytest.mark.parametrize("name", ["chat", "stream", "completion", "embedding"])
def test_a_receipt_verifies_for_its_own_request_only(stored_run, name):
    path = stored_run("v3-receipts") / f"{name}.json"
    command = ["verify-receipt", str(path), "--run", str(path.with_suffix(".toml"))]
    assert main(command) == 0
    answer = json.loads(path.read_text())
    answer["request"]["extra_body"]["nonce"] = "another"
    path.write_text(json.dumps(answer))
    assert main(command) == 1


def test_evidence_still_convicts(stored_run, monkeypatch):
    monkeypatch.chdir(directory := stored_run("v3-chain"))
    if (pinned := load_run(directory / "run.toml").audit.exact_version) != exact_version():
        pytest.skip(f"exact evidence replays only on {pinned}, not on {exact_version()}")
    evidence = next(directory.glob("peers/*/evidence/m3.evidence"))
    assert main(["verify-evidence", str(evidence), "--task", "member.py:Points"]) == 0


@pytest.mark.slow
@pytest.mark.integration
def test_a_deployed_contract_matches_its_run(stored_run):
    directory = stored_run("v3-chain")
    with local_chain.anvil() as url:
        command = ["verify", str(directory), "--anchor", url]
        assert main(command) != 0
        contract = Contract(Deployment(load_run(directory / "run.toml")), url)
        local_chain.rpc(contract, "anvil_loadState", (directory / "anvil-state.txt").read_text())
        assert main(command) == 0


@starts_nodes
@pytest.mark.parametrize(
    ("name", "task", "rounds", "guests"),
    [
        further("public", "DropoutPoints", 48, ["guest"]),
        ("rollouts", "Echo", 8, []),
        ("gossip", "Points", 1, []),
    ],
)
def test_a_task_resumes(stored_run, name, task, rounds, guests):
    join = f"-m torchbft.cli.main join run.toml --task member.py:{task} --json --name"
    resume(stored_run(f"v3-{name}"), *join.split(), rounds=rounds, names=[*MEMBERS, *guests])


@starts_nodes
def test_a_loop_resumes_with_its_optimizer_and_local_tensors(stored_run):
    directory = stored_run("v3-loop")
    heads = [
        [
            tensor.tolist()
            for path in directory.glob(f"peers/{name}/local-*.safetensors")
            for tensor in load_file(path).values()
        ]
        for name in MEMBERS
    ]
    for result, stored in zip(
        resume(directory, "member.py", "loop", rounds=12), heads, strict=True
    ):
        assert result["adam_steps"] > 0
        assert result["head"] in stored
        stepped, plateau = result["scheduler_steps"]
        assert 0 < plateau <= stepped == result["round"]


@starts_nodes
@pytest.mark.parametrize(
    ("name", "restored"),
    [("trainer", {"first_logged_step": 4}), further("lightning", {"starts": 2})],
)
def test_a_framework_resumes_with_its_state(stored_run, name, restored):
    (result,) = resume(stored_run(f"v3-{name}"), "member.py", name, names=MEMBERS[:1])
    assert restored.items() <= result.items()
