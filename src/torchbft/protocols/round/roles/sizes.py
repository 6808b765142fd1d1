"""How large a payload may be, so that no single member decides how much the others download.

The limit follows from the revealed sizes, so all honest validators have the same. None of them
fetches, awaits or attests a larger payload. It is at least what the sizes of the round before
allow, so a member knows a size that will count before it commits.
See ``docs/protocol/waits.md``, "Sizes".
"""

from __future__ import annotations

import math

from torchbft.primitives.runspec import Timing
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.outcomes import payload_holders
from torchbft.protocols.round.ledger.state import Jury, LedgerState, RoundState

SIZE_FACTOR = 2.0
"""The default of ``timing.size_factor``."""
SMALL_BYTES = 16 * 1024
"""A payload of this size always counts. It takes about a round trip, even at 1 Mbit/s."""


def size_factor(timing: Timing) -> float:
    """Return how many times as large as an honest member's a payload may be."""
    return timing.size_factor or SIZE_FACTOR


def size_limit(state: LedgerState, timing: Timing) -> float:
    """Return the bytes up to which the current round's revealed payloads count.

    It admits the ``m_min`` smallest in any case, without which the round would be void.
    """
    if not state.genesis.format.limits_sizes:
        return math.inf
    current = state.current
    needed = _sizes(current, jury_of(state, current))[: current.m_min]
    return max(_allowed(state, current, timing), _announced(state, timing), *needed)


def own_limit(state: LedgerState, name: str, timing: Timing) -> int:
    """Return the bytes into which a member should fit its next payload, or 0 if it need not.

    Only a member whose last payload stood out gets a limit, so that all members' payloads can grow
    together, as when they unfreeze a layer. Attackers cannot hide that one stands out, since it is
    compared with the (2f + 1)-th largest.
    """
    before = state.previous
    if before is None or not (limit := _announced(state, timing)):
        return 0
    jury = jury_of(state, before)
    modest = min(_sizes(before, jury)[-2 * jury.f - 1 :])
    own = next((item.payload_length for item in before.revealed if item.author == name), 0)
    stands_out = 2 * own > max((1 + size_factor(timing)) * modest, SMALL_BYTES)
    return limit if stands_out else 0


def _announced(state: LedgerState, timing: Timing) -> int:
    """Return the size that the round before guarantees in the current one, or 0 if none."""
    before = state.previous
    if not (state.genesis.format.announces_size_limit and before and before.revealed):
        return 0
    return int(_allowed(state, before, timing))


def _allowed(state: LedgerState, known: RoundState, timing: Timing) -> float:
    return max(size_factor(timing) * _usual_size(known, jury_of(state, known)), SMALL_BYTES)


def second_hand_copies(decided: RoundState, jury: Jury, timing: Timing) -> float:
    """Return how many honest payloads' worth one holder may have to upload after the decision.

    Only the payloads of Byzantine authors need that, so the f costliest count. At most f - 1 of
    such a payload's other holders are Byzantine too.
    """
    usual = max(_usual_size(decided, jury), 1)
    receivers = {member.name for member in decided.validators}
    copies = []
    for item in decided.accepted:
        holders = payload_holders(decided, item.author)
        honest_holders = max(len(holders) - jury.f, 1)
        turns = max(math.ceil(len(receivers.difference(holders)) / honest_holders), 1)
        copies.append(turns * min(item.payload_length / usual, size_factor(timing)))
    return sum(sorted(copies, reverse=True)[: jury.f])


def _usual_size(known: RoundState, jury: Jury) -> int:
    """Return the jury's (f + 1)-th largest payload size, which is at most an honest member's."""
    return min(_sizes(known, jury)[-jury.f - 1 :], default=0)


def _sizes(known: RoundState, jury: Jury) -> list[int]:
    return sorted(item.payload_length for item in known.revealed if item.author in jury.members)
