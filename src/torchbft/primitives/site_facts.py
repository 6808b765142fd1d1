"""What a rehearsal has learned about one site, besides its metrics after each round."""

from __future__ import annotations

import msgspec


class SiteFacts(msgspec.Struct, frozen=True):
    """The facts that explain a site's result.

    Attributes:
        tuned: The metrics of its tuned model. Empty if tuning kept the agreed one, or failed.
        why_untuned: Why it failed.
        has_tuned_itself: The script calls ``tune``.
        loss_spread: The standard deviation of a sample's loss over the mean loss, or 0 if unknown.
        samples: Those that it trains on, or 0 if unknown.
        class_shares: Empty unless each of them has one class.
        has_prior: The model has a ``ClassPrior``.
    """

    tuned: dict[str, float] = {}
    why_untuned: str = ""
    has_tuned_itself: bool = False
    loss_spread: float = 0.0
    samples: int = 0
    class_shares: dict[int, float] = {}
    has_prior: bool = False
