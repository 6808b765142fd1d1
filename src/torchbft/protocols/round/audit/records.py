"""The audit settings and state on the ledger. Their encoding is hashed, so it must not change."""

from __future__ import annotations

from torchbft.primitives.wire import Count, Wire

RATE_SCALE = 1_000_000
"""The ledger holds the audit rate in millionths."""


class AuditSettings(Wire, frozen=True, tag="audit"):
    """The part of the run file's ``[audit]`` table that the ledger's rules depend on.

    Attributes:
        rate: The chance that an auditor draws a member in a round, out of ``RATE_SCALE``.
        carries: Whether members carry a residual or optimizer state from round to round.
        step_samples: The samples of one optimizer step.
    """

    rate: Count
    window: Count
    probation: Count
    exact: bool
    carries: bool
    step_samples: Count
