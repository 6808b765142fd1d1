"""Each member's share of the model and its track record, as every view shows them."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.node.telemetry.health import Health
from torchbft.primitives.wording import format_weight
from torchbft.report.metrics import mean_weights
from torchbft.report.run_view import RunView


@dataclass(frozen=True)
class Contribution:
    """One member.

    Attributes:
        share: Its mean weight in the rounds that changed the model, if they are known.
        track_record: Its latest standing, if the run keeps one.
        findings: The codes of the warnings about it.
    """

    share: float | None
    track_record: float | None
    findings: tuple[str, ...]

    @property
    def share_text(self) -> str:
        """The share as a percentage."""
        return format_weight(self.share)

    @property
    def record_text(self) -> str:
        """The standing, and what is wrong."""
        standing = "" if self.track_record is None else f"{self.track_record:+.2f}"
        return " ".join(filter(None, (standing, ", ".join(self.findings))))


def contributions(view: RunView, health: Health) -> dict[str, Contribution]:
    """Return every past and present member's contribution, by name."""
    shares = mean_weights(view)
    records = next((x.track_records for x in reversed(view.rounds()) if x.track_records), {})
    warnings = [finding for finding in health.findings if finding.needs_action]
    return {
        name: Contribution(
            shares.get(name), records.get(name), tuple(x.code for x in warnings if x.member == name)
        )
        for name in view.members
    }
