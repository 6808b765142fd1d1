"""Labels, glyphs and number formats of the reports."""

import pytest

from torchbft.primitives.evidence import ContributionOutcome
from torchbft.report.formatting import (
    LEGEND,
    cell_style,
    describe_cell,
    format_bytes,
    format_rounds,
    format_seconds,
)
from torchbft.report.run_view import MatrixCell


def test_every_outcome_has_its_own_style() -> None:
    styles = [cell_style(MatrixCell(outcome.value)) for outcome in ContributionOutcome]
    assert len({item.label for item in styles}) == len(ContributionOutcome)
    assert len({item.glyph for item in LEGEND}) == len(LEGEND)
    assert len({item.ascii_glyph for item in LEGEND}) == len(LEGEND)
    assert all(item.ascii_glyph.isascii() for item in LEGEND)
    assert cell_style(MatrixCell("from-the-future")).label == "unknown"
    assert cell_style(None).label == "not a contributor"


def test_a_cell_description_has_outcome_reason_evidence_and_weight() -> None:
    cell = MatrixCell("rejected-by-rule", "norm-outlier", "rule", 0.0, 0.2)
    assert describe_cell(cell) == (
        "rejected by rule; norm-outlier; evidence: rule; relative weight 0.00"
    )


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
