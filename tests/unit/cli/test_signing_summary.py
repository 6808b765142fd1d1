"""The signing prompt is short, and omits only defaults and the members' keys."""

import io

import pytest
from msgspec import UNSET
from msgspec.structs import fields, replace

from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.runspec import Audit, Data, Gossip
from torchbft.pytorch.solo import local_run
from torchbft.runfile.new_run import RunSettings, serving_run
from torchbft.signing.plain_settings import format_rows
from torchbft.signing.prompts import is_confirmed
from torchbft.signing.summary import signing_summary

MEMBERS = local_run(4).members


def new_run(**settings):
    return RunSettings(**settings).draft("run", bytes(32), MEMBERS, Data(mode="private"))


def variants(table):
    """Yield copies of a table in which one value is changed or removed."""
    for field in fields(table):
        value = getattr(table, field.name)
        if isinstance(value, bool):
            yield field.name, replace(table, **{field.name: not value})
        elif isinstance(value, int | float):
            yield field.name, replace(table, **{field.name: value + 1})
        elif hasattr(value, "__struct_fields__"):
            for name, changed in variants(value):
                yield f"{field.name}.{name}", replace(table, **{field.name: changed})
        if value is not UNSET and field.default is UNSET:
            yield f"no {field.name}", replace(table, **{field.name: UNSET})


def test_a_default_run_begins_with_the_risks_and_takes_few_lines():
    rows = signing_summary(new_run())
    assert [*rows][::5] == ["risks", "settings"]
    assert len(format_rows(rows).splitlines()) <= 12


@pytest.mark.parametrize(
    "run",
    [
        new_run(),
        replace(new_run(public=True, audit=Audit(rate=0.1)), chain=Chain(chain_id=1)),
        new_run(gossip=Gossip(), share_metrics=True),
        serving_run("s", bytes(32).hex(), MEMBERS),
    ],
    ids=["default", "public", "gossip", "serving"],
)
def test_every_change_of_a_setting_shows(run):
    before = signing_summary(run)
    changed = {name: other for name, other in variants(run) if name not in ("version", "f")}
    assert len(changed) > 20
    assert [name for name, other in changed.items() if signing_summary(other) == before] == []


def test_roles_and_lost_defences_show():
    members = (replace(MEMBERS[0], power=3), replace(MEMBERS[1], validator=False), *MEMBERS[2:])
    rows = signing_summary(replace(new_run(screening=False, encrypt=False), members=members))
    assert rows["  screening"] == "OFF"
    assert "ANYONE" in rows["risks"]
    assert [word in rows["members"] for word in ("power 3", "has no vote")] == [True, True]


def test_a_question_mark_shows_every_setting_and_asks_again(monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.StringIO("?\ny\n"))
    assert is_confirmed("Sign?", new_run())
    assert MEMBERS[0].identity in capsys.readouterr().err
