"""Warnings for the user of a training loop: waiting, resuming, lost updates and the run's end."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torchbft.node.telemetry.status import PeerStatus, read_status
from torchbft.primitives.console import print_status
from torchbft.primitives.diversity import corrections_advice
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import RelayOutage
from torchbft.primitives.timers import poll_while_slow, warn_if_slow
from torchbft.pytorch.links.base import RoundOutcome, RunOver
from torchbft.pytorch.reporting.contribution import describe_contribution
from torchbft.runfile.runnable import stake_seat_hint

RELAY_POLL_SECONDS = 5.0

_LATE = (
    "it arrived too late. That is normal after a restart; otherwise this member is too slow for the"
    " others. Use faster hardware, do less in on_round, or agree on a larger timing.factor in"
    " the run file. A newcomer on probation gets only a short grace, which timing.open_floor"
    " lengthens"
)
_UNDELIVERED = (
    "it did not reach enough members in time. Check this member's upload bandwidth and that the"
    " others can reach its port, or agree on a smaller codec. With overlap, training hides the"
    " transfer. A larger timing.factor makes the others wait longer"
)
_TWICE = "this member's key signed two different messages. Run only one node with these keys"
_INVALID = (
    "the others could not decode or verify it. Check that all members use the same model and the"
    " same version of torchbft"
)
_REASONS = {
    **dict.fromkeys(("", "absent", "no-commitment", "not-joined-yet", "late-commitment"), _LATE),
    **dict.fromkeys(("no-opening", "late-opening", "payload-not-held"), _UNDELIVERED),
    **dict.fromkeys(("two-commitments", "two-openings", "two-attestations"), _TWICE),
    **dict.fromkeys(("bad-opening", "payload", "malformed"), _INVALID),
    "oversized": (
        "it is much larger than the other members' updates. With the default codec, its next ones"
        " are cut to fit. If this recurs, train the same layers as the others, or compare the sizes"
        " in torchbft report, and allow their ratio with torchbft continue --set"
        " timing.size_factor=RATIO"
    ),
    "convicted": "this member was convicted, and has no role in later rounds",
    "suspended": "this member is left out of the aggregate. torchbft report shows why",
    "probation": "this member is on probation, because it is new, was away or has a low reputation",
    "leaving": "this member is giving up its seat",
}
"""Explanation and remedy for each reason code of ``protocols/round/ledger/outcomes.py``."""

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)  # the user's handlers get reasons that other members wrote


def _node_status(folder: Path) -> PeerStatus:
    """Return what a member's node last reported. Its link is busy while the trainer waits."""
    return read_status(folder / "status.json") or PeerStatus()


