"""The run file's ``[screening]`` table. See ``docs/protocol/screening.md``."""

from __future__ import annotations

from typing import Annotated

import msgspec

TRIAL_SHARE = 0.01
"""The ``trial_share`` of a run file without that key. Signed runs depend on it."""
PASSES_PER_BATCH = 3
"""Training on a batch costs about as much as so many forward passes."""
MAX_ALTERNATIVES = 10


class Screening(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Check each new model on the members' data, and leave out the updates that harm it."""

    batches: Annotated[int, msgspec.Meta(ge=2, le=1024)] = 4
    """Batches on which a trial usually measures each model. It takes half as many where the answer
    is plain, and up to four times as many where it is close. In a final trial, the usual number
    doubles, and the largest is sixteen times this.
    """
    margin: Annotated[float, msgspec.Meta(ge=0.0, le=3.0)] = 0.5
    """A judge objects only to harm above 1.5 + `margin` standard errors."""
    trial_share: Annotated[float, msgspec.Meta(ge=0.0, le=1.0)] | msgspec.UnsetType = msgspec.UNSET
    """The share of the training steps that randomly drawn trials may cost; 0.01 without this key.
    Alarms and the last round get their trials in any case.
    """

    excuse_dilution: bool | msgspec.UnsetType = msgspec.UNSET
    """Judges accept an update that only takes weight from the updates that help them, as one from
    another language does. An attacker can then slow the run down. `init --private` sets it.
    """

    excluded: dict[str, Annotated[int, msgspec.Meta(ge=1, le=768)]] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    """For how many rounds each of these members is excluded from the start. `torchbft continue`
    writes the exclusions that are in force at the end of the parent run.
    """

    def affordable_models(self, trained_batches: int) -> float:
        """Return how many models drawn trials may measure for so many batches of training."""
        share = TRIAL_SHARE if self.trial_share is msgspec.UNSET else self.trial_share
        return share * PASSES_PER_BATCH * trained_batches / self.batches


def trial_models(updates: int) -> int:
    """Return about how many models a trial measures: the alternatives, the old and the new one."""
    return min(updates, MAX_ALTERNATIVES) + 2
