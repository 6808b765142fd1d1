"""What release 0.7.0 stored in format version 8 verifies and exports.

``recording/record.py`` made the archives, and shows the settings of each.
"""

import json

import pytest
from safetensors.torch import load_file

from exporting import export_last_round
from torchbft.cli.main import main
from torchbft.features.short_rounds.ledger import steps_of
from torchbft.tensors.step import short_updates
from torchbft.verify.run import verify
from torchbft.verify.signed_checkpoint import checkpoint_of, read_ledger


def test_the_roots_replay_only_with_the_slow_members_short_rounds(stored_run, monkeypatch):
    directory = stored_run("v8-uneven")
    ledger = read_ledger(directory)
    steps = steps_of(ledger.state.genesis, ledger.rounds[1].decided)
    assert steps == {"m0": 4, "m1": 4, "m2": 4, "m3": 2}
    assert verify(directory).ok
    monkeypatch.setattr(short_updates, "step_shares", lambda steps: [1.0] * len(steps))
    assert not verify(directory).ok


def test_a_member_with_large_updates_counts_once_it_sends_what_fits(shared_run):
    first, *later = verify(shared_run("v8-uneven")).rounds
    assert "m2" not in first.accepted
    assert sum("m2" in each.accepted for each in later) > len(later) / 2


def test_the_state_has_a_track_record_that_opposes_the_attacker(shared_run):
    ledger = read_ledger(shared_run("v8-relayed"))
    records = checkpoint_of(ledger, max(ledger.rounds)).state.statistics.records
    assert {each.name for each in records if each.support < 0} == {"m3"}


def test_the_moving_average_exports_with_the_models_root(stored_run, capsys):
    export, results = export_last_round(stored_run("v8-relayed")), []
    for options in [], ["--average", "average"]:
        assert main([*export, *options, "--force", "--json"]) == 0
        result = json.loads(capsys.readouterr().out)
        results.append((result["root"], load_file(result["weights"])["0.weight"].clone()))
    (root, weight), (averaged_root, averaged_weight) = results
    assert averaged_root == root
    assert not averaged_weight.equal(weight)


def test_an_export_has_the_signed_tokenizer(stored_run, capsys):
    directory = stored_run("v8-trainer")
    assert main([*export_last_round(directory), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["unchecked"] == []
    assert "message.content" in (directory / "export/chat_template.jinja").read_text()
    assert (directory / "export/tokenizer.json").exists()


@pytest.mark.parametrize("name", ["json", "tool"])
def test_a_receipt_has_version_4_and_a_seed_that_the_request_did_not_give(shared_run, name):
    answer = json.loads((shared_run("v8-receipts") / f"{name}.json").read_text())
    receipt = answer["response"]["receipt"]
    assert "seed" not in answer["request"]
    assert receipt["version"] == 4
    assert int(receipt["seed"]) == int(receipt["request"][:16], 16) >> 1
