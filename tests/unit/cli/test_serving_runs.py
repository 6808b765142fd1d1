"""``init --serve``, and what the other commands do with such a run."""

import pytest

from checks import raises
from torchbft.inference.serving_log import ServingLog
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import LATEST_VERSION, load_run, parse_run
from torchbft.pytorch.links.connect import check_member


@pytest.fixture
def run_file(torchbft, tmp_path):
    path = tmp_path / "run.toml"
    result = torchbft("init", path, "--name", "a", "--host", "a.example.org", "--serve", "--json")
    assert (result.code, result.data["serve"], result.data["ledger"]) == (0, True, "embedded")
    assert "torchbft serve MODEL" in result.err
    return path


def test_the_run_is_signed_and_needs_version_4(run_file):
    load_run(run_file).check_signed()
    with raises(ConfigError, "needs-version-4"):
        parse_run(run_file.read_text().replace(f"version = {LATEST_VERSION}", "version = 3"))


def test_training_options_are_rejected(torchbft, tmp_path):
    result = torchbft("init", tmp_path / "run.toml", "--name", "a", "--serve", "--rounds", 3)
    result.assert_error("conflicting-options", "--rounds")


def test_nothing_trains_or_votes_in_it(torchbft, run_file):
    torchbft("join", run_file).assert_error("serving-run", "torchbft serve")
    for command in ("stop", "keep", "continue"):
        torchbft(command, run_file).assert_error("serving-run")
    torchbft("members", run_file, "remove", "a").assert_error("serving-run")
    with raises(ConfigError, "serving-run"):
        check_member(load_run(run_file), run_file.parent / "peers" / "a")


def test_status_shows_the_operators_and_then_the_server(torchbft, run_file):
    before = torchbft("status", run_file, "--json").data
    assert (before["members"], before["serving"]) == (["a"], None)
    ServingLog(run_file.parent).append("started", detail="a model")
    assert len(torchbft("status", run_file, "--json").data["serving"]["events"]) == 1
    assert "round" not in torchbft("status", run_file).out.replace(str(run_file.parent), "")


def test_a_server_beside_a_run_that_never_trained_shows_no_rounds(torchbft, tmp_path):
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", "--private").code == 0
    assert "0/40 rounds" in torchbft("status", tmp_path).out
    ServingLog(tmp_path).append("started")
    assert "0/40 rounds" not in torchbft("status", tmp_path).out
    assert {"serving", "rounds"} <= set(torchbft("status", tmp_path, "--json").data)
