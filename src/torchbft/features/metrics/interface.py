"""The messages that spread the sites' reports, and what a report's signature covers."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated, cast

import msgspec

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.runspec import MAX_ROSTER
from torchbft.primitives.site_metrics import MAX_PARTS, SiteReport
from torchbft.primitives.wire import Count, Name, Wire, decode, encode
from torchbft.protocols.round.ledger.state import LedgerState

DOMAIN = "round/metrics"
WINDOW = 16
"""Reports are exchanged on this many rounds before the current one."""
MAX_BATCH = 64
"""Reports per message."""
MAX_MESSAGE_BYTES = 1024 * 1024

ReportId = tuple[Count, Name, Count]
"""A report's round, site and part."""


class Reports(Wire, frozen=True, tag="reports"):
    """Signed reports, of the sender or of other sites."""

    reports: Annotated[tuple[SiteReport, ...], msgspec.Meta(max_length=MAX_BATCH)]


class ReportsHeld(Wire, frozen=True, tag="reports-held"):
    """Asks for the reports from round ``first`` on that the sender does not list."""

    first: Count
    held: Annotated[
        tuple[ReportId, ...], msgspec.Meta(max_length=(WINDOW + 1) * MAX_ROSTER * MAX_PARTS)
    ]


def try_decode(message: bytes) -> Reports | ReportsHeld | None:
    """Return the message, or None if it is malformed or of another protocol."""
    with suppress(DecodeError):
        kind = cast(type[Reports], Reports | ReportsHeld)
        return decode(message, kind, limit=MAX_MESSAGE_BYTES)
    return None


def id_of(report: SiteReport) -> ReportId:
    """Return what identifies a report. A peer keeps the first one that it sees of each."""
    return report.round, report.site, report.part


def _body(report: SiteReport, run_id: bytes) -> bytes:
    return encode((run_id, *id_of(report), sorted(report.values.items()), report.samples))


def signed(report: SiteReport, run_id: bytes, key: SigningKey) -> SiteReport:
    """Return the report with its site's signature."""
    return msgspec.structs.replace(report, signature=key.sign(DOMAIN, _body(report, run_id)))


def is_authentic(report: SiteReport, state: LedgerState) -> bool:
    """Return whether a report was signed by a key that its site had in that round or later."""
    body = _body(report, state.genesis.run_id)
    keys = [
        key for key, _, last in state.keys_of(report.site) if last is None or last >= report.round
    ]
    return any(verify(key, DOMAIN, body, report.signature) for key in keys)
