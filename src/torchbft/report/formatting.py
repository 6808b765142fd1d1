"""Labels and glyphs shared by the terminal view and the HTML report."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby

from torchbft.primitives.evidence import ContributionOutcome as Outcome
from torchbft.primitives.telemetry import NOT_JOINED
from torchbft.report.accusations import Accusation
from torchbft.report.run_view import LEDGER, VOID, Matrix, MatrixCell


@dataclass(frozen=True, slots=True)
class CellStyle:
    """How an outcome is shown in the peer × round matrix.

    Attributes:
        glyph: One character.
        ascii_glyph: Its replacement for terminals without Unicode.
        tone: Selects the CSS class in the report and the colour in a terminal.
        label: A short name.
        meaning: The explanation in the legend.
    """

    glyph: str
    ascii_glyph: str
    tone: str
    label: str
    meaning: str


DOWN_WEIGHTED = CellStyle(
    "◐",
    "d",
    "low",
    "down-weighted",
    "accepted with less than half of its due weight, or dropped by screening; this is not an"
    " accusation, since honest peers with unusual data are down-weighted too",
)
_STYLES: dict[str, CellStyle] = {
    Outcome.ACCEPTED: CellStyle("●", "o", "ok", "accepted", "included in the aggregate"),
    Outcome.ABSENT: CellStyle("·", ".", "idle", "absent", "did not commit to an update in time"),
    Outcome.ABSTAINED: CellStyle("A", "A", "idle", "abstained", "had no update; not a fault"),
    Outcome.LATE: CellStyle("L", "L", "idle", "late", "arrived after the window closed"),
    Outcome.UNOPENED: CellStyle("U", "U", "warn", "unrevealed", "committed but did not reveal"),
    Outcome.MISSING: CellStyle("W", "W", "warn", "missing", "too few validators got the update"),
    Outcome.MALFORMED: CellStyle("M", "M", "bad", "malformed", "f+1 validators cannot decode it"),
    Outcome.EQUIVOCATED: CellStyle("E", "E", "bad", "equivocated", "signed conflicting messages"),
    Outcome.SUSPENDED: CellStyle("S", "S", "warn", "suspended", "left out of the aggregate"),
    Outcome.PROBATION: CellStyle("P", "P", "low", "probation", "left out: new, or low reputation"),
    Outcome.LEAVING: CellStyle("G", "G", "idle", "leaving", "left out: giving up its seat"),
    Outcome.CONVICTED: CellStyle("C", "C", "bad", "convicted", "failed an exact audit"),
    Outcome.REJECTED_BY_RULE: CellStyle("R", "R", "low", "rejected by rule", "given weight 0"),
    NOT_JOINED: CellStyle("J", "J", "idle", "joining", "admitted, and has not sent an update yet"),
    VOID: CellStyle("∅", "v", "idle", "void round", "too few updates; the model was not changed"),
}
_UNKNOWN = CellStyle("?", "?", "bad", "unknown", "an outcome that this version does not know")
_EMPTY = CellStyle(" ", " ", "none", "not a contributor", "no update was expected")
LEGEND = (_STYLES[Outcome.ACCEPTED], DOWN_WEIGHTED, *list(_STYLES.values())[1:])


def cell_style(cell: MatrixCell | None) -> CellStyle:
    """Return the style of a matrix cell. None stands for a peer that was not a contributor."""
    if cell is None:
        return _EMPTY
    if (cell.outcome, cell.reason) == (Outcome.ABSENT, NOT_JOINED):
        return _STYLES[NOT_JOINED]
    return DOWN_WEIGHTED if cell.down_weighted else _STYLES.get(cell.outcome, _UNKNOWN)


def legend(matrix: Matrix) -> list[CellStyle]:
    """Return the styles that occur in a matrix, in legend order."""
    used = {cell_style(cell) for row in matrix.values() for cell in row.values()}
    return [style for style in LEGEND if style in used]


def outcome_strip(cells: Mapping[int, MatrixCell], rounds: range) -> list[tuple[str, int]]:
    """Return a member's outcomes as runs of a tone and a number of rounds."""
    tones = (cell_style(cells.get(number)).tone for number in rounds)
    return [(tone, len([*run])) for tone, run in groupby(tones)]


def describe_cell(cell: MatrixCell) -> str:
    """Return a cell's outcome, reason, evidence and weight as one line."""
    parts = [cell_style(cell).label, cell.reason, cell.evidence and f"evidence: {cell.evidence}"]
    if cell.relative_weight is not None:
        note = "" if cell.weight_source == cell.source else " (unsigned)"
        parts.append(f"relative weight {cell.relative_weight:.2f}{note}")
    return "; ".join(filter(None, parts))


def accusation_label(accusation: Accusation) -> str:
    """Return ``proven faulty``, ``suspected`` or ``absent``, or ``unverified`` for a trace's."""
    if accusation.source != LEDGER:
        return "unverified"
    return "proven faulty" if accusation.named else "absent" if accusation.absent else "suspected"


def accusation_reason(accusation: Accusation) -> str:
    """Return the reason of an accusation, or why an absent peer is not suspected."""
    if not accusation.absent:
        return accusation.reason
    return "never contributed" if accusation.source == LEDGER else "never connected"


def without_countdown(notice: str) -> str:
    """Remove the time left from a notice about a wait, so that its repetitions are equal."""
    return re.sub(r", at most \d+ s more$", "", notice)
