"""The role that signs this site's metrics, and collects those of the others.

Reports stay off the ledger, because the final model is evaluated after the ledger has ended.

- Upon this site's evaluation, sign it and send it to all neighbours.
- Upon the first authentic report with an id, of a round in the window, store it.
- At growing intervals, send the ids of the stored reports to one neighbour after another.
- Upon such a list, answer with the reports that it lacks.

See ``docs/protocol/metrics.md``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from msgspec.structs import replace

from torchbft.features.metrics import interface
from torchbft.features.metrics.interface import ReportId, Reports, ReportsHeld, id_of
from torchbft.primitives.effects import Broadcast, Effect, Received, Send
from torchbft.primitives.ids import PeerId
from torchbft.primitives.site_metrics import MAX_PARTS, CountedSites, MetricRecord, SiteReport
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import MetricsReported, StateAdvanced

FIRST_GAP, MAX_GAP = 1.0, 60.0
"""Seconds between requests. The gap doubles, and starts over with each round and new report."""

ANSWER_GAP = 0.5
"""A peer gets at most one answer in this many seconds."""


@dataclass(frozen=True, slots=True)
class RecordsRestored:
    """Input: what this peer stored before it restarted."""

    records: tuple[MetricRecord, ...]


@dataclass(frozen=True, slots=True)
class StoreRecord:
    """Effect: append a record to this peer's metrics."""

    record: MetricRecord


class MetricsRole(FeatureRole):
    """Holds the reports on the rounds in the window."""

    inputs = (MetricsReported, RecordsRestored)

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        self._reports: dict[ReportId, SiteReport] = {}
        self._counted: dict[int, CountedSites] = {}
        self._stored_counts: set[int] = set()
        self._answered_at: dict[PeerId, float] = {}
        self._round = -1
        self._requests = 0
        self._gap = FIRST_GAP
        self._request_at = math.inf

    def on_phase(self, state: LedgerState, now: float) -> None:
        """In a new round, move the window and note who counts."""
        current = state.current.number
        if current == self._round:
            return
        self._round = current
        first = self._first_round()
        self._reports = {key: x for key, x in self._reports.items() if x.round >= first}
        self._counted = {number: x for number, x in self._counted.items() if number >= first}
        self._stored_counts &= self._counted.keys()
        self._counted_in(current, state)
        self._request_soon(now)

    def on_input(
        self, event: MetricsReported | RecordsRestored, state: LedgerState, now: float
    ) -> list[Effect]:
        """Sign and send this site's metrics, or take back the stored records."""
        if isinstance(event, RecordsRestored):
            self._restore(event.records)
            return []
        ctx = self._ctx
        report = SiteReport(event.round, ctx.me, event.values, event.samples)
        free = [x for x in range(MAX_PARTS) if (event.round, ctx.me, x) not in self._reports]
        key = ctx.log.key_for(state.current.number)
        if key is None or not free or not self._is_in_window(event.round):
            return [StoreRecord(report)]
        report = interface.signed(replace(report, part=free[0]), state.genesis.run_id, key)
        return [*self._store(report, state, now), Broadcast(encode(Reports((report,))))]

    def on_message(self, event: Received, state: LedgerState, now: float) -> list[Effect]:
        """Store new reports, or answer a request."""
        message = interface.try_decode(event.message)
        if isinstance(message, ReportsHeld):
            return self._answer(event.sender, message, now)
        effects: list[Effect] = []
        allows_nil = state.genesis.format.reports_undefined_metrics
        for report in message.reports if message else ():
            is_new = id_of(report) not in self._reports and self._is_in_window(report.round)
            is_allowed = allows_nil or None not in report.values.values()
            if is_new and is_allowed and interface.is_authentic(report, state):
                effects += self._store(report, state, now)
        return effects

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Ask the next neighbour for reports, if that is due."""
        ctx, current = self._ctx, state.current
        neighbours = current.members if ctx.is_validator(current) else current.validators
        others = [member.name for member in neighbours if member.name != ctx.me]
        if not others or ctx.wait_until(self._request_at, now):
            return []
        self._gap = min(2 * self._gap, MAX_GAP)
        self._request_at = now + self._gap
        ctx.wake_at(self._request_at)
        self._requests += 1
        request = ReportsHeld(self._first_round(), tuple(self._reports))
        return [Send(PeerId(others[self._requests % len(others)]), encode(request))]

    def _first_round(self) -> int:
        return max(self._round - interface.WINDOW, 0)

    def _is_in_window(self, number: int) -> bool:
        return self._first_round() <= number <= self._round

    def _request_soon(self, now: float) -> None:
        self._gap = FIRST_GAP
        self._request_at = min(self._request_at, now + FIRST_GAP)

    def _counted_in(self, number: int, state: LedgerState) -> CountedSites:
        """Fix one jury per round. Sites from two juries could include more than f attackers."""
        if number not in self._counted:
            jury = jury_of(state, state.round_of(number) or state.current)
            self._counted[number] = CountedSites(number, jury.members, jury.f)
        return self._counted[number]

    def _store(self, report: SiteReport, state: LedgerState, now: float) -> list[Effect]:
        self._reports[id_of(report)] = report
        self._request_soon(now)
        if report.round in self._stored_counts:
            return [StoreRecord(report)]
        self._stored_counts.add(report.round)
        return [StoreRecord(self._counted_in(report.round, state)), StoreRecord(report)]

    def _restore(self, records: tuple[MetricRecord, ...]) -> None:
        for record in records:
            if record.round < self._first_round():
                continue
            if isinstance(record, CountedSites):
                self._counted[record.round] = record
                self._stored_counts.add(record.round)
            elif record.signature:
                self._reports.setdefault(id_of(record), record)

    def _answer(self, peer: PeerId, request: ReportsHeld, now: float) -> list[Effect]:
        if now < self._answered_at.get(peer, -math.inf) + ANSWER_GAP:
            return []
        self._answered_at[peer] = now
        lacking = [x for x in self._reports.keys() - {*request.held} if x[0] >= request.first]
        newest = sorted(lacking, reverse=True)[: interface.MAX_BATCH]
        reports = tuple(self._reports[key] for key in newest)
        return [Send(peer, encode(Reports(reports)))] if reports else []
