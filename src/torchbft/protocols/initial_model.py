"""Agree on one initial model before round 0, in a run that pins none.

Each member announces the root of its model, and again when it adopts another or keeps it for good.
With the n and f of the contributors:

- Upon a quorum of validators with this member's root, keep the model. Round 0 opens only once a
  quorum has got this far.
- Upon a quorum of validators with another root, or more than f contributors that have kept one,
  adopt that model.
- Upon a most common model that more than f contributors have, adopt it. A tie goes to the first
  holder by name. While the missing announcements could change the choice, wait for them up to a
  timeout. Otherwise two halves could each adopt the other's model.
- Upon so many different roots that none can reach f + 1, stop with an error.

Each of those groups has an honest member, so Byzantine ones cannot plant a model of their own.

The announcements are not on the ledger. They decide nothing but the weights that an honest member
trains from, and the root of round 0 still needs its certificate.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True)
class StartVerdict:
    """What a member does with its initial model.

    Attributes:
        root: The root of the model to keep or adopt.
        members: Those that have it, or that are awaited, or whose models differ.
    """

    action: Literal["keep", "wait", "adopt", "stop"]
    root: bytes = b""
    members: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StartAnnouncements:
    """What a member has heard, including from itself.

    Attributes:
        roots: Each member's latest root.
        kept: The roots that members have kept for good.
        has_waited: Up to f missing contributors are no longer awaited.
    """

    roots: Mapping[str, bytes]
    kept: Mapping[str, bytes] = field(default_factory=dict)
    has_waited: bool = False


def judge_start(
    own: bytes,
    heard: StartAnnouncements,
    contributors: Sequence[str],
    f: int,
    is_quorum: Callable[[Set[str]], bool],
) -> StartVerdict:
    """Decide from the announcements so far.

    Args:
        own: This member's root.
        heard: The announcements.
        contributors: In order of name.
        f: How many of them may be Byzantine.
        is_quorum: Returns whether the validators among some members are a quorum.
    """
    roots = heard.roots
    for root, names in _holders(roots, sorted(roots)).items():
        if is_quorum({*names}):
            return StartVerdict("keep" if root == own else "adopt", root, names)
    awaited = StartVerdict("wait", members=tuple(x for x in contributors if roots.get(x) != own))
    for root, names in _holders(heard.kept, contributors).items():
        if len(names) > f:
            return awaited if root == own else StartVerdict("adopt", root, names)

    holders = _holders(roots, contributors)
    missing = sum(name not in roots for name in contributors)
    common = max(holders, key=lambda root: len(holders[root]), default=own)  # the first of a tie
    count = len(holders.get(common, ()))
    second = max((len(names) for root, names in holders.items() if root != common), default=0)
    is_settled = count > second + missing or missing <= (f if heard.has_waited else 0)
    if common != own and count > f and is_settled:
        return StartVerdict("adopt", common, holders[common])
    if count + missing <= f:
        differing = (name for name in contributors if roots.get(name, own) != own)
        return StartVerdict("stop", members=tuple(differing))
    return awaited


def _holders(roots: Mapping[str, bytes], names: Sequence[str]) -> dict[bytes, tuple[str, ...]]:
    holders = defaultdict[bytes, tuple[str, ...]](tuple)
    for name in filter(roots.__contains__, names):
        holders[roots[name]] += (name,)
    return holders
