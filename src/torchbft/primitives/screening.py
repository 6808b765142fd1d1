"""The run file's ``[screening]`` table. See ``docs/protocol/screening.md``."""

from __future__ import annotations

from typing import Annotated

import msgspec


class Screening(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Drop the updates that raise the members' loss, before the rule runs."""

    batches: Annotated[int, msgspec.Meta(ge=2, le=1024)] = 4
    """Batches in a judge's first measurement. It draws up to eight times as many where a decision
    is close.
    """
    margin: Annotated[float, msgspec.Meta(ge=0.0, le=3.0)] = 0.5
    """The harm, in standard errors, that all but f judges must find in an update to drop it."""
