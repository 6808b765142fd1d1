"""What release 0.4.0 stored in format version 5 verifies and resumes.

``recording/record.py`` made the archives, and shows the settings of each.
"""

import json

import pytest

from stored_runs import MEMBERS, replay_ledger, resume, starts_nodes, summarize
from torchbft.cli.main import main
from torchbft.primitives import formats
from torchbft.primitives.runspec import dump_run, load_run, parse_run
from torchbft.protocols.round.ledger.kinds import all_kinds
from torchbft.storage.wal import read_log
from torchbft.verify.run import verify

LEDGERED = (
    *("public", "chain", "loop", "sites", "sharded", "private"),
    *("rollouts", "trainer", "lightning", "relayed"),
)


@pytest.mark.parametrize("name", [*LEDGERED, "gossip"])
def test_a_run_keeps_its_id_and_replays_to_the_same_roots(stored_run, name):
    directory = stored_run(f"v5-{name}")
    expected = json.loads((directory / "expected.json").read_text())
    assert summarize(directory) == expected
    assert expected["gossip_signatures"] or (expected["ok"] and any(expected["roots"]))
    run = parse_run(dump_run(load_run(directory / "run.toml")))
    assert (run.version, run.run_id.hex()) == (5, expected["run_id"])


def test_a_run_behind_a_relay_has_the_defaults(stored_run):
    directory = stored_run("v5-relayed")
    run = load_run(directory / "run.toml")
    assert run.relays
    assert run.training.cooldown
    assert run.aggregation.codec == "compact"
    assert verify(directory).checked["screened rounds"] > 0


def test_doctor_probes_the_address_to_which_a_member_has_moved(stored_run, capsys):
    main(["doctor", str(stored_run("v5-sites")), "--name", "m0"])
    assert "reach m3: 127.0.0.1:24390" in capsys.readouterr().out


def test_a_run_for_serving_keeps_its_signature(stored_run):
    run = load_run(stored_run("v5-serving") / "run.toml")
    assert run.serve is True
    assert run.countersigned_by() == ("m0",)


def test_the_ledgers_replay_and_hold_every_kind_of_statement(stored_run):
    logs = {path: path.with_suffix(".log") for path in stored_run("v5-ledgers").glob("*.toml")}
    for directory in map(
        stored_run, ("v5-public", "v5-chain", "v5-sites", "v5-relayed", "v5-trainer")
    ):
        logs[directory / "run.toml"] = directory / "peers/m0/blocks.log"
    seen = set()
    for run, log in logs.items():
        seen |= replay_ledger(load_run(run), read_log(log, strict=False))
    accepted = (x for x, kind in all_kinds().items() if formats.of(5).has(kind.needs))
    tags = {x.__struct_config__.tag for x in accepted}
    # Root votes reach the ledger only as a certificate. The other two are signed in version 4.
    assert tags - seen == {"root", "screen", "screen-timeout"}


@starts_nodes
def test_a_continued_run_resumes_between_two_saves(stored_run):
    results = resume(stored_run("v5-sites"), "member.py", "site", rounds=10)
    assert all(result["averaged"] > 0 for result in results)


@starts_nodes
def test_a_private_member_resumes_with_its_accountant(stored_run):
    (result,) = resume(stored_run("v5-private"), "member.py", "private", names=MEMBERS[:1])
    assert result["accounted_steps"] >= 3 * 4, "every round that was sent"


@pytest.mark.parametrize("name", ["chat", "stream", "completion", "embedding"])
def test_a_receipt_verifies_for_its_own_request_only(stored_run, name):
    path = stored_run("v5-receipts") / f"{name}.json"
    command = ["verify-receipt", str(path), "--run", str(path.with_suffix(".toml"))]
    assert main(command) == 0
    answer = json.loads(path.read_text())
    answer["request"]["extra_body"]["nonce"] = "another"
    path.write_text(json.dumps(answer))
    assert main(command) == 1
