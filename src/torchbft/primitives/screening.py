"""The run file's ``[screening]`` table. See ``docs/protocol/screening.md``."""

from __future__ import annotations

from typing import Annotated

import msgspec


class Screening(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Check each new model on the members' data, and leave out the updates that harm it."""

    batches: Annotated[int, msgspec.Meta(ge=2, le=1024)] = 4
    """Batches on which a trial first measures each model. It draws up to four times as many where a
    decision is close. In the last two rounds, both numbers double.
    """
    margin: Annotated[float, msgspec.Meta(ge=0.0, le=3.0)] = 0.5
    """A judge objects only to harm above 1.5 + `margin` standard errors. In version 4, the limit is
    `margin` itself.
    """
