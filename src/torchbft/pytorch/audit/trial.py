"""Train and audit rounds within one process: to check a task before it joins, and to calibrate."""

from __future__ import annotations

import io
from dataclasses import dataclass, replace

import msgspec

from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root, sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit.records import Claim
from torchbft.protocols.round.ledger.assignment import Cursor, assign_samples
from torchbft.pytorch.audit.bundle import BundleWriter
from torchbft.pytorch.audit.opening import Opening, OpeningHeader, read_opening
from torchbft.pytorch.audit.replica import Replica, Subject, run_to_end
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.task import exact_version
from torchbft.tensors.state import AgreedState

TRIAL_STEPS = 2
"""The second step shows whether the state after the first is all that a step depends on."""


@dataclass(frozen=True)
class TrialRound:
    """A round as its member would present it in a dispute. ``opening`` holds every state."""

    subject: Subject
    payload: bytes
    opening: memoryview

    def read(self) -> Opening:
        """Return the opening. Raises DecodeError as ``read_opening`` does."""
        claim, layout = self.subject.claim, self.subject.state.layout
        return read_opening(self.opening, claim, layout, is_full=True, is_exact=False)


def trial_subject(run: RunSpec, state: AgreedState, number: int, steps: int) -> Subject:
    """Return a round from ``state`` without a carry, on samples that depend on ``number``."""
    key, name = sha256("audit/trial", wire.encode(number)), run.members[0].name
    size = steps * run.training.accumulate * run.training.batch_size
    ((_, assignment),), _, _ = assign_samples(
        [name], Cursor(key, 0, 0), (), size=size, samples=run.data.samples, beacon=key, run_id=key
    )
    claim = Claim(number, name, bytes(32), bytes(32), state.root(), assignment, steps, ())
    return Subject(claim, state, {})


def train_trial(
    replica: Replica, subject: Subject, hook: TrainerHook | None = None
) -> TrialRound | None:
    """Train a round, and open all of it. Return None if the member would abstain."""
    file = io.BytesIO()
    writer, work = BundleWriter(file), replica.work
    writer.add_snapshot(subject.carry)
    replica.begin(subject, hook)
    work.keeps_gradient = True
    for _ in range(subject.claim.steps):
        run_to_end(replica.step())
        writer.add_snapshot(replica.state())
    made = work.finish()
    if made.fault:
        return None
    assert work.transcript is not None, "the round has finished"
    transcript = msgspec.structs.replace(work.transcript, states=tuple(work.step_digests))
    writer.add([wire.encode(OpeningHeader(b"", transcript))])
    writer.close()
    roots = {"payload_root": payload_root(made.payload), "trace_root": made.trace_root}
    claim = msgspec.structs.replace(subject.claim, **roots)
    return TrialRound(replace(subject, claim=claim), bytes(made.payload), file.getbuffer())


def check_replayable(replica: Replica, run: RunSpec) -> None:
    """Audit two of the task's own steps, so that an honest member learns now that it would fail.

    Raises:
        ConfigError: The task's steps cannot be repeated or opened.
    """
    assert run.audit is not msgspec.UNSET
    subject = trial_subject(run, replica.initial, 0, min(TRIAL_STEPS, run.training.inner_steps))
    if (trial := train_trial(replica, subject)) is None:
        return
    if (again := train_trial(replica, subject)) is None or again.opening != trial.opening:
        raise _not_replayable(
            "training on the same batches twice gives different results",
            "take randomness only from torch's generator or the rng argument of loss, and keep no"
            " state in the task; on a GPU, call torch.use_deterministic_algorithms(True)",
        )
    try:
        wrong = run_to_end(replica.worst_step(trial.subject, trial.read(), run.audit.tolerance))
    except DecodeError as error:
        hint = "use an optimizer with at most four values per weight, such as SGD or AdamW"
        raise _not_replayable(error.what, hint) from None
    if wrong is not None:
        raise _not_replayable(
            "a step depends on more than the trainable weights, the buffers and optimizer.state",
            "keep state in persistent buffers, and use an optimizer that keeps none in its groups",
        )


def check_exact_version(run: RunSpec) -> None:
    """Raise ConfigError if exact arithmetic may give other bits here than the run expects."""
    own = exact_version()
    if run.audit is not msgspec.UNSET and run.is_exact and run.audit.exact_version != own:
        raise ConfigError(
            f"the run pins {run.audit.exact_version!r}, but this installation has {own!r}",
            where="audit.exact_version",
            hint="install those versions of torchbft and torch; others may compute other bits",
            code="exact-version-mismatch",
        )


def _not_replayable(what: str, hint: str) -> ConfigError:
    what = f"this task cannot be audited: {what}"
    return ConfigError(what, where="[audit]", hint=hint, code="not-replayable")
