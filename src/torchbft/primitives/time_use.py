"""Where a member's time goes, and the settings that would leave more of it for training."""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from torchbft.primitives.runspec import RunSpec

MAX_OVERHEAD = 0.2
"""The share of the time outside training from which a member gets advice."""
MIN_TIMED_ROUNDS = 4
MIN_LOST_SECONDS = 30.0
ROUND_LENGTHS = (50, 100, 200, 500)
MIN_ROUNDS_LEFT = 8
"""The members of a shorter run would average too seldom."""

_PARTS = {
    "training": ("train",),
    "encoding and saving": ("encode",),
    "waiting for slower members": ("wait",),
    "transfers and votes": ("commit", "reveal", "decide", "root"),
    "aggregating and judging": ("fetch", "aggregate"),
}


class TimeUse(msgspec.Struct, frozen=True):
    """One member's mean round, without its evaluation.

    Attributes:
        seconds: By part.
        settings: The advised value of each key of the run file, in TOML.
        rounds: How many rounds with those settings take the run's remaining steps.
    """

    seconds: dict[str, float]
    settings: dict[str, str]
    rounds: int

    def describe(self, *, has_ended: bool = False) -> str:
        """Return the shares, and the commands that apply the settings."""
        total = sum(self.seconds.values()) or 1.0
        shares = ", ".join(
            f"{name} {seconds / total:.0%}" for name, seconds in self.seconds.items()
        )
        text = f"a round takes {total:,.1f} s: {shares}. "
        if not self.settings:
            return text + "See docs/guides/wide-area.md for compression and overlap"
        options = " ".join(f"--set {key}={value}" for key, value in self.settings.items())
        first = "" if has_ended else "end the run with torchbft stop, and "
        return text + (
            f"To spend more of it on training, {first}propose:"
            f" torchbft continue --rounds {self.rounds} {options}"
        )


def time_use(run: RunSpec, phases: Mapping[str, float], timed: int, left: int) -> TimeUse | None:
    """Return a member's use of its time, or None unless it loses much of that.

    Args:
        run: The run.
        phases: The total seconds of each phase of the trace.
        timed: The rounds that they cover.
        left: The rounds that remain.
    """
    training = run.training
    # With overlap or rollouts, the exchange is not idle time. Gradients allow only one step.
    is_plain = training.contribution == "pseudo_gradient" and not (training.is_overlapped or run.rl)
    trained = phases.get("train", 0.0)
    if not is_plain or not trained or timed < MIN_TIMED_ROUNDS:
        return None
    allowed = trained * MAX_OVERHEAD / (1 - MAX_OVERHEAD)
    lost = sum(phases.values()) - trained
    if lost <= max(allowed, MIN_LOST_SECONDS):
        return None

    # The wait for slower members grows with the round, so longer rounds do not help against it.
    waited = phases.get("wait", 0.0)
    steps_left = left * training.inner_steps
    needed = training.inner_steps * (lost - waited) / allowed
    steps = training.inner_steps
    for length in ROUND_LENGTHS:
        if steps < min(needed, length) and length * MIN_ROUNDS_LEFT <= steps_left:
            steps = length
    settings = {}
    if steps > training.inner_steps:
        settings["training.inner_steps"] = str(steps)
    if waited > lost / 2 and left >= MIN_ROUNDS_LEFT and not training.is_adaptive:
        settings["training.adaptive_steps"] = "true"
    seconds = {part: sum(phases.get(x, 0.0) for x in own) / timed for part, own in _PARTS.items()}
    return TimeUse(seconds, settings, math.ceil(steps_left / steps))
