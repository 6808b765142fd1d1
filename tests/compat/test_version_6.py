"""What release 0.5.0 stored in format version 6 verifies and exports.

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
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.verify.run import verify


def test_a_planned_run_has_the_new_settings_and_drawn_trials(stored_run):
    directory = stored_run("v6-planned")
    run = load_run(directory / "run.toml")
    assert run.training.overlap
    assert run.screening.trial_share == 1.0
    assert run.screening.excuse_dilution is True
    assert verify(directory).summaries["screening"].tried > 0


def test_the_member_with_other_initial_weights_has_stored_the_adopted_ones(stored_run):
    peers = stored_run("v6-planned") / "peers"
    states = [AgreedState.load(peers / name / "start.safetensors") for name in MEMBERS]
    assert len({state.root() for state in states}) == 1
    assert states[-1].value("0.weight").any(), "its own were zero"


def test_an_edited_parameter_is_marked_from_its_round_on(stored_run):
    directory = stored_run("v6-planned")
    codec = UpdatePipeline.from_run(load_run(directory / "run.toml")).codec
    layout = AgreedState.load(directory / "peers/m0/start.safetensors").layout

    def followers(round):
        paths = directory.glob(f"peers/m0/payloads/{round}/*")
        return {codec.read(path.read_bytes(), layout).update().layout.followers for path in paths}

    assert followers(0) == {frozenset()}
    assert followers(1) == {frozenset({"2.bias"})}


def test_an_export_reads_only_the_signed_config_files(stored_run, capsys):
    directory = stored_run("v6-trainer")
    assert main([*export_last_round(directory), "--json"]) == 0
    unchecked = json.loads(capsys.readouterr().out)["unchecked"]
    assert {text.partition(": ")[2] for text in unchecked} == {"transformers_version"}
    path = directory / "peers/m0/model_config.json"
    path.write_text(path.read_text().replace("transformers_version", "another_setting"))
    assert main([*export_last_round(directory), "--force"]) != 0


@pytest.mark.parametrize("flag", ["budgets_trials", "signs_export_forms"])
def test_a_ledger_replays_only_under_the_new_rule(stored_run, flag, monkeypatch):
    directory = stored_run("v6-trainer")
    run = load_run(directory / "run.toml")
    blocks = [*read_log(directory / "peers/m0/blocks.log", strict=False)]
    assert replay_ledger(run, blocks)
    monkeypatch.setattr(getattr(Format, flag), "since", 7)
    with pytest.raises((AssertionError, DecodeError)):
        replay_ledger(run, blocks)
