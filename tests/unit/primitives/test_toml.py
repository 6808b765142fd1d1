"""Untrusted TOML yields a value or a DecodeError."""

from pathlib import Path
from typing import Literal

import msgspec
import pytest

from checks import raises
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import Hex32
from torchbft.primitives.toml import decode_toml, read_text
from torchbft.primitives.wire import Count


class Small(msgspec.Struct, frozen=True):
    size: Count


def test_a_value_is_read() -> None:
    assert decode_toml("size = 3", Small) == Small(3)


@pytest.mark.parametrize(
    "text",
    [
        "size = ",
        "size = 'x'",
        "size = " + "1" * 5000,
        "size = 0x" + "f" * 5000,
        "size = -" + "9" * 5000,
        "size = 1\nwhen = 2024-13-45",
        "size = " + "[" * 5000,
        "\0",
    ],
)
def test_anything_else_is_one_error(text: str) -> None:
    with pytest.raises(DecodeError):
        decode_toml(text, Small)


class Inner(msgspec.Struct, forbid_unknown_fields=True):
    rounds: Count = 1
    mode: Literal["assigned", "private"] = "assigned"


class Outer(msgspec.Struct, forbid_unknown_fields=True):
    seed: Hex32 = ""
    training: Inner = msgspec.field(default_factory=Inner)
    rows: tuple[Inner, ...] = ()


@pytest.mark.parametrize(
    ("text", "what", "hint"),
    [
        ("[training]\nronds = 1", ["training", "'ronds'"], ["'rounds'?", "rounds, mode"]),
        ("[trainig]", ["'trainig'"], ["'training'?", "seed, training, rows"]),
        ("[[rows]]\n[[rows]]\nmode = 'Privat'", ["rows[1].mode"], ["'private'?", "assigned"]),
        ("rounds = 1", ["'rounds'"], ["[training]"]),
        ("[training]\nseed = ''", ["'seed'"], ["above the first table"]),
        ("training.rounds = -7", ["training.rounds", "-7"], []),
        ("training.rounds = '7'", ["training.rounds", "'7'"], ["quotes"]),
        ("```toml\nseed = ''\n```", ["line 1"], ["```"]),
        ("seed = 42", ["seed", "64", "42"], []),
        ("\nseed = \u201cab\u201d", ["line 2"], ["line 2", "U+201C"]),
        ('"x` - at `$.y" = 1', ["unknown"], []),
    ],
)
def test_an_error_names_the_value_and_the_choices(
    text: str, what: list[str], hint: list[str]
) -> None:
    with raises(DecodeError, "decode") as caught:
        decode_toml(text, Outer)
    assert [part for part in what if part not in caught.value.what] == []
    assert [part for part in hint if part not in caught.value.hint] == []


DOTTED = "a." * 10_000 + "a"


@pytest.mark.parametrize(
    "text",
    [
        f"{DOTTED} = 1",
        f"[{DOTTED}]",
        f"x = {{ {DOTTED} = 1 }}",
        '"=" . ' * 3000 + "a = 1",
        "'#'." * 3000 + "a = 1",
        f'x = """\\""""\n{DOTTED} = 1',
        f"x = '''a''''\n{DOTTED} = 1",
        f'x = \'\\\' # """\n{DOTTED} = 1',
        "".join(f"[t{i}.a.a.a.a.a.a]\n" for i in range(5000)),
    ],
    ids=range(9),
)
def test_expensive_keys_never_reach_the_parser(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tomllib.loads", lambda text: pytest.fail("parsed"))
    with raises(DecodeError, "decode"):
        decode_toml(text, dict)


def test_dots_in_strings_comments_and_numbers_are_not_keys() -> None:
    text = f'# {DOTTED}\na = \'{DOTTED}\'\nb = """\n{DOTTED}"""\nc = [{"0.5," * 99}]'
    assert decode_toml(text, dict) == {"a": DOTTED, "b": DOTTED, "c": [0.5] * 99}


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_any_unicode_encoding_is_read(tmp_path: Path, encoding: str, newline: str) -> None:
    (path := tmp_path / "x").write_bytes(f"a = 'é'{newline}b = 2{newline}".encode(encoding))
    assert decode_toml(read_text(path, 100), dict) == {"a": "é", "b": 2}


def test_a_legacy_encoding_is_rejected_with_its_line(tmp_path: Path) -> None:
    (path := tmp_path / "x").write_bytes("a = 1\nb = 'é'".encode("cp1252"))
    with raises(DecodeError, "unreadable-file") as caught:
        read_text(path, 100)
    assert "line 2" in caught.value.what
