"""The ``--json`` output of a release keeps its keys.

``data/json-keys-COMMIT.json`` lists, per command, ``key_paths`` of what that release printed for
the arguments below.
"""

import json
from pathlib import Path

import pytest

from torchbft.cli.main import main

RELEASES = sorted((Path(__file__).parent / "data").glob("json-keys-*.json"))
ARGUMENTS = {
    "verify": ("embedded-finished", "."),
    "status": ("embedded-finished", "."),
    "doctor": ("frozen-int8-stopped", "run.toml", "--name", "m0"),
}


def key_paths(value, prefix=""):
    """Return every nested key, as ``/outer/inner``. The items of a list share its path."""
    if isinstance(value, list):
        return {path for item in value for path in key_paths(item, prefix)}
    if not isinstance(value, dict):
        return set()
    nested = (key_paths(item, f"{prefix}/{key}") for key, item in value.items())
    return {f"{prefix}/{key}" for key in value}.union(*nested)


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
@pytest.mark.parametrize("command", ARGUMENTS)
def test_released_keys_are_still_printed(stored_run, capsys, release, command):
    name, path, *options = ARGUMENTS[command]
    main([command, str(stored_run(name) / path), *options, "--json"])
    released = set(json.loads(release.read_text())[command])
    assert released
    assert released - key_paths(json.loads(capsys.readouterr().out)) == set()


def test_a_lost_nested_key_is_detected():
    released = key_paths({"findings": [{"check": "disk", "hint": ""}]})
    assert released - key_paths({"findings": [{"check": "disk"}], "hint": ""}) == {"/findings/hint"}
