"""Decide whether a run's disk budget explains the payloads that a member no longer has.

Nothing records what a node pruned, and the verifier would not trust such a record. A node prunes
its oldest round only if that round and all later ones exceed the budget (``PayloadStore.prune``).
The later ones are still on its disk, and the size of one round has an upper bound, so the verifier
can check that condition from the directory alone.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from torchbft.primitives.faults import FaultModel
from torchbft.storage.payloads import ROUNDS_NEEDED, stored_files


class PayloadListing:
    """The names and sizes in one member's payload directory. Contents are checked elsewhere."""

    def __init__(self, directory: Path) -> None:
        self.roots: set[bytes] = set()
        self._round_bytes: Counter[int] = Counter()
        self._largest = 0
        for number, root, length in stored_files(directory):
            self._largest = max(self._largest, length)
            self.roots.add(root)
            self._round_bytes[number] += length

    def first_required(self, budget: int | None, current: int, members: int, largest: int) -> int:
        """Return the first round that the member cannot have pruned.

        Args:
            budget: The run's budget in bytes, or None if it keeps everything.
            current: The last round that the logs opened. A running node may be ahead of the logs
                that were read, which its newest payloads show.
            members: How many members the run has had.
            largest: Bytes of the largest payload that the ledger names.
        """
        if budget is None:
            return 0
        needed_from = max([current, *self._round_bytes]) - ROUNDS_NEEDED + 1
        # A round has one payload per member. A node that restarts also counts what f Byzantine
        # members pushed without revealing it, and may have stored a second update of its own.
        total = (members + FaultModel(members).f + 1) * max(largest, self._largest)
        if total > budget:
            return needed_from
        for number in sorted(self._round_bytes, reverse=True):
            total += self._round_bytes[number]
            if total > budget:
                return min(number, needed_from)
        return 0
