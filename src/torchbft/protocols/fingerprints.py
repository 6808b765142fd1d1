"""Compare fingerprints of what members must have in common, such as the model and the data.

They are not on the ledger and prove nothing. A mismatch produces a warning. A member stops if more
than f members differ from it in the dataset, or in the setup of an audited plain loop. So f
Byzantine ones cannot stop it.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Literal, get_args

from torchbft.primitives.configuration import accept_hint
from torchbft.primitives.errors import ConfigError

Subject = Literal["model", "data", "generator", "rates", "step", "source"]
SUBJECTS: tuple[Subject, ...] = get_args(Subject)
"""A difference in one of them can explain those in the later ones. ``source`` only ever warns."""

DATASET = "dataset"
"""The name under which a user accepts that a member's assigned dataset differs."""

Setups = Mapping[str, Mapping[Subject, bytes]]
"""Each member's fingerprints."""

STEP_TRIALS, STEP_VALUES = 3, 16
"""The fingerprint of ``step`` has, for each trial, random projections of a gradient."""
STEP_BYTES = 4 * STEP_TRIALS * STEP_VALUES
_TRIAL = struct.Struct(f"<{STEP_VALUES}f")

_TEXT: dict[Subject, tuple[str, str]] = {
    "model": (
        "the initial model of {} differs from that of {}",
        "call torch.manual_seed before building the model, or load the same saved weights",
    ),
    "data": (
        "the dataset of {} differs from that of {}",
        "with assigned data every member needs the same samples and labels in the same order;"
        " compare versions and preprocessing, or use private data (torchbft init --private)",
    ),
    "generator": (
        "the training step of {} draws random numbers on another kind of device than that of {}",
        "use the same kind of accelerator, or no dropout on it",
    ),
    "rates": (
        "the optimizer or learning-rate schedule of {} differs from that of {}",
        "compare the optimizer's type, its options and the scheduler",
    ),
    "step": (
        "the training step of {} computes other gradients than that of {}",
        "compare the loss, clipping, precision and collation; with dropout, augmentation or batch"
        " norm all members also need the same number of data-parallel ranks; if only the hardware"
        " differs, raise audit.tolerance",
    ),
    "source": (
        "the source of the step function of {} differs from that of {}",
        "audits fail unless both compute the same",
    ),
}


def differs(subject: Subject, first: bytes, second: bytes, tolerance: float = 0.0) -> bool:
    """Return whether two fingerprints differ. One matching trial is enough for ``step``."""
    if subject != "step":
        return first != second
    if not len(first) == len(second) == STEP_BYTES:
        return True
    trials = list(zip(_TRIAL.iter_unpack(first), _TRIAL.iter_unpack(second), strict=True))
    return not all(math.isfinite(value) for a, b in trials for value in a + b) or all(
        math.dist(a, b) > 2 * tolerance * max(math.hypot(*a), math.hypot(*b)) for a, b in trials
    )


def mismatch_warning(
    subject: Subject, me: str, digests: Mapping[str, bytes], tolerance: float = 0.0
) -> str | None:
    """Return a warning that names the members whose digest differs from ``me``'s, or None."""
    others = _others(subject, me, digests, tolerance)
    if not others:
        return None
    problem = _problem(subject, others, digests.keys() - others)
    own = "" if subject == "step" else f" (digest {digests[me].hex()[:12]} at {me})"
    return f"{problem}{own}: {_TEXT[subject][1]}"


def odd_data_error(
    own: bytes | None, digests: Mapping[str, bytes], others: int, f: int
) -> ConfigError | None:
    """Return an error if more than f members, and most of the others, have another dataset.

    Args:
        own: This member's digest, if it has one.
        digests: Those that are known of the members that count.
        others: How many count, besides this one.
        f: How many of them may be Byzantine.
    """
    differing = [name for name, digest in digests.items() if digest != own]
    if own is None or len(differing) <= f or 2 * len(differing) <= others:
        return None
    return ConfigError(
        _problem("data", ["this member"], differing),
        hint=f"{_TEXT['data'][1]}. If they differ only by rounding, {accept_hint(DATASET)}",
        code="dataset-differs",
    )


def mismatch_warnings(me: str, setups: Setups, tolerance: float) -> dict[Subject, str]:
    """Return each subject's warning. Gradients are not reported if something else explains them."""
    warnings, named = {}, set[str]()
    for subject in SUBJECTS:
        digests = _digests(subject, setups, without=named if subject == "step" else ())
        if warning := mismatch_warning(subject, me, digests, tolerance):
            warnings[subject] = warning
            named |= _others(subject, me, digests, tolerance)
    return warnings


@dataclass(frozen=True, slots=True)
class SetupVerdict:
    """Whether a member may submit its first update.

    Attributes:
        awaited: The members that have not announced a setup. Empty once it need not wait for them.
        error: Why it must not submit, if it waits no longer.
        subjects: The subjects that ``error`` reports.
    """

    awaited: tuple[str, ...]
    error: ConfigError | None = None
    subjects: tuple[Subject, ...] = ()


def judge_setup(
    me: str, setups: Setups, members: Collection[str], f: int, tolerance: float
) -> SetupVerdict:
    """Compare a member's setup with those that ``members`` have announced.

    It must stop if more than f of them differ from it, and at least as many as agree. It waits
    until a majority agrees, or n − f have announced and the rest could not avert a stop.
    """
    everyone = {*members, me}
    setups = {name: setup for name, setup in setups.items() if name in everyone}
    differing: dict[Subject, set[str]] = {}
    named: set[str] = set()
    for subject in (one for one in SUBJECTS if one != "source"):
        if others := _others(subject, me, _digests(subject, setups, without=named), tolerance):
            differing[subject] = others
            named |= others
    agreeing, missing = setups.keys() - named, everyone - setups.keys()
    must_stop = len(named) > f and len(named) >= len(agreeing)
    may_change = must_stop and len(named) < len(agreeing) + len(missing)
    is_settled = 2 * len(agreeing) > len(everyone) or (len(missing) <= f and not may_change)
    awaited = () if is_settled else tuple(sorted(missing))
    if not must_stop:
        return SetupVerdict(awaited)
    problems = "; ".join(_problem(subject, [me], names) for subject, names in differing.items())
    error = ConfigError(
        f"this member would fail its audits, so it submits no update: {problems}",
        hint="; ".join(_TEXT[subject][1] for subject in differing),
        code="setup-differs",
    )
    return SetupVerdict(awaited, error, tuple(differing))


def _digests(subject: Subject, setups: Setups, without: Collection[str]) -> dict[str, bytes]:
    return {x: one[subject] for x, one in setups.items() if subject in one and x not in without}


def _others(subject: Subject, me: str, digests: Mapping[str, bytes], tolerance: float) -> set[str]:
    names = digests.keys() - {me} if me in digests else ()
    return {name for name in names if differs(subject, digests[me], digests[name], tolerance)}


def _problem(subject: Subject, first: Collection[str], second: Collection[str]) -> str:
    return _TEXT[subject][0].format(", ".join(sorted(first)), ", ".join(sorted(second)))
