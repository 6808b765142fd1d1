"""The flags that name the differences between format versions."""

import re
from pathlib import Path

import pytest

import torchbft
from checks import raises
from torchbft.primitives import formats
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import FIRST_VERSION, LATEST_VERSION, Flag, Format

FLAGS = {name: flag for name, flag in vars(Format).items() if isinstance(flag, Flag)}
VERSIONS = range(FIRST_VERSION, LATEST_VERSION + 1)


def test_a_flag_is_true_from_its_version_on() -> None:
    assert [formats.of(version).has_abstentions for version in (1, 2, 3)] == [False, True, True]
    assert [formats.of(version).has_marks for version in (1, 2, 3)] == [False, False, True]


def test_the_first_version_has_no_flag_and_the_latest_has_all() -> None:
    for name, flag in FLAGS.items():
        assert not getattr(formats.of(FIRST_VERSION), name)
        assert getattr(formats.of(LATEST_VERSION), name)
        assert flag.rows, f"{name} is missing from the manual"


def test_only_the_versions_from_the_first_to_the_latest_are_known() -> None:
    assert [version for version in range(-1, 99) if formats.of(version).is_known] == [*VERSIONS]


def test_a_missing_flag_is_reported_with_the_code_of_its_version() -> None:
    formats.of(FIRST_VERSION).require(None, "a setting")
    for flag in map(Flag, VERSIONS[1:]):
        formats.of(flag.since).require(flag, "a setting")
        with raises(ConfigError, f"needs-version-{flag.since}"):
            formats.of(flag.since - 1).require(flag, "a setting")


def test_a_flag_of_the_class_cannot_be_mistaken_for_its_value() -> None:
    with pytest.raises(TypeError):
        bool(Format.has_marks)


def test_every_flag_is_used() -> None:
    source = "".join(path.read_text() for path in Path(torchbft.__file__).parent.rglob("*.py"))
    assert FLAGS.keys() - set(re.findall(r"\.(\w+)", source)) == set()
