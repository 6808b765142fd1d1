"""Telemetry events that a node's services emit, in addition to the machine's own effects."""

from __future__ import annotations

import logging
from typing import NamedTuple

from torchbft.primitives.telemetry import Fit


class NodeNotice(NamedTuple):
    """A line for the log and the trace, with its ``logging`` level and the peers it waits for."""

    text: str
    level: int = logging.INFO
    waiting_for: tuple[str, ...] = ()


class FitReported(NamedTuple):
    """How the model from which a round started fits a member's data, by its own account."""

    member: str
    round: int
    fit: Fit


class NodeStarted(NamedTuple):
    """The node has started. Emitted again once the model's ``parameters`` have been counted."""

    parameters: int


class UpdateStored(NamedTuple):
    """This peer's payload for a round is durable: its size, and the time of the inner steps."""

    round: int
    payload_bytes: int
    train_seconds: float


class StatusChanged(NamedTuple):
    """New values for keys of ``status.json``. An ``urgent`` change bypasses the rate limit."""

    fields: dict[str, object]
    urgent: bool = False


class PhaseEnded(NamedTuple):
    """A phase of a round has ended. ``mark`` is one of the recorder's ``MARKS``."""

    round: int
    mark: str


class UpdatesJudged(NamedTuple):
    """A round was screened. See ``RoundEnded.suspects``."""

    round: int
    suspects: tuple[str, ...] | None
