"""The settings in plain words hide nothing that is signed."""

import copy

import pytest
from msgspec.structs import replace

from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.rl import Rl
from torchbft.primitives.runspec import Audit, Gossip, Metrics, Parent, Storage, Training
from torchbft.primitives.screening import Screening
from torchbft.runfile.new_run import serving_run
from torchbft.signing import plain_settings as module
from torchbft.signing.changes import signed_settings
from torchbft.signing.plain_settings import format_rows, plain_settings
from torchbft.sim.round.harness import simulated_run

PLAIN = simulated_run("abcd", rounds=7, version=4)
TABLES = {"audit": Audit(rate=0.5), "credit": Credit(), "stake": Stake(), "rl": Rl()}
TABLES |= {"chain": Chain(chain_id=1), "storage": Storage(), "screening": Screening()}
TABLES |= {"metrics": Metrics(), "parent": Parent("ab" * 32, 3, "cd" * 32)}
RUNS = [
    replace(PLAIN, **TABLES),
    replace(PLAIN, gossip=Gossip()),
    serving_run("s", PLAIN.seed, PLAIN.members),
]


def leaves(table, path=()):
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from leaves(value, (*path, key))
        else:
            yield (*path, key), value


def other_than(value):
    if isinstance(value, bool):
        return not value
    if isinstance(value, str):
        return "other"
    return value + 1 if isinstance(value, int | float) else {"other": 1}


def shown_with(monkeypatch, run, path, value):
    """Return the rows of a run in which one signed value is set."""
    table = settings = copy.deepcopy(signed_settings(run))
    for key in path[:-1]:
        table = table.setdefault(key, {})
    table[path[-1]] = value
    monkeypatch.setattr(
        module, "signed_settings", lambda x: settings if x is run else signed_settings(x)
    )
    return plain_settings(run)


@pytest.mark.parametrize("run", RUNS, ids=["features", "gossip", "serving"])
def test_every_signed_value_changes_the_text(run, monkeypatch):
    before = plain_settings(run)
    for path, value in leaves(signed_settings(run)):
        assert shown_with(monkeypatch, run, path, value) == before
        assert shown_with(monkeypatch, run, path, other_than(value)) != before, path


@pytest.mark.parametrize(
    ("path", "label"),
    [
        (("new_key",), "run"),
        (("training", "new_key"), "training"),
        (("parent", "new_key"), "parent"),
        (("members", "b", "new_key"), "member b"),
    ],
)
def test_a_key_without_a_sentence_is_shown_by_name(path, label, monkeypatch):
    assert "new key is 42" in shown_with(monkeypatch, PLAIN, path, 42)[label]


def test_a_run_for_serving_shows_no_training():
    assert set(plain_settings(RUNS[2])) == {"run", "tolerates", *(f"member {x}" for x in "abcd")}


def test_text_of_the_run_file_cannot_add_a_row():
    run = replace(PLAIN, training=Training(local=("x\n  you  {0}",)))
    assert "\n  you" not in format_rows(plain_settings(run))
