"""Let a member audit a few of its own steps, so that it learns at once if it would fail."""

from __future__ import annotations

import logging
import tempfile
from dataclasses import replace
from typing import NamedTuple

import msgspec

from torchbft.features.audit.ledger.records import Claim
from torchbft.features.audit.storage import max_state_bytes
from torchbft.features.audit.trainer.blocks import is_narrow
from torchbft.features.audit.trainer.bundle import BundleWriter, read_sections
from torchbft.features.audit.trainer.device_settings import device_warnings
from torchbft.features.audit.trainer.opening import Opening, RoundNotes, Subject, checked_snapshot
from torchbft.features.audit.trainer.replica import BaseReplica, Replica, run_to_end
from torchbft.features.audit.trainer.tolerance import Dispute
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root, sha256
from torchbft.primitives.errors import ConfigError, DecodeError, temporary_space
from torchbft.primitives.filemap import map_file
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.assignment import Cursor, assign_samples
from torchbft.pytorch.task import exact_version
from torchbft.tensors.state import AgreedState

TRIAL_STEPS = 2
"""The second step shows whether the state after the first is all that a step depends on."""

MAX_ALLOWANCE = 0.5
"""Audits are of no use if they must forgive more than this share of a step as rounding."""

_log = logging.getLogger(__name__)


class TrialRound(NamedTuple):
    """A round that the member has trained, and an opening of all its states."""

    subject: Subject
    opening: Opening


def trial_subject(run: RunSpec, state: AgreedState, number: int, steps: int) -> Subject:
    """Return a round from ``state`` without a carry, on samples that depend on ``number``."""
    key = sha256("audit/trial", wire.encode(number))
    name = run.members[0].name
    size = steps * run.training.accumulate * run.training.batch_size
    assignments, _, _ = assign_samples(
        [name], Cursor(key, 0, 0), (), size=size, samples=run.data.samples, beacon=key, run_id=key
    )
    claim = Claim(
        round=number,
        member=name,
        payload_root=bytes(32),
        trace_root=bytes(32),
        start_root=state.root(),
        assignment=dict(assignments)[name],
        steps=steps,
        links=(),
    )
    return Subject(claim, state, {})


def train_trial(replica: BaseReplica, subject: Subject) -> TrialRound | None:
    """Train a round, and return it with all its states. Return None if the member would abstain."""
    work = replica.work
    replica.begin(subject)
    with temporary_space(), tempfile.TemporaryFile() as file:
        writer = BundleWriter(file)
        for step in range(1, subject.claim.steps + 1):
            writer.add_snapshot(run_to_end(replica.advance(step)))
        writer.close()
        file.flush()
        states = dict(enumerate(read_sections(map_file(file.fileno())), 1))
    contribution = work.finish()
    if contribution.fault:
        return None
    claim = msgspec.structs.replace(
        subject.claim,
        payload_root=payload_root(contribution.payload),
        trace_root=contribution.trace_root,
    )
    notes = RoundNotes(sketch=work.sketch)
    opening = Opening({}, work.transcript, states, notes)
    return TrialRound(replace(subject, claim=claim, notes=notes), opening)


def check_replayable(replica: BaseReplica, run: RunSpec) -> None:
    """Audit two of the member's own steps.

    Raises:
        ConfigError: The steps cannot be repeated or opened.
    """
    assert run.audit is not msgspec.UNSET
    for warning in device_warnings(replica.work.model, run.audit.tolerance):
        _log.warning("%s", warning)
    subject = trial_subject(run, replica.initial, 0, min(TRIAL_STEPS, run.training.inner_steps))
    replica.learn_forms(subject)
    trial = train_trial(replica, subject)
    if trial is None:
        return
    _check_deterministic(replica, subject, trial)
    try:
        replica.work.collectives.decide(lambda: _check_states(trial))
    except DecodeError as error:
        raise _not_replayable(
            error.what,
            "use an optimizer with at most four values per weight, such as SGD or AdamW",
        ) from None
    dispute = Dispute(replica, trial.subject, trial.opening)
    if run_to_end(dispute.worst_step(run.audit.tolerance)) is not None:
        raise _not_replayable(
            "a step depends on more than the trainable weights, the buffers and optimizer.state",
            "keep state in persistent buffers, and use an optimizer that keeps none in its groups",
        )
    check_bounded(replica, run)


def check_bounded(replica: BaseReplica, run: RunSpec) -> None:
    """Raise ConfigError if rounding to 16 bits hides too much of a step from an audit."""
    training = run.training
    work = replica.work
    if run.is_exact or not any(is_narrow(x) for x in work.model.parameters() if x.requires_grad):
        return
    subject = trial_subject(run, replica.initial, 0, min(TRIAL_STEPS, training.inner_steps))
    replica.learn_forms(subject)
    halfway = training.rounds // 2 * training.inner_steps  # a warm-up's steps would show nothing
    trial = train_trial(replica, replace(subject, state=replace(subject.state, inner_step=halfway)))
    has_master_weights = bool(work.kept.copies.keys)  # those are compared in 32 bits
    if trial is None or has_master_weights:
        return
    dispute = Dispute(replica, trial.subject, trial.opening)
    allowance = run_to_end(dispute.allowance(trial.subject.claim.steps))
    if allowance <= MAX_ALLOWANCE:
        return
    error = ConfigError(
        "audits cannot tell a cheat from rounding: with these 16-bit weights they must forgive"
        f" {allowance:.0%} of a step",
        where="[audit]",
        hint="keep the trainable weights in float32, or create the run without audits",
        code="audit-unbounded",
    )
    if run.format.refuses_loose_audits:
        raise error
    _log.warning("%s; %s", error.what, error.hint)


def _check_deterministic(replica: BaseReplica, subject: Subject, first: TrialRound) -> None:
    """Raise ConfigError unless training a round again gives the same trace root."""
    second = train_trial(replica, subject)
    if second is not None and second.subject.claim.trace_root == first.subject.claim.trace_root:
        return
    is_task = isinstance(replica, Replica)
    source = "torch's generator or the rng argument of loss" if is_task else "global generators"
    raise _not_replayable(
        "training on the same batches twice gives different results",
        f"take randomness only from {source}, and keep no other state, such as a counter or a"
        " GradScaler; on a GPU, call torch.use_deterministic_algorithms(True)",
    )


def _check_states(trial: TrialRound) -> None:
    """On rank 0: raise DecodeError for a state that an auditor would reject."""
    layout = trial.subject.state.layout
    for step, section in trial.opening.states.items():
        if section.nbytes > max_state_bytes(layout):
            raise DecodeError(f"the state after step {step} is too large to be opened")
        checked_snapshot(section, f"the state after step {step}", layout)


def check_exact_version(run: RunSpec) -> None:
    """Raise ConfigError if exact arithmetic may give other bits here than the run expects."""
    if run.audit is msgspec.UNSET or not run.is_exact:
        return
    own = exact_version()
    if run.audit.exact_version != own:
        raise ConfigError(
            f"the run pins {run.audit.exact_version!r}, but this installation has {own!r}",
            where="audit.exact_version",
            hint="install those versions of torchbft and torch; others may compute other bits",
            code="exact-version-mismatch",
        )


def _not_replayable(what: str, hint: str) -> ConfigError:
    return ConfigError(
        f"this training cannot be audited: {what}",
        where="[audit]",
        hint=hint,
        code="not-replayable",
    )
