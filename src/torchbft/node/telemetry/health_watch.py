"""Keep a node's recent trace records, and diagnose its run from them."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from torchbft.node.telemetry.health import Health, RunSymptoms, diagnose
from torchbft.primitives import telemetry
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.shares import WINDOW


def _keep_first_and_latest(by_round: dict[int, Any]) -> None:
    for number in sorted(by_round)[1 : -2 * WINDOW]:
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
        self._rounds: deque[telemetry.RoundEnded] = deque(maxlen=WINDOW)
        self._first_round: telemetry.RoundEnded | None = None
        self._losses: dict[int, float] = {}
        self._metrics: dict[int, Mapping[str, float]] = {}
        self._ended: telemetry.RunEnded | None = None
        self._seen_in: dict[tuple[str, str], int] = {}

    def add(self, record: telemetry.Record) -> None:
        """Take note of a trace record."""
        match record:
            case telemetry.RoundEnded():
                self._rounds.append(record)
                if self._first_round is None and not record.void:
                    self._first_round = record
            case telemetry.Evaluated():
                self._losses[record.round] = record.loss
                _keep_first_and_latest(self._losses)
            case telemetry.RunStarted():
                self._peer = record.peer
                self._ended = None
            case telemetry.RunEnded():
                self._ended = record

    def add_metrics(self, round_: int, values: Mapping[str, float | None]) -> None:
        """Take note of this member's named metrics."""
        finite = {name: value for name, value in values.items() if value is not None}
        self._metrics[round_] = {**self._metrics.get(round_, {}), **finite}
        _keep_first_and_latest(self._metrics)

    def health(self) -> Health | None:
        """Return the diagnosis, or None before the run has started."""
        if self.run is None:
            return None
        outage = self._status.get("relay_outage")
        symptoms = RunSymptoms(
            self.run,
            list(self._rounds),
            self._losses,
            self._status.get("screening"),
            self._status.get("standings", {}),
            self._ended,
            {self._peer: outage} if outage else {},
            self._metrics,
            self._first_round,
        )
        return diagnose(symptoms)

    def new_warnings(self) -> list[str]:
        """Return the findings that are new, or are back after ``WINDOW`` rounds without them."""
        if not self._rounds or (health := self.health()) is None:
            return []
        number = self._rounds[-1].round
        lines = []
        for finding in health.findings:
            last = self._seen_in.get((finding.code, finding.member))
            self._seen_in[finding.code, finding.member] = number
            if last is None or number > last + WINDOW:
                lines.append(str(finding))
        return lines
