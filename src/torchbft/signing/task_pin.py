"""Pin a task's source, data and initial model in a run file, and check an existing pin."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.rl import Rl
from torchbft.primitives.runspec import Data, RunSpec, Task
from torchbft.primitives.user_code import user_code_errors
from torchbft.runfile.runnable import (
    NEEDS_MORE_MEMBERS,
    builtin_task,
    check_payload_size,
    check_runnable,
    has_stale_start_root,
    repin_command,
    stale_start_root_error,
    start_checksum,
)

if TYPE_CHECKING:
    from torchbft.pytorch.task import Task as TrainingTask
    from torchbft.tensors.state import AgreedState

OTHER_START_ROOT = (
    "the initial model built here differs from start_root, which another CPU type or torch version"
    " can cause, so it will be fetched from a member"
)
_MISMATCHES = ("task-digest-mismatch", "dataset-size-mismatch", "dataset-digest-mismatch")


def draft_error(run: RunSpec) -> ConfigError | None:
    """Like ``check_runnable``, but return an error that admitting more members can fix."""
    try:
        check_runnable(run)
    except ConfigError as error:
        if error.code not in NEEDS_MORE_MEMBERS:
            raise
        return error
    return None


def pin_task(
    run: RunSpec, spec: str, task: TrainingTask | None = None, *, is_draft: bool = False
) -> RunSpec:
    """Return ``run`` with the digests of a task's source, initial model and dataset filled in.

    Args:
        run: The run to complete.
        spec: The name of a built-in task, or ``file.py:Class``.
        task: The task, if it is already loaded.
        is_draft: Accept a run that needs more members.

    Raises:
        ConfigError: The task is broken, or the result cannot be run.
    """
    from torchbft.features.audit.trainer.generators import pin_generator
    from torchbft.features.rollouts.trainer import member as rl
    from torchbft.features.rollouts.trainer.task import Task as RlTask
    from torchbft.pytorch.data import dataset_digest
    from torchbft.pytorch.task import dry_run, exact_version, load_task, source_digest, start_state

    unpinned = replace(run, task=Task(), data=Data(mode="private"), audit=UNSET, rl=UNSET)
    if run.stake:  # these settings need the audits
        unpinned = replace(unpinned, stake=replace(run.stake, silence_limit=UNSET, grants=UNSET))
    draft_error(unpinned)  # before the slow part
    with user_code_errors(spec):
        task = task or load_task(spec)
        if isinstance(task, RlTask) and run.rl is UNSET:
            run = replace(run, rl=Rl(), training=replace(run.training, short_rounds=UNSET))
            run.check()
        rl.check_rl_task(task, run)
        if ".py:" in spec and isinstance(task, RlTask):
            run = rl.try_rl_task(task, run)
        elif ".py:" in spec:
            run = pin_generator(run, dry_run(task, run))
        state, data = start_state(task, run), Data(mode=run.data.mode)
        if data.mode == "assigned":
            data = Data(samples=len(task.train_set), digest=dataset_digest(task.train_set))
    name, root = spec.rpartition(":")[2], state.root().hex()
    run = replace(
        run,
        task=Task(name=name, digest=source_digest(task, run.task.digest), start_root=root),
        data=data,
    )
    if run.audit is not UNSET and run.audit.exact:
        run = replace(run, audit=replace(run.audit, exact_version=exact_version()))
    if run.format.has_start_checksum:  # the first release must be able to read version 1
        run = replace(run, task=replace(run.task, start_checksum=start_checksum(run)))
    if (error := draft_error(run)) and not is_draft:
        raise error
    _check_model_fits(run, state)
    if run.audit and not isinstance(task, RlTask) and _has_16_bit_weights(state):
        from torchbft.features.audit.trainer.replica import Replica
        from torchbft.features.audit.trainer.trial import check_bounded

        with user_code_errors(spec):
            check_bounded(Replica(task, run), run)
    return run


def _has_16_bit_weights(state: AgreedState) -> bool:
    return any(spec.torch_dtype.itemsize <= 2 for spec, _ in state.layout.group("parameter"))


def check_pinned_task(run: RunSpec, spec: str) -> bool:
    """Check a task against the run file, and return whether its initial model is the pinned one.

    Another CPU type or torch version can round the model differently, so that is not an error.

    Raises:
        ConfigError: The source or the dataset is not the pinned one, or updates are too large.
    """
    from torchbft.pytorch.task import start_state

    task = _load_pinned_task(run, spec)
    with user_code_errors(spec):
        state = start_state(task, run)
    _check_model_fits(run, state)
    return bool(run.parent) or run.task.start_root in ("", state.root().hex())


def refresh_pin(
    run: RunSpec, spec: str, previous: RunSpec | None, *, force: bool, is_vouched: bool
) -> RunSpec:
    """Return ``run`` with a pin that is fit to sign: checked, or computed again if it is stale.

    Args:
        run: The run to sign.
        spec: The task that the user named, or ``""``.
        previous: The run that this member signed last.
        force: Pin the task even if its source or data differs from the pinned one.
        is_vouched: Somebody has signed these settings, so they were not just edited.

    Raises:
        ConfigError: The pin is stale and the task is unknown, or the task does not fit the run.
    """
    is_named, spec = bool(spec), spec or builtin_task(run)
    is_stale = _is_stale(run, previous)
    if run.parent and (is_stale or force or (spec and not run.task.digest)):
        what = "this run starts from its parent's model, which a new pin would replace"
        hint = "make the change with torchbft continue --set KEY=VALUE, or --task file.py:Class"
        raise ConfigError(what, code="bad-parent", where="run file", hint=hint)
    if is_stale and not spec:
        raise stale_start_root_error(run)
    if force and not spec:
        hint = f"run {repin_command(run)}"
        raise ConfigError("needs a task", code="task-required", where="--repin", hint=hint)
    is_known = previous is not None and _task_inputs(previous) == _task_inputs(run)
    if not (force or is_stale or is_named) and (is_known or not run.task.digest):
        return run
    if not spec:
        name = run.task.name[:40]
        print_status(f"note: the task {name!r} was not checked; to check it, pass --task")
        return run
    with report_if_slow("loading PyTorch and the task"):
        if force or not run.task.digest:
            return pin_task(run, spec, is_draft=True)
        if is_stale:
            return _with_new_start_root(run, spec)
        draft_error(run)
        try:
            if check_pinned_task(run, spec):
                return run
        except ConfigError as error:
            if is_named or error.code in (*_MISMATCHES, "update-too-large"):
                raise
            print_status(f"note: the task was not checked, as it does not load here: {error}")
            return run
        if run.task.start_checksum is msgspec.UNSET and not (is_vouched or is_known):
            return _with_new_start_root(run, spec)
    print_status(f"note: {OTHER_START_ROOT}; if none has it, run {repin_command(run)}")
    return run


def _is_stale(run: RunSpec, previous: RunSpec | None) -> bool:
    """Judge by the checksum or, in a file without one, by the run that was signed before."""
    root = run.task.start_root
    if run.task.start_checksum is msgspec.UNSET and previous and previous.task.start_root == root:
        return bool(root) and start_checksum(previous) != start_checksum(run)
    return has_stale_start_root(run)


def _task_inputs(run: RunSpec) -> tuple[object, ...]:
    """Return the settings that ``check_pinned_task`` depends on."""
    tables = run.task, run.data, run.aggregation, run.transport
    return run.seed, run.version, run.training.local, *tables


def _with_new_start_root(run: RunSpec, spec: str) -> RunSpec:
    """Pin the initial model again. The source and the data must still be the pinned ones."""
    task = _load_pinned_task(run, spec)
    print_status("note: start_root was out of date, and is computed again")
    return pin_task(run, spec, task, is_draft=True)


def _load_pinned_task(run: RunSpec, spec: str) -> TrainingTask:
    from torchbft.pytorch.data import check_dataset
    from torchbft.pytorch.task import load_task

    try:
        with user_code_errors(spec):
            task = load_task(spec, run.task.digest)
            if run.data.mode == "assigned":
                check_dataset(task.train_set, samples=run.data.samples, digest=run.data.digest)
    except ConfigError as error:
        if error.code not in _MISMATCHES:
            raise
        hint = f"{error.hint}; to pin your own instead, run {repin_command(run)}"
        raise ConfigError(error.what, code=error.code, where=error.where, hint=hint) from None
    return task


def _check_model_fits(run: RunSpec, state: AgreedState) -> None:
    from torchbft.tensors.compression import get_codec

    check_payload_size(run, get_codec(run.aggregation.codec).payload_bytes(state.layout))
