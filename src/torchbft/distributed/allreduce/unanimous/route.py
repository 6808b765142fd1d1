"""Who sends what to whom on the unanimous path. Members are identified by their index."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache

from torchbft.distributed.allreduce import arithmetic, reduction
from torchbft.distributed.allreduce.messages import SLICED, CallSpec
from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode

SMALL_BYTES = 1 << 19
"""A tensor is small if one copy per member fits. Two hops then beat the slices' lower traffic."""

TAG_BYTES = 16
LABEL = struct.Struct(f">Q{TAG_BYTES}sBB")
"""What precedes a message's data: the call, the tag of its operation, the step and the part."""

ROUTES_KEPT = 1024


class Hop(IntEnum):
    """What a message contains."""

    HELLO = 0
    COMMITMENT = 1
    ECHO = 2
    SALT = 3
    INPUT = 4
    GRAM = 5
    DIGEST = 6
    RESULT = 7
    VOTE = 8


Slot = tuple[int, int, int]
"""One message of a call: its hop, its part and its sender."""


@dataclass(frozen=True, slots=True, eq=False)
class Route:
    """The messages of one operation.

    Attributes:
        tag: Identifies the operation.
        contributors: The members that have a tensor.
        size: The bytes of one tensor.
        is_small: A tensor is sent without asking, and computed on without a thread.
        is_sliced: Each member reduces some slices. Otherwise every tensor goes whole to everyone.
        commits: No tensor may be sent until all are fixed.
    """

    spec: CallSpec
    tag: bytes
    members: int
    contributors: tuple[int, ...]
    size: int
    is_small: bool
    is_sliced: bool
    commits: bool

    @property
    def parts(self) -> int:
        """The number of parts into which a tensor is split."""
        return self.members if self.is_sliced else 1

    @property
    def has_grams(self) -> bool:
        """Whether the reducers exchange Gram matrices."""
        return self.spec.mode in SLICED and reduction.reads_gram(self.spec.rule)

    @property
    def is_scatter(self) -> bool:
        """Whether each member receives only its own slice of the result."""
        return self.spec.collective == "reduce_scatter"

    def readers(self, part: int) -> list[int]:
        """Return who gets this slice of every tensor: f + 1 members, if others rely on them."""
        is_private = self.is_scatter and not self.has_grams
        count = 1 if is_private else FaultModel(self.members).one_honest
        return [(part + offset) % self.members for offset in range(count)]

    def reducers(self, part: int) -> list[int]:
        """Return who computes this slice of the result. The first sends it to those that do not."""
        return [part] if self.is_scatter else self.readers(part)


@lru_cache(maxsize=ROUTES_KEPT)
def route_of(spec: CallSpec, names: tuple[PeerId, ...]) -> Route | None:
    """Return the route of a valid operation, or None if only the ledger can carry it out.

    Spot checks need results that are final before they are drawn, and a gather from some authors
    needs their signatures.
    """
    if spec.mode == "robust" or spec.authors or spec.is_farewell:
        return None
    members, size = len(names), arithmetic.part_bytes(spec, 1, 0)
    contributors = tuple(range(members)) if spec.collective != "barrier" else ()
    if spec.root:
        contributors = (names.index(PeerId(spec.root)),)
    is_small = size * members <= SMALL_BYTES
    return Route(
        spec,
        sha256("unanimous/operation", encode(spec))[:TAG_BYTES],
        members,
        contributors,
        size,
        is_small,
        is_sliced=not is_small and spec.op != "gather" and spec.mode != "commitment",
        commits=spec.mode == "commitment" and len(contributors) > 1,
    )


@lru_cache(maxsize=ROUTES_KEPT)
def expected_lengths(route: Route, me: int) -> dict[Slot, int]:
    """Return every message that a member may get in a call, with its length."""
    everyone = range(route.members)
    short = {Hop.HELLO: 0, Hop.VOTE: DIGEST_BYTES}
    if route.commits:
        short |= dict.fromkeys((Hop.COMMITMENT, Hop.ECHO, Hop.SALT), DIGEST_BYTES)
    found: dict[Slot, int] = {(hop, 0, x): size for hop, size in short.items() for x in everyone}
    if not route.is_sliced:
        return found | {(Hop.INPUT, 0, sender): route.size for sender in route.contributors}
    for part in everyone:
        size = arithmetic.part_bytes(route.spec, route.members, part)
        if me in route.readers(part):
            found |= {(Hop.INPUT, part, sender): size for sender in everyone}
        elif not route.is_scatter:
            found[Hop.RESULT, part, part] = size
        if route.has_grams:
            size = reduction.gram_bytes(route.members)
            found |= {(Hop.GRAM, part, sender): size for sender in route.readers(part)}
        found |= {(Hop.DIGEST, part, sender): DIGEST_BYTES for sender in route.reducers(part)}
    return found
