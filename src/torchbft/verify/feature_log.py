"""How an optional feature takes part in verifying a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from torchbft.primitives.features import Layer
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.tensors.layout import StateLayout
from torchbft.verify.findings import Findings, LedgerFault


@dataclass
class FeatureLog:
    """Follows the replay of the ledger. Every method does nothing unless it is overridden."""

    findings: Findings
    layout: StateLayout | None = None
    """That of the agreed state, after a replay that had one."""
    unchecked: ClassVar[str] = ""
    """What cannot be verified in a run with the feature."""

    @staticmethod
    def describe_no_blocks(run: RunSpec, folders: Sequence[Path]) -> str:
        """Return how far a run has come before its ledger starts, if it trains without one."""
        return ""

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Take note of an event of the block at ``place``, which led to ``state``."""

    def check_directory(self, folder: Path, state: LedgerState) -> None:
        """Check the feature's own files in a member's directory, after the replay."""

    def compare_directories(self, run: RunSpec, folders: Sequence[Path]) -> list[LedgerFault]:
        """Check the feature's files of all members against each other, and return the faults."""
        return []

    def faults(self, state: LedgerState) -> list[LedgerFault]:
        """Return the faults that it has found."""
        return []

    def model_warnings(self, number: int, state: LedgerState) -> list[str]:
        """Return what anyone who uses the signed model after a round should know about it."""
        return []

    def summaries(self, state: LedgerState) -> Mapping[str, object]:
        """Return its entries of ``Verdict.summaries``. One with ``describe()`` gets a line."""
        return {}


VERIFIER_PARTS: Layer[type[FeatureLog]] = Layer("verifier")
