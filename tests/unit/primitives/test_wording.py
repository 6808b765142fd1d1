"""The formats of numbers and lists in messages."""

import pytest

from torchbft.primitives.wording import (
    first_few,
    format_bytes,
    format_rounds,
    format_seconds,
    plural,
)


def test_only_one_is_singular() -> None:
    assert [plural(count, "round") for count in range(3)] == ["0 rounds", "1 round", "2 rounds"]


@pytest.mark.parametrize(("names", "text"), [("", ""), ("ab", "a, b"), ("abc", "a, b and 1 more")])
def test_names_beyond_the_first_few_are_counted(names: str, text: str) -> None:
    assert first_few(names, 2) == text


@pytest.mark.parametrize(
    ("rounds", "text"),
    [((), ""), ((3,), "3"), ((0, 1, 2, 5), "0–2, 5"), ((4, 2, 3), "2–4"), ((1, 3), "1, 3")],
)
def test_format_rounds(rounds: tuple[int, ...], text: str) -> None:
    assert format_rounds(rounds) == text


@pytest.mark.parametrize(
    ("value", "text"),
    [(2e-6, "2 µs"), (0.0123, "12.3 ms"), (1.5, "1.5 s"), (125.0, "2 min 05 s")],
)
def test_format_seconds(value: float, text: str) -> None:
    assert format_seconds(value) == text


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (3 * 2**20, "3 MiB"), (5 * 2**30, "5 GiB")],
)
def test_format_bytes(value: float, text: str) -> None:
    assert format_bytes(value) == text
