"""What release 0.6.0 stored in format version 7 verifies and exports.

``recording/record.py`` made the archives, and shows the settings of each.
"""

import json

import pytest

from exporting import export_last_round
from stored_runs import MEMBERS, replay_ledger
from torchbft.cli.main import main
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import load_run
from torchbft.storage.wal import read_log
from torchbft.tensors.state import AgreedState
from torchbft.verify.run import verify


def forget(monkeypatch, flag):
    monkeypatch.setattr(getattr(Format, flag), "since", 8)


def test_a_run_has_the_new_settings_and_begins_with_its_exclusion(shared_run):
    directory = shared_run("v7-planned")
    run = load_run(directory / "run.toml")
    assert (run.timing.size_factor, run.screening.excluded) == (3.0, {"m2": 2})
    first = verify(directory).rounds[0]
    assert "m2" in first.accepted
    assert not first.weights.get("m2")


def test_all_members_have_stored_the_model_that_the_ledger_chose(shared_run):
    peers = shared_run("v7-planned") / "peers"
    states = [AgreedState.load(peers / name / "start.safetensors") for name in MEMBERS]
    assert len({state.root() for state in states}) == 1
    assert states[-1].value("0.weight").any(), "its own were zero"


def test_an_export_has_signed_library_versions(stored_run, capsys):
    directory = stored_run("v7-trainer")
    assert main([*export_last_round(directory), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["unchecked"] == []


@pytest.mark.parametrize(
    ("name", "flag"), [("v7-relayed", "bounds_tensors"), ("v7-masked", "keeps_group_norms")]
)
def test_the_roots_replay_only_with_the_new_bounds(stored_run, monkeypatch, name, flag):
    directory = stored_run(name)
    assert verify(directory).ok
    forget(monkeypatch, flag)
    assert not verify(directory).ok


def test_a_metric_that_is_undefined_at_one_site_verifies(shared_run):
    directory = shared_run("v7-sites")
    reports = (directory / "peers/m0/metrics.jsonl").read_text()
    assert "auroc" in reports
    assert verify(directory).checked["signed metrics"] > 0


def test_a_ledger_replays_only_with_its_choices_of_the_initial_model(shared_run, monkeypatch):
    directory = shared_run("v7-planned")
    run = load_run(directory / "run.toml")
    blocks = [*read_log(directory / "peers/m0/blocks.log", strict=False)]
    assert replay_ledger(run, blocks)
    forget(monkeypatch, "orders_start_choices")
    with pytest.raises((AssertionError, DecodeError)):
        replay_ledger(run, blocks)
