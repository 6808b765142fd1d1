"""Name the likely cause of a member's fault, from its track record and its own reports."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from torchbft.primitives.telemetry import RoundEnded

FAULT_CODES = (
    "checkpoint",
    "hardware",
    "input-scale",
    "labels",
    "learning-rate",
    "opposed",
    "reversed",
)
RECENT = 4
"""A finding rests on so many of the member's latest rounds, so it ends soon after its cause."""
USUALLY = 3
"""Mild evidence must appear in so many of them. Rare classes and events make single rounds odd."""
ABSURD_SIZE = 1e4
"""No mistyped learning rate gives an update of this size."""


class LikelyFault(NamedTuple):
    """One of ``FAULT_CODES``, and the evidence with the remedy."""

    code: str
    text: str


def likely_fault(rounds: Sequence[RoundEnded], name: str) -> LikelyFault | None:
    """Return what a member's latest rounds point to. The more specific evidence comes first."""
    own = [ended for ended in rounds if name in ended.accepted]
    sizes = _values(own, name, "size")
    misfits = _misfits(own, name)
    if sizes and max(sizes) > ABSURD_SIZE:
        return LikelyFault(
            "hardware",
            f"an update of {name} was {max(sizes):.2g} times as large as the others'. The likely"
            " cause is faulty hardware, or a loss that diverges. It should test its device with"
            " torchbft doctor --device, and check its learning rate and the sign of its loss",
        )
    if _values(own, name, "edited"):
        return LikelyFault(
            "checkpoint",
            f"the weights of {name} changed mostly outside its optimizer, and the others' did not."
            " The likely cause is a stale checkpoint that its script loads during the run. It"
            " should load weights only before torchbft.join",
        )
    if misfits.count("far-worse") >= 2:
        return LikelyFault(
            "input-scale",
            f"{name} reports that the agreed model is far worse on its data than a blank one, while"
            " most others find it better. The likely cause is the scale of its inputs. It should"
            " compare its units and normalization with the others', and then its labels. If"
            " both are right, it may be the victim of an attack, so do not remove it for this",
        )
    if len(misfits) >= USUALLY or min(len(misfits), len(sizes)) >= 2:
        return LikelyFault(
            "labels",
            f"{name} reports that the agreed model is worse on its data than a blank one, while"
            " most others find it better. The likely cause is its labels, unless its classes are"
            " rare and this ends within a few rounds. It should check that they belong to their"
            " inputs and mean the same as the others', and then its preprocessing. If both are"
            " right, it may be the victim of an attack, so do not remove it for this",
        )
    for alike in ([x for x in sizes if x > 1], [x for x in sizes if x < 1]):
        if len(alike) >= USUALLY:
            return LikelyFault("learning-rate", _describe_size(name, statistics.median(alike)))
    if len(standings := _values(own, name, "opposed")) >= USUALLY:
        return LikelyFault(
            "opposed",
            f"the updates of {name} have opposed the others' while those agreed: its standing is"
            f" {standings[-1]:.2f}, where 1 is like them and -1 is reversed. It should check the"
            " sign of its loss, its labels and its learning rate. If those are right, its data"
            " conflicts with the others', or it is attacking",
        )
    if len(_values(own, name, "reversed")) >= USUALLY:
        return LikelyFault(
            "reversed",
            f"the updates of {name} look reversed: when the model moves, they change the wrong way,"
            " and the others' do not. It should check the sign of its loss. Otherwise it probably"
            " attacks. Its updates may still count, so consider a vote to remove it",
        )
    return None


def _values(own: Sequence[RoundEnded], name: str, kind: str) -> list[float]:
    recent = (symptom for ended in own[-RECENT:] for symptom in ended.symptoms)
    return [x.value for x in recent if x.member == name and x.kind == kind]


def _misfits(own: Sequence[RoundEnded], name: str) -> list[str]:
    """Return the member's recent reports of a bad fit. If the model fails most, none counts."""
    reports = [ended.fits for ended in own if name in ended.fits][-RECENT:]
    return [
        fits[name]
        for fits in reports
        if fits[name] in ("worse", "far-worse") and 2 * [*fits.values()].count("better") > len(fits)
    ]


def _describe_size(name: str, size: float) -> str:
    if size > 1:
        return (
            f"the updates of {name} are {size:.3g} times as large as the others'. The likely cause"
            " is a learning rate that is too high, unless only its data has much left to learn. It"
            " should compare its learning rate, schedule and optimizer with theirs, and check the"
            " sign of its loss"
        )
    return (
        f"the updates of {name} are {1 / size:.3g} times smaller than the others'. The likely cause"
        " is a learning rate that is too low, unless its data has little left to learn. It should"
        " compare its learning rate, schedule and frozen layers with theirs"
    )
