"""What release 0.4.0 stored in format version 5 verifies.

``recording/record.py`` made the archives, and shows the settings of each.
"""

import json

import pytest

from stored_runs import replay_ledger
from torchbft.cli.main import main
from torchbft.primitives import formats
from torchbft.primitives.runspec import load_run
from torchbft.protocols.round.ledger.kinds import all_kinds
from torchbft.storage.wal import read_log
from torchbft.verify.run import verify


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


@pytest.mark.parametrize("name", ["chat", "stream", "completion", "embedding"])
def test_a_receipt_verifies_for_its_own_request_only(stored_run, name):
    path = stored_run("v5-receipts") / f"{name}.json"
    command = ["verify-receipt", str(path), "--run", str(path.with_suffix(".toml"))]
    assert main(command) == 0
    answer = json.loads(path.read_text())
    answer["request"]["extra_body"]["nonce"] = "another"
    path.write_text(json.dumps(answer))
    assert main(command) == 1
