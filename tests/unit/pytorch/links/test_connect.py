"""Finding the member's directory from the run file."""

from __future__ import annotations

from pathlib import Path

from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.links.connect import member_directory
from torchbft.pytorch.solo import local_run


def with_keys(place: Path, *names: str) -> Path:
    for name in names:
        (place / "peers" / name).mkdir(parents=True)
        (place / "peers" / name / "identity.key").touch()
    return place / "run.toml"


def test_a_directory_or_a_name_selects_the_member(tmp_path: Path) -> None:
    run = with_keys(tmp_path, "bank-b", "clinic-c")
    assert member_directory(run, tmp_path / "mine", None) == tmp_path / "mine"
    assert member_directory(run, None, "bank-b") == tmp_path / "peers" / "bank-b"


def test_the_only_peer_needs_no_name(tmp_path: Path) -> None:
    run = with_keys(tmp_path, "clinic-c")
    (tmp_path / "peers" / "no-keys-here").mkdir()
    assert member_directory(str(run), None, None) == tmp_path / "peers" / "clinic-c"


def test_several_members_or_none_are_an_error(tmp_path: Path) -> None:
    run = with_keys(tmp_path, "bank-b", "clinic-c")
    with raises(ConfigError, "ambiguous-member") as error:
        member_directory(run, None, None)
    assert "bank-b, clinic-c" in str(error.value)
    assert "name=" in error.value.hint
    with raises(ConfigError, "ambiguous-member") as error:
        member_directory(tmp_path / "else" / "run.toml", None, None)
    assert "torchbft init" in error.value.hint


def test_a_run_without_a_file_has_no_member_directory() -> None:
    with raises(ConfigError, "run-file-required"):
        member_directory(local_run(1), None, None)
