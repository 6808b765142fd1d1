"""Make sure that a loop sends only updates that a replay of its step would give."""

from __future__ import annotations

from torchbft.primitives.errors import ConfigError
from torchbft.protocols.round.features.audit.records import Claim
from torchbft.pytorch.features.audit import snapshots, step_context
from torchbft.pytorch.features.audit.loop_replica import LoopReplica, trying
from torchbft.pytorch.features.audit.loop_watch import Signature
from torchbft.pytorch.features.audit.opening import RoundNotes
from torchbft.pytorch.features.audit.own_rounds import MemberRound
from torchbft.pytorch.features.audit.replica import Subject, run_to_end
from torchbft.pytorch.features.audit.trial import check_replayable, trial_subject
from torchbft.pytorch.features.loop_step import LoopStep

MAX_SIGNATURES = 16
"""After this many have passed, in-place changes no longer make a signature new."""

MAX_FAULTY_ROUNDS = 3
"""A member abstains from a round that it cannot replay, and stops after this many in a row."""

REFERENCE_STEPS = 400
"""The reference step is repeated once in this many, and when a setting first changes."""

_COUNTERS = "compute it in the step from swarm.round, swarm.inner_step and swarm.batch_index"


class SelfCheck:
    """Replays parts of one member's own training. Its methods are collective.

    Args:
        work: The member's round.
        replica: Runs the replays.
        step: The loop's step.

    Raises:
        ConfigError: Trial steps cannot be replayed, or change something that is not restored.
    """

    def __init__(self, work: MemberRound, replica: LoopReplica, step: LoopStep) -> None:
        self._work, self._replica, self._step = work, replica, step
        self._passed: set[Signature] = set()
        self._unchecked: set[Signature] = set()
        self._has_submitted, self._faulty_rounds = False, 0
        self._reference: tuple[Subject, bytes] | None = None
        self._changed: set[str] = set()
        self._steps = 0
        before = step_context.other_state(step)
        with trying(replica):
            replica.check_reading(trial_subject(work.run, work.state, 0, 1))
            check_replayable(replica, work.run)
        after = step_context.other_state(step)
        changed = work.collectives.ranks.gather(
            [name for name in before if before[name] != after[name]]
        )
        if name := next((names[0] for names in changed if names), ""):
            raise ConfigError(
                f"the step function changes {name}, and so would replays of other members",
                where="swarm.audit_with",
                hint="update it in the loop, or only if not swarm.is_replaying; pass a scheduler"
                " to join",
                code="not-replayable",
            )

    def note(self, signature: Signature) -> None:
        """Take note of the step that the member has just taken."""
        work, self._steps = self._work, self._steps + 1
        if work.steps_done == 1:  # those of a dropped round have not been replayed
            self._unchecked = set()
        if len(self._passed) >= MAX_SIGNATURES:
            signature = signature._replace(writes=())
        if work.steps_done == 2 and not self._has_submitted:  # the optimizer has state now
            self._passed.discard(signature)
        if signature not in self._passed:
            self._unchecked.add(signature)
        if self._reference is None:
            subject = trial_subject(work.run, work.state, 0, 1)
            self._reference = subject, self._result_of(subject)
            self._settings = step_context.settings(work.model, self._step)

    def round_fault(self) -> str:
        """Replay the open round so far if it has a new signature, and return why it differs.

        Raises:
            ConfigError: It differs in the member's first round, or too often.
        """
        work, replica, start = self._work, self._replica, self._work.start
        if not work.collectives.ranks.any([bool(self._unchecked)])[0]:
            return ""
        found, self._unchecked = self._unchecked, set()
        positions, own = start.positions or (), work.collectives.digest(work.snapshot())
        claim = Claim(start.round, work.member, bytes(32), bytes(32), b"", (), work.steps, ())
        subject = Subject(claim, start.state, work.carried(), RoundNotes(work.ahead), positions)
        with trying(replica):
            replica.begin(subject)
            for _ in range(work.steps_done):
                run_to_end(replica.step())
            replica.work.merge_if_due()
            is_equal = work.collectives.digest(replica.work.snapshot()) == own
        if is_equal:
            self._passed |= found
            return ""
        fault = f"a replay of this round up to step {work.steps_done} gives another model"
        if not self._has_submitted or self._faulty_rounds + 1 >= MAX_FAULTY_ROUNDS:
            raise loop_error(fault, self._remedy(found))
        return f"{fault}; {self._remedy(found)}"

    def finish(self, fault: str) -> None:
        """End a round. Raises ConfigError if the step no longer does what it did at first."""
        self._faulty_rounds = (self._faulty_rounds + 1) * bool(fault)
        if fault or self._reference is None:
            return
        now = step_context.settings(self._work.model, self._step)
        changed = {name for name, _ in now.items() ^ self._settings.items()}
        new, self._changed = sorted(changed - self._changed), self._changed | changed
        if self._work.collectives.ranks.any([bool(new) or self._steps >= REFERENCE_STEPS])[0]:
            self._steps = 0
            if self._result_of(self._reference[0]) != self._reference[1]:
                suspects = ", ".join((new or sorted(changed))[:5]) or "a value that the step reads"
                what = f"a trial step now gives another result than at first; {suspects} changed"
                raise loop_error(what, self._counters())
        self._has_submitted = True

    def _result_of(self, subject: Subject) -> bytes:
        with trying(self._replica):
            self._replica.begin(subject)
            state = run_to_end(self._replica.advance(1))
            return self._work.collectives.decide(lambda: snapshots.digest(state))

    def _counters(self) -> str:
        where = _COUNTERS if self._step.function else "compute it in the loss from global_step"
        return f"if a value changes during the run, {where}"

    def _remedy(self, signatures: set[Signature]) -> str:
        if any(not step[1] for each in signatures for step in each.steps):
            return "keep the modules' train modes as they were in the first step"
        options = (x for each in signatures for x in each.entries or [y[:1] for y in each.steps])
        if not all(each[-1] for each in options):
            return (
                "set the learning rate only within the step, or with a scheduler that steps once"
                " after each optimizer step or each round"
            )
        if self._step.function is None:
            return (
                "callbacks and hooks outside the training step are not replayed, so they must not"
                f" change the batch, the gradients or the weights; {self._counters()}"
            )
        return (
            "call the step function once for each batch, with no other arguments; move autocast and"
            f" whatever changes the batch, the gradients or the weights into it; {self._counters()}"
        )


def loop_error(what: str, hint: str) -> ConfigError:
    """Return the error for a loop that other members could not replay."""
    what = f"other members could not replay this training: {what}"
    return ConfigError(what, where="[audit]", hint=hint, code="loop-not-replayable")
