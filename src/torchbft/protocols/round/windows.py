"""When a peer stops waiting in each phase, given what has arrived in the current round.

``AdaptiveTimeouts`` predicts a timeout from earlier rounds. Training can take far longer than predicted
at every member at once (an evaluation, a checkpoint, compilation), so the commit window also
follows the arrivals of the round itself. See ``docs/rounds.md``.
"""

from __future__ import annotations

from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.arrivals import ArrivalLog
from torchbft.protocols.round.messages import ABSTAIN_SLOT, PayloadStatus
from torchbft.protocols.round.queries import quorum_size
from torchbft.protocols.round.state import RoundState
from torchbft.protocols.round.timeouts import AdaptiveTimeouts

STRAGGLER_FACTOR = 1.5
"""Once a round can count, the remaining members get this multiple of the (n - f)-th arrival. It is
below ``timing.factor`` so that a dead member does not triple an hour-long evaluation."""


class Windows:
    """Timeouts of the current round, in seconds from ``since``, the local start of the phase."""

    def __init__(
        self, me: PeerId, factor: float, deadlines: AdaptiveTimeouts, seen: ArrivalLog
    ) -> None:
        self._me, self._factor, self._deadlines, self._seen = me, factor, deadlines, seen

    def predicted(self, current: RoundState, kind: str, since: float) -> float:
        """Return the timeout of the ``commit`` or ``open`` window according to earlier rounds."""
        arrivals = self._seen.arrivals(current.number, kind, since)
        return self._deadlines.timeout(kind, arrivals=arrivals, need=quorum_size(current))

    def closes_at(self, current: RoundState, kind: str, since: float) -> float | None:
        """Return when to vote to close a window, or None while no honest member may be done."""
        least = self._commit_allowance(current, since) if kind == "commit" else 0.0
        return None if least is None else since + max(least, self.predicted(current, kind, since))

    def attest_timeout(self, current: RoundState, since: float) -> float:
        """Return how long to wait for payloads. A rejected payload's claimed size adds nothing."""
        status, number = self._seen.status, current.number
        moved = [
            item for item in current.revealed if status(number, item) != PayloadStatus.MALFORMED
        ]
        return self._deadlines.timeout(
            "attest",
            size=sum(item.payload_length for item in moved),
            arrivals=self._seen.arrivals(number, "payload", since),
            need=quorum_size(current),
        )

    def _commit_allowance(self, current: RoundState, since: float) -> float | None:
        """Scale with the (f + 1)-th commitment or abstention. Whatever f members do, it comes no
        earlier than the first honest one and no later than the (f + 1)-th honest one."""
        arrivals = sorted(self._seen.arrivals(current.number, "commit", since))
        if len(arrivals) <= current.f:
            return self._allowance_without_arrivals(current, since)
        allowance = self._factor * arrivals[current.f]
        commitments = len(arrivals) - len(self._seen.arrivals(current.number, ABSTAIN_SLOT, since))
        if len(arrivals) < quorum_size(current) or commitments < current.m_min:
            return allowance
        return min(allowance, STRAGGLER_FACTOR * arrivals[quorum_size(current) - 1])

    def _allowance_without_arrivals(self, current: RoundState, since: float) -> float | None:
        """Nobody sees another member abstain in version 1. So a peer that abstained goes by its own
        time, and the others follow once an honest validator must have voted to close."""
        abstained = self._seen.when(current.number, ABSTAIN_SLOT, self._me)
        if abstained is not None:
            return self._factor * max(abstained - since, 0.0)
        closers = {slot.author for slot in current.of_kind("close-commit")}
        return 0.0 if current.power(closers) > current.voting.f else None
