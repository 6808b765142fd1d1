"""Keep a node's recent trace records, and diagnose its run from them."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping
from typing import Any

from torchbft.node.telemetry.health import Health, RunSymptoms, diagnose
from torchbft.node.telemetry.learning import landmarks
from torchbft.node.telemetry.run_state import Presence, round_durations, run_state, stall_limit
from torchbft.primitives import telemetry
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.shares import WINDOW


def _forget_old(by_round: dict[int, Mapping[str, float]]) -> None:
    if len(by_round) > 4 * WINDOW:
        for number in {*sorted(by_round)[: -2 * WINDOW]} - landmarks(by_round):
            del by_round[number]


class HealthWatch:
    """Follows one node's trace, and the fields of its ``status`` file.

    Attributes:
        run: The run, once it has started.
    """

    def __init__(self, status: Mapping[str, Any]) -> None:
        self.run: RunSpec | None = None
        self._status = status
        self._peer = ""
        self._progress_at = 0.0
        self._rounds: deque[telemetry.RoundEnded] = deque(maxlen=WINDOW)
        self._first_round: telemetry.RoundEnded | None = None
        self._losses: dict[int, Mapping[str, float]] = {}
        self._metrics: dict[int, Mapping[str, float]] = {}
        self._ended: telemetry.RunEnded | None = None
        self._seen_in: dict[tuple[str, str], int] = {}

    def add(self, record: telemetry.Record) -> None:
        """Take note of a trace record."""
        match record:
            case telemetry.RoundEnded():
                self._rounds.append(record)
                self._progress_at = record.at
                if self._first_round is None and not record.void:
                    self._first_round = record
            case telemetry.Evaluated():
                self._losses[record.round] = {"loss": record.loss}
                _forget_old(self._losses)
            case telemetry.RunStarted():
                self._peer = record.peer
                self._progress_at = record.at
                self._ended = None
            case telemetry.RunEnded():
                self._ended = record

    def add_metrics(self, round_: int, values: Mapping[str, float | None]) -> None:
        """Take note of this member's named metrics."""
        known = {name: math.nan if value is None else value for name, value in values.items()}
        self._metrics[round_] = {**self._metrics.get(round_, {}), **known}
        _forget_old(self._metrics)

    def health(self) -> Health | None:
        """Return the diagnosis at this moment, or None before the run has started."""
        return self._diagnose(self._presence())

    def lacks_quorum(self) -> bool:
        """Return whether a run that has begun has too few validators up."""
        if self.run is None or not self._rounds:
            return False
        return bool(run_state(self.run, [*self._rounds], self._ended, self._presence()).missing)

    def _presence(self) -> Presence:
        status = self._status
        return Presence(
            time.time(),
            (self._peer, *status.get("connected", ())),
            since=self._progress_at,
            contacts=status.get("contacts", ()),
            waiting_for=status.get("waiting_for", ()),
        )

    def is_outage(self, seconds: float) -> bool:
        """Return whether the run has stalled in a round that took so long."""
        limit = stall_limit(round_durations([*self._rounds]))
        return limit is not None and seconds >= limit

    def _diagnose(self, presence: Presence | None) -> Health | None:
        if self.run is None:
            return None
        outage = self._status.get("relay_outage")
        symptoms = RunSymptoms(
            self.run,
            list(self._rounds),
            {number: found["loss"] for number, found in self._losses.items()},
            self._status.get("screening"),
            self._status.get("standings", {}),
            self._ended,
            {self._peer: outage} if outage else {},
            self._metrics,
            self._first_round,
            presence,
            self._status.get("threshold"),
            [self._peer] if self._status.get("has_lost_script") else [],
        )
        return diagnose(symptoms)

    def new_warnings(self) -> list[str]:
        """Return the findings that are new, or are back after ``WINDOW`` rounds without them."""
        if not self._rounds or (health := self._diagnose(None)) is None:
            return []
        number = self._rounds[-1].round
        lines = []
        for finding in health.findings:
            if finding.code == health.run.state:  # the script gets the end of its run anyway
                continue
            last = self._seen_in.get((finding.code, finding.member))
            self._seen_in[finding.code, finding.member] = number
            if last is None or number > last + WINDOW:
                lines.append(str(finding))
        return lines
