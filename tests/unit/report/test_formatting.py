"""Labels and glyphs of the reports."""

from torchbft.primitives.evidence import ContributionOutcome
from torchbft.report.formatting import LEGEND, cell_style, describe_cell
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
