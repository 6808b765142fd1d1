"""Every rule that a format flag keeps for old ledgers is pinned by something that a release wrote.

Whole ledgers pin the common rules. ``data/old-rules.tar.xz`` has single transitions for the rare
ones; see ``recording/old_rules.py``.
"""

import hashlib
import json
import re
import tarfile
from pathlib import Path

import pytest

import torchbft
from stored_runs import replay_ledger
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import Flag, Format
from torchbft.primitives.runspec import load_run
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.ledger.transition import apply_block
from torchbft.storage.wal import read_log

with tarfile.open(Path(__file__).parent / "data" / "old-rules.tar.xz") as archive:
    files = (each for each in archive if each.isfile())
    TRANSITIONS = {Path(each.name).stem: json.load(archive.extractfile(each)) for each in files}

LEDGERS = {
    "repeats_void_rounds": ("embedded-stopped", "run"),
    "has_extensions": ("embedded-stopped", "run"),
    "has_juries": ("mask-overlap-stopped", "run"),
    "has_audit_marks": ("audited-staked-stopped", "run"),
    "slashes_silence": ("audited-staked-stopped", "run"),
    "pays_for_samples": ("audited-staked-stopped", "run"),
    "checks_candidates": ("v4-lightning", "run"),
    "changes_members_together": ("v3-ledgers", "6"),
    "restarts_failed_carries": ("v4-ledgers", "6"),
    "signs_configuration": ("v3-trainer", "run"),
    "budgets_trials": ("v5-private", "run"),
}
"""By flag, an archive and the name of a run file in it."""
UNPINNED = {
    "has_grants": "an older run has no grants, so the statement is rejected anyway",
    "has_screening": "an older run has no screening, so the statement is rejected anyway",
    "checks_overlapped_rounds": "an older run file with audits and overlap is invalid",
    "has_large_statements": "it only raises a limit, and stored blocks are within the old one",
    "limits_sizes": "it follows attestations that honest validators of a release never sign",
    "orders_start_choices": "it only adds a statement, which no release can decode",
    "reports_undefined_metrics": "metrics are not on the ledger",
}


def force(monkeypatch, flag):
    monkeypatch.setattr(getattr(Format, flag), "since", 1)


def next_state_sha256(case):
    state = decode_state(bytes.fromhex(case["state"]))
    applied = apply_block(state, [*map(bytes.fromhex, case["txs"])])
    return hashlib.sha256(encode(applied.state)).hexdigest()


@pytest.mark.parametrize("name", sorted(TRANSITIONS))
def test_a_transition_gives_the_releases_state_only_under_the_old_rule(name, monkeypatch):
    case = TRANSITIONS[name]
    assert next_state_sha256(case) == case["next_state_sha256"]
    force(monkeypatch, case["flag"])
    with pytest.raises(AssertionError):  # the ledger's own assertions may fail first
        assert next_state_sha256(case) == case["next_state_sha256"]


@pytest.mark.parametrize("flag", LEDGERS)
def test_a_stored_ledger_replays_only_under_the_old_rule(stored_run, flag, monkeypatch):
    name, stem = LEDGERS[flag]
    directory = stored_run(name)
    log = min(directory.glob("peers/*/blocks.log" if stem == "run" else f"{stem}.log"))
    run = load_run(directory / f"{stem}.toml")
    blocks = [*read_log(log, strict=False)]
    assert replay_ledger(run, blocks)
    force(monkeypatch, flag)
    with pytest.raises((AssertionError, DecodeError)):
        replay_ledger(run, blocks)


def test_every_flag_of_the_ledger_is_pinned():
    root = Path(torchbft.__file__).parent
    parts = re.compile(r"protocols/round/ledger/|features/\w+/(ledger|interface|role)\b")
    paths = (path for path in root.rglob("*.py") if parts.match(path.relative_to(root).as_posix()))
    read = re.findall(
        r"\b(?:[Ff]ormat|flags|of\(\w+\))\.(\w+)", "".join(map(Path.read_text, paths))
    )
    flags = {name for name in read if isinstance(vars(Format).get(name), Flag)}
    pinned = {case["flag"] for case in TRANSITIONS.values()} | LEDGERS.keys()
    assert flags - pinned == UNPINNED.keys()
