"""Make sure that a loop sends only updates that a replay of its step would give."""

from __future__ import annotations

from typing import NamedTuple

from torchbft.features.audit.ledger.records import Claim
from torchbft.features.audit.trainer import snapshots, step_context
from torchbft.features.audit.trainer.loop_replica import LoopReplica, trying
from torchbft.features.audit.trainer.loop_watch import Signature
from torchbft.features.audit.trainer.opening import RoundNotes, Subject
from torchbft.features.audit.trainer.own_rounds import MemberRound
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.audit.trainer.trial import check_replayable, trial_subject
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.extensions.loop_step import LoopStep

MAX_SIGNATURES = 16
"""After this many have passed, in-place changes no longer make a signature new."""

MAX_FAULTY_ROUNDS = 3
"""A member abstains from a round that it cannot replay, and stops after this many in a row."""

REFERENCE_STEPS = 400
"""The reference step is repeated once in this many, and when a setting first changes."""

_MAX_SUSPECTS = 5
_COUNTERS = "compute it in the step from swarm.round, swarm.inner_step and swarm.batch_index"


class _Reference(NamedTuple):
    """A trial step, its result after the member's first step, and the script's settings then."""

    subject: Subject
    digest: bytes
    settings: dict[str, object]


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
        self._work = work
        self._replica = replica
        self._step = step
        self._passed: set[Signature] = set()
        self._unchecked: set[Signature] = set()
        self._has_submitted = False
        self._faulty_rounds = 0
        self._reference: _Reference | None = None
        self._changed_settings: set[str] = set()
        self._steps_since_reference = 0
        self._ranks = work.collectives.ranks
        self._check_trial_steps()

    def _check_trial_steps(self) -> None:
        work = self._work
        before = step_context.other_state(self._step)
        with trying(self._replica):
            self._replica.check_reading(trial_subject(work.run, work.state, 0, 1))
            check_replayable(self._replica, work.run)
        after = step_context.other_state(self._step)
        changed_here = [name for name in before if before[name] != after[name]]
        changed = [name for names in self._ranks.gather(changed_here) for name in names]
        if changed:
            raise ConfigError(
                f"the step function changes {changed[0]}, and so would replays of other members",
                where="swarm.audit_with",
                hint="update it in the loop, or only if not swarm.is_replaying; pass a scheduler"
                " to join",
                code="not-replayable",
            )

    def note(self, signature: Signature) -> None:
        """Take note of the step that the member has just taken."""
        work = self._work
        self._steps_since_reference += 1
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
            digest = self._result_of(subject)
            settings = step_context.settings(work.model, self._step)
            self._reference = _Reference(subject, digest, settings)

    def round_fault(self) -> str:
        """Replay the open round so far if it has a new signature, and return why it differs.

        Raises:
            ConfigError: It differs in the member's first round, or too often.
        """
        if not self._ranks.any([bool(self._unchecked)])[0]:
            return ""
        signatures = self._unchecked
        self._unchecked = set()
        if self._replay_matches():
            self._passed |= signatures
            return ""
        fault = f"a replay of this round up to step {self._work.steps_done} gives another model"
        remedy = self._remedy(signatures)
        if not self._has_submitted or self._faulty_rounds + 1 >= MAX_FAULTY_ROUNDS:
            raise loop_error(fault, remedy)
        return f"{fault}; {remedy}"

    def _replay_matches(self) -> bool:
        """Replay the open round so far, and return whether that gives the member's state."""
        work = self._work
        replica = self._replica
        start = work.start
        own = work.collectives.digest(work.snapshot())  # before the replay borrows the model
        claim = Claim(
            round=start.round,
            member=work.member,
            payload_root=bytes(32),
            trace_root=bytes(32),
            start_root=b"",
            assignment=(),
            steps=work.steps,
            links=(),
        )
        positions = start.positions or ()
        subject = Subject(claim, start.state, work.carried(), RoundNotes(work.ahead), positions)
        with trying(replica):
            replica.begin(subject)
            for _ in range(work.steps_done):
                run_to_end(replica.step())
            replica.work.merge_if_due()
            return work.collectives.digest(replica.work.snapshot()) == own

    def finish(self, fault: str) -> None:
        """End a round. Raises ConfigError if the step no longer does what it did at first."""
        if fault:
            self._faulty_rounds += 1
            return
        self._faulty_rounds = 0
        if self._reference is not None:
            self._check_reference(self._reference)
            self._has_submitted = True

    def _check_reference(self, reference: _Reference) -> None:
        """Repeat the reference step if it is due, and raise ConfigError if its result differs."""
        now = step_context.settings(self._work.model, self._step)
        changed = {name for name, _ in now.items() ^ reference.settings.items()}
        newly_changed = changed - self._changed_settings
        self._changed_settings |= changed
        is_due = bool(newly_changed) or self._steps_since_reference >= REFERENCE_STEPS
        if not self._ranks.any([is_due])[0]:
            return
        self._steps_since_reference = 0
        if self._result_of(reference.subject) != reference.digest:
            names = sorted(newly_changed or changed)[:_MAX_SUSPECTS]
            suspects = ", ".join(names) or "a value that the step reads"
            raise loop_error(
                f"a trial step now gives another result than at first; {suspects} changed",
                self._counters(),
            )

    def _result_of(self, subject: Subject) -> bytes:
        with trying(self._replica):
            self._replica.begin(subject)
            state = run_to_end(self._replica.advance(1))
            return self._work.collectives.decide(lambda: snapshots.digest(state))

    def _counters(self) -> str:
        where = _COUNTERS if self._step.function else "compute it in the loss from global_step"
        return f"if a value changes during the run, {where}"

    def _remedy(self, signatures: set[Signature]) -> str:
        if not all(signature.has_first_modes() for signature in signatures):
            return "keep the modules' train modes as they were in the first step"
        if not all(signature.has_scheduled_options() for signature in signatures):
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
    return ConfigError(
        f"other members could not replay this training: {what}",
        where="[audit]",
        hint=hint,
        code="loop-not-replayable",
    )
