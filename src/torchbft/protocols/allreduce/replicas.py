"""The replicated mode on the ledger: equal replicas of a logical part are the truth.

Pure functions of what is on the ledger. Members open there what they committed to, so that replicas
are compared by digest before any of them moves.
"""

from __future__ import annotations

from collections import Counter

from torchbft.primitives.digests import DIGEST_BYTES
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.availability import BAD_OPENING, EQUIVOCATED, WITHHELD
from torchbft.protocols.allreduce.messages import commitment
from torchbft.protocols.allreduce.state import Call, GroupState

DIFFERENT = "another result than more than f members that computed the same"
ALONE = "too few members found the same for its part"


def opened(state: GroupState, call: Call) -> dict[PeerId, bytes]:
    """By author, the digest of its replica, as far as it fits the commitment."""
    found = {}
    for author, body in sorted(call.bodies(1).items()):
        salt, leaf = body[:DIGEST_BYTES], body[DIGEST_BYTES:]
        commit = call.commits.get(author)
        if commit is None or author in state.convicted or len(body) != 2 * DIGEST_BYTES:
            continue
        if commitment(state.group.id, call.number, author, salt, leaf) == commit.digest:
            found[author] = leaf
    return found


def after_open(state: GroupState, call: Call) -> None:
    """f+1 equal replicas of a part hold an honest member's. Parts without so many are disputed."""
    assert call.spec is not None
    leaves = opened(state, call)
    truth: dict[int, bytes] = {}
    said = Counter((call.commits[author].logical_part, leaf) for author, leaf in leaves.items())
    for (part, leaf), count in said.items():
        if count >= state.group.faults.one_honest and part < call.spec.logical_parts:
            truth[part] = leaf
    for author, commit in call.commits.items():
        if author in state.convicted:
            call.exclude(author, EQUIVOCATED)
        elif author not in leaves:
            call.exclude(author, BAD_OPENING if (1, author) in call.items else WITHHELD)
        elif commit.logical_part not in truth:
            call.exclude(author, ALONE)
        elif leaves[author] != truth[commit.logical_part]:
            call.exclude(author, DIFFERENT)
    call.accepted = state.group.in_order(set(call.commits) - set(call.excluded))
    call.disputed = tuple(part for part in range(call.spec.logical_parts) if part not in truth)
    call.over = True


def representatives(call: Call) -> tuple[PeerId, ...]:
    """For each part in order the first member whose replica counts: what is added."""
    by_part: dict[int, PeerId] = {}
    for author in call.accepted:
        by_part.setdefault(call.commits[author].logical_part, author)
    return tuple(by_part[part] for part in sorted(by_part))
