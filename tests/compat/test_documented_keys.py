"""On stored runs, ``--json`` prints the keys that the manual names."""

import json
from pathlib import Path

import pytest

from torchbft.cli.main import main

DOCS = Path(__file__).parents[2] / "docs"
VIEWS = "reference/trace-and-metrics"
SOURCES = "accusations standings unverified_reports sources ledger_verified"


def lacks(printed, key):
    """Return whether JSON output lacks a key such as ``audits.exposures``."""
    outer, _, inner = key.partition(".")
    return outer not in printed or bool(inner and lacks(printed[outer], inner))


@pytest.mark.parametrize(
    ("command", "run", "page", "keys"),
    [
        ("status", "embedded-finished", VIEWS, SOURCES),
        ("report", "embedded-finished", VIEWS, f"{SOURCES} matrix"),
        ("verify", "embedded-finished", "guides/monitoring", "standings"),
        ("verify", "audited-staked-stopped", "reference/audits", "audits.exposures"),
        ("verify", "cometbft-finished", "guides/cometbft", "head"),
        ("export", "embedded-finished", "protocol/configuration", "unchecked"),
        ("export", "embedded-finished", "reference/training-loop", "round"),
    ],
)
def test_documented_keys_are_printed(stored_run, capsys, monkeypatch, command, run, page, keys):
    monkeypatch.chdir(stored_run(run))
    assert main([command, ".", "--json"]) == 0
    printed, text = json.loads(capsys.readouterr().out), (DOCS / f"{page}.md").read_text("utf-8")
    assert [key for key in keys.split() if f"`{key}`" not in text] == []
    assert [key for key in keys.split() if lacks(printed, key)] == []


def test_a_lost_nested_key_is_detected():
    assert lacks({"audits": {}, "exposures": []}, "audits.exposures")