class Notices:
    """Logs one member's warnings. Rounds have the ledger's numbers, as in ``torchbft status``.

    Args:
        run: The run.
        peer: The member's name.
        folder: The member's directory. None if another display reports waits and the run's end.
        wait_seconds: Seconds before a wait is reported; doubles after each report.
        quiet: Log nothing about rounds, as on every DDP rank but the first.
    """

    def __init__(
        self, run: RunSpec, peer: str, folder: Path | None, wait_seconds: float, *, quiet: bool
    ) -> None:
        self._run, self._peer, self._folder = run, peer or "this member", folder
        self._wait_seconds, self._quiet, self._waited = wait_seconds, quiet, False
        self._counts: Counter[str] = Counter()
        self._has_trained = False
        self._outage: RelayOutage | None = None

    def once(self, message: str) -> None:
        """Log a message unless it was logged before."""
        self._counts[message] += 1
        if self._counts[message] == 1 and not self._quiet:
            _log.warning("%s", message)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Log a long wait for the other members, and a relay that fails or returns meanwhile."""
        if (folder := self._folder) is None:
            yield
            return
        with (
            warn_if_slow(self._wait_seconds, lambda: self._report_wait(folder)),
            poll_while_slow(RELAY_POLL_SECONDS, lambda: self._report_relays(folder)),
        ):
            yield

    def opened(self, round: int) -> None:
        """Log that a wait is over, if its start was logged."""
        self._has_trained = True
        if self._waited:
            self._waited = False
            _log.warning(
                "%s %s round %d", self._peer, "continues with" if round else "starts", round
            )

    def resumed(self, done: int) -> None:
        """Warn of a resumed run, so its model is not mistaken for that of an edited script."""
        if self._folder is None or not done:
            return
        rounds = self._run.training.rounds
        if done < rounds:
            _log.warning("%s resumes after %d of %d rounds", self._peer, done, rounds)
        else:
            _log.warning(
                "%s has already finished this run, so nothing is trained. To train on from its"
                " model, run torchbft continue. To start from scratch, change the run file (its"
                " seed, for example) and sign it with torchbft admit",
                self._peer,
            )  # fmt: skip

    def abstained(self, round: int, fault: str) -> None:
        """Warn that this member's own update is invalid."""
        advice = ". If NaN or Inf recurs, check the data, lower the learning rate or clip gradients"
        self._repeated(
            "abstained",
            f"{self._peer} abstains from round {round}: its update is invalid ({fault}). It"
            f" continues from the agreed model{advice * ('replay' not in fault)}",
        )

    def gave_up(self) -> None:
        """Warn that the others have not waited for this member's round."""
        if self._run.training.is_adaptive:
            self.once(
                "this member is slower than the others, so it gives up a round and is assigned"
                " fewer steps for as long as that lasts"
            )
        else:
            self.once(
                "this member is behind, so it gives up a round that has closed. After a restart,"
                " the others wait for it again within two rounds"
            )

    def stopped_short(self) -> None:
        """Report that this member has had no time for all steps of a round."""
        self.once(
            "this member is behind the others, so it sends the steps that it has taken when they"
            " would go on without it. torchbft report shows how many those are"
        )

    def limited(self) -> None:
        """Warn that this member's updates have to fit into a limit."""
        self.once(
            "this member's updates are larger than the others'. Beyond timing.size_factor times"
            " their size it sends the rest later, and what only it trains is then learned less"
            " well. To prevent that, agree on a larger timing.size_factor in the run file"
        )

    def unchanged(self) -> None:
        """Warn that this member's update contains no parameter."""
        if self._run.rl:
            self.once(
                "no parameter changed in a round, as happens when each group's rewards are all"
                " equal; if it recurs, use larger groups, easier prompts or a graded reward"
            )
        else:
            self.once(
                "no parameter changed in a round, so this member trains nothing; check"
                " optimizer.step(), the learning rate and requires_grad"
            )

    def settled(self, round: int, outcome: RoundOutcome, *, abstained: bool) -> None:
        """Explain a round that left the model unchanged, or an update that did not count."""
        if outcome.void:
            why = f" ({outcome.reason})" if outcome.reason not in ("", "void") else ""
            then = "are repeated" if self._run.format.repeats_void_rounds else "are lost"
            self._repeated(
                "void",
                f"round {round} was void{why}: the model is unchanged and its steps {then}."
                " A round needs valid updates from a quorum of the members in time;"
                " torchbft status shows who is missing",
            )
        elif outcome.is_rejected:
            self._repeated(
                "rejected",
                f"screening rejected round {round}, because every choice of its updates raised the"
                " judges' loss: the model is unchanged and the round's steps are lost. If that"
                " recurs, check the data and lower the learning rate"
                f"{corrections_advice(self._run)}",
            )
        elif self.is_dropped(outcome) and round < (term := self._inherited_term()):
            self.once(f"the run file excludes {self._peer} from the first {term} rounds")
        elif self.is_dropped(outcome):
            self._repeated(
                "dropped",
                f"the update of {self._peer} did not count in round {round}: screening dropped it."
                " That is no evidence of a fault; if it recurs, check this member's data and"
                " learning rate, and see torchbft status",
            )
        elif not outcome.accepted and not abstained:
            other = f"it was rejected ({outcome.reason}). See torchbft status and node.log"
            why = _REASONS.get(outcome.reason.partition(":")[0], other)
            self._repeated(why, f"the update of {self._peer} did not count in round {round}: {why}")

    def _inherited_term(self) -> int:
        excluded = self._run.screening and self._run.screening.excluded
        return excluded.get(self._peer, 0) if excluded else 0

    def is_dropped(self, outcome: RoundOutcome) -> bool:
        """Return whether screening dropped this member's update."""
        return self._peer in outcome.dropped

    def ended(self, over: RunOver, done: int) -> None:
        """Warn of a run that finished before its last round."""
        if self._folder is None:
            return
        if over.status == "finished" and over.reason and self._run.is_gossip:
            _log.warning("the run was %s", over.reason)  # the closing round counts as the last
        elif over.status == "finished" and over.reason:
            rounds = self._run.training.rounds
            _log.warning("the run ended after %d of %d rounds: %s", done, rounds, over.reason)

    def left(self, done: int) -> None:
        """Warn that the loop left a run that is still in progress."""
        if self._folder is not None:
            _log.warning(
                "%s left the run after %d of %d rounds; the model holds the agreed weights. To end"
                " the run for all members, call swarm.stop() first",
                self._peer, done, self._run.training.rounds,
            )  # fmt: skip

    def closed(self) -> None:
        """Print what this member has contributed. That is no warning, so it is not logged."""
        if self._folder is not None and (line := describe_contribution(self._folder, self._run)):
            print_status(line)

    def _repeated(self, kind: str, message: str) -> None:
        """Log the 1st, 4th, 16th ... occurrence of a kind."""
        self._counts[kind] += 1
        count = self._counts[kind]
        if count.bit_count() == 1 and count.bit_length() % 2 and not self._quiet:
            _log.warning("%s%s", message, f" ({count} times so far)" if count > 1 else "")

    def _report_relays(self, folder: Path) -> None:
        outage = _node_status(folder).relay_outage
        if outage != self._outage:
            self._outage = outage
            _log.warning("%s %s", self._peer, str(outage or "is connected to its relays again"))

    def _report_wait(self, folder: Path) -> None:
        self._wait_seconds *= 2
        self._waited = True
        status = _node_status(folder)
        if status.phase == "replay":
            _log.warning(
                "%s is waiting for its node, which repeats the rounds since its last checkpoint and"
                " is at round %d", self._peer, status.round,
            )  # fmt: skip
        elif status.phase == "screen":
            _log.warning(
                "%s is waiting for the newest updates to be screened by %s",
                self._peer, ", ".join(status.waiting_for),
            )  # fmt: skip
        elif self._has_trained or self._peer in {member.name for member in self._run.members}:
            awaited = ", ".join(name for name in status.waiting_for if name != self._peer)
            _log.warning(
                "%s is waiting for other members%s; to see who is missing, run torchbft status %s",
                self._peer, awaited and f" ({awaited})", folder.parent.parent,
            )  # fmt: skip
        elif hint := stake_seat_hint(self._run):
            _log.warning("%s is waiting for a seat or for other members; %s", self._peer, hint)
        else:
            _log.warning(
                "%s is not in the run file, and is waiting to be voted in; each member runs"
                " torchbft members run.toml admit, with its name or request file", self._peer,
            )  # fmt: skip
