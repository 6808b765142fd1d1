"""``train``: take part in a run with a replayable ``Task``."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import torch

from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.pytorch.data import MapStyle, is_map_style
from torchbft.pytorch.export.configuration import save_configuration, tokenizer_of
from torchbft.pytorch.export.model_config import update_model_config
from torchbft.pytorch.extensions.base import (
    TRAINER_PARTS,
    LossMeasure,
    TaskMember,
    TrainerExtension,
    task_loss,
)
from torchbft.pytorch.links.base import NodeLink, RunOver, TrainerHook
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.links.connect import check_member, connect, member_directory
from torchbft.pytorch.round.attacker import hooked_step, watched_step
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.task import (
    Task,
    TaskStep,
    build_start_model,
    check_source_digest,
    evaluate,
    source_digest,
)
from torchbft.pytorch.unfinished import unfinished_error

PEER_THREADS = 1
"""Default number of torch threads.

Several members may share a machine's cores, and a replayed step is bitwise identical only with the
same number of threads.
"""


def train(
    task: Task,
    run: str | Path,
    *,
    folder: str | Path | None = None,
    name: str | None = None,
    train_set: MapStyle | None = None,
    threads: int = PEER_THREADS,
    evaluate_every: int = 1,
) -> RunOver:
    """Start this member's node and train a task until the run is over.

    After a crash, call it again: the node resumes from the member's directory. To try a task
    without keys or a run file, see the example under ``Task``.

    Args:
        task: The task that the run file pins.
        run: Path of the run file.
        folder: The member's directory; by default the one in ``peers`` beside the run file.
        name: The member's name, if ``peers`` holds several.
        train_set: This member's own data, in a run with private data. By default
            ``task.train_set``.
        threads: Passed to ``torch.set_num_threads``.
        evaluate_every: Rounds between calls of ``task.evaluate``. The last round is always
            evaluated, unless this is 0, which disables evaluation.

    Returns:
        The end of the finished run, with the final state.

    Raises:
        ConfigError: The task's source or the dataset is not the one that the run file pins, or the
            run file, keys or port do not fit.
        StorageError: Another node uses the member's directory.
        HaltError: The node exited before it joined.
        UnfinishedError: The run has ended for this member without finishing.

    Example:
        A run of one member, in an empty directory:

        >>> import subprocess, sys, torchbft
        >>> from torchbft.pytorch.tasks.digits import Digits
        >>> init = "-m torchbft.cli.main init --name a --port 24190 --task digits --rounds 2"
        >>> _ = subprocess.check_output([sys.executable, *init.split()])
        >>> over = torchbft.train(Digits(), "run.toml")
        >>> over.status, over.state.round
        ('finished', 2)
    """
    spec = load_run(Path(run))
    check_task(task, spec)
    directory = member_directory(run, folder, name)
    check_member(spec, directory)
    return train_with(
        task,
        connect(run, directory),
        spec,
        peer=directory.name,
        train_set=train_set,
        threads=threads,
        evaluate_every=evaluate_every,
        folder=directory,
    )


def train_with(
    task: Task,
    link: NodeLink,
    run: RunSpec,
    *,
    peer: str,
    adversary: TrainerHook | None = None,
    train_set: MapStyle | None = None,
    threads: int = PEER_THREADS,
    evaluate_every: int = 1,
    folder: Path | None = None,
) -> RunOver:
    """Like ``train``, but with a node that is already running.

    Args:
        task: The task to train.
        link: The link to the node. It is closed on return.
        run: The run's settings.
        peer: The member's name.
        adversary: Alters batches and updates, to simulate an attacker.
        train_set: As for ``train``.
        threads: As for ``train``.
        evaluate_every: As for ``train``.
        folder: The member's directory, which keeps the error-feedback residual, the optimizer's
            state, and the model's config for ``torchbft export``.

    Returns:
        The end of the finished run.

    Raises:
        UnfinishedError: As for ``train``.
    """
    with ExitStack() as failed:
        failed.callback(link.leave)
        torch.set_num_threads(threads)
        model = build_start_model(task, run, folder)
        if folder is not None:
            save_configuration(model, tokenizer_of(task), folder, run.format)
        for part in TRAINER_PARTS.parts():
            part.check_task(task, run)
        extensions: list[TrainerExtension] = [create(run) for create in TRAINER_PARTS.parts(run)]
        member = TaskMember(task, model, NodeClient(link), peer, folder, train_set, adversary)
        for extension in extensions:
            if (over := extension.prepare_task(member)) is not None:
                if (error := unfinished_error(run, over)) is not None:
                    raise error
                return over
        optimizer = task.build_optimizer(model)
        step = hooked_step(TaskStep(task, model, optimizer, run, peer), adversary, model, optimizer)
        step = watched_step(step, adversary, model, task_loss(task))
        failed.pop_all()
    private = run.data.mode == "private"
    with Swarm(
        run,
        link,
        model,
        [optimizer],
        private=private,
        peer=peer,
        hook=adversary,
        replayable=True,
        residual_folder=folder,
        extensions=extensions,
    ) as swarm:
        if folder is not None:
            update_model_config(model, folder, run, tokenizer_of(task))
        evaluated_step = swarm.state.inner_step

        def measure(round: int) -> tuple[float, float | None] | None:
            nonlocal evaluated_step
            if evaluate_every == 0 or swarm.state.inner_step == evaluated_step:
                return None
            last = swarm.over is not None or round == run.training.rounds - 1
            if not last and (round + 1) % evaluate_every:
                return None
            evaluated_step = swarm.state.inner_step
            return evaluate(task, model)

        swarm.on_round(measure)
        swarm.on_finish(measure)
        data = task.train_set if train_set is None else train_set
        how = LossMeasure(task_loss(task), data if is_map_style(data) else None)
        for extension in extensions:
            step = extension.wrap_step(step)
            how = extension.loss_measure() or how
        swarm.score_with(how.loss, how.dataset)
        for batch in swarm.batches(data):
            loss = step(
                batch, round=swarm.ledger_round, index=swarm.batch_index, base=swarm.inner_step
            )
            swarm.record(loss)
    assert swarm.over is not None  # batches() is exhausted only once the run is over
    return swarm.over


def check_task(task: Task, run: RunSpec) -> None:
    """Raise ConfigError if the run file pins another source file than the task's."""
    check_source_digest(
        source_digest(task, run.task.digest), run.task.digest, f"task {type(task).__name__}"
    )
