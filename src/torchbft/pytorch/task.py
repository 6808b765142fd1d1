"""``Task``: everything that determines a training step, as one class in one source file.

The run file pins the SHA-256 of that file and the root of the initial state, so every member runs
the same code from the same weights, and a step can be replayed. torchbft never sends code between
members.
"""

from __future__ import annotations

import codecs
import hashlib
import importlib.util
import inspect
import logging
import multiprocessing
import sys
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib.abc import SourceLoader
from itertools import product
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.spelling import did_you_mean
from torchbft.pytorch.data import Batch, Feed, MapStyle
from torchbft.pytorch.randomness import forked_generators, noting_draws, seed_torch
from torchbft.pytorch.round.local_tensors import check_local_patterns
from torchbft.pytorch.round.script.privacy import adds_noise
from torchbft.runfile.builtin_tasks import BUILTIN_TASKS, DOWNLOADS
from torchbft.storage.peer_keys import WEIGHTS_FILE
from torchbft.tensors import aggregation
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.state import AgreedState

_log = logging.getLogger(__name__)

RELEASED_DIGESTS = {
    "72db2deacb0a8b750e57d3675a26f34c75f77486bdd0c6ba136dee644f757361": (  # tasks/digits.py
        "04a9365a48af754ba9493649eabc366f265ee164a034fb2ca12a83558d95ea17"
    ),
    "d418d96bfda644eb6d0534a471f1fa8a4aacbe905a52a711940b22a076bac375": (  # tasks/lora.py
        "0e4ef62f8c3380cff15cb0c9585f821b6a2d55b9ccf4b07d7bb3c7f72198a51e"
    ),
    "d6e160135fbae1dfb47b9af746b5245c4899cd716dc4a40902abd9d1c176991d": (  # tasks/rl.py
        "b81cb3da68276d0827f38f1d3a99f83aa99ced859ae43d0a8f7f252ebc190a80"
    ),
}
"""A built-in task whose file was edited without changing its results keeps its released digest,
which signed runs and receipts pin."""


class Task(ABC):
    """Defines what to train and how, so that every step can be replayed.

    Subclass it in a file of its own, and run it with ``torchbft.train`` or ``torchbft join``. A
    task must not keep state that training changes. It takes randomness only from the ``rng``
    argument of ``loss`` or from torch's global generators, those of accelerators included. All are
    seeded before each batch.

    Attributes:
        train_set: A map-style dataset. It must be the same at every member, unless the run uses
            private data.

    Example:
        >>> import torch, torchbft
        >>> class Regression(torchbft.Task):
        ...     x = torch.linspace(-1, 1, 64)[:, None]
        ...     train_set = torch.utils.data.TensorDataset(x, 2 * x)
        ...
        ...     def build_model(self):
        ...         return torch.nn.Linear(1, 1)
        ...
        ...     def build_optimizer(self, model):
        ...         return torch.optim.SGD(model.parameters(), lr=0.3)
        ...
        ...     def loss(self, model, batch, rng):
        ...         return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
        ...
        ...     def evaluate(self, model):
        ...         return self.loss(model, self.train_set.tensors, None).item(), None

        Try it with one member in this process:

        >>> from torchbft.pytorch.solo import SoloNode, local_run
        >>> from torchbft.pytorch.train import train_with
        >>> run = local_run(training={"rounds": 3}, data={"samples": 64})
        >>> train_with(Regression(), SoloNode(run), run, peer="peer-00").status
        'finished'
    """

    train_set: MapStyle
    classes: int | None = None
    """The number of classes, if the task is a classification."""

    @abstractmethod
    def build_model(self) -> nn.Module:
        """Return a new model. torch's generator is seeded from the run file beforehand."""

    @abstractmethod
    def build_optimizer(self, model: nn.Module) -> Optimizer:
        """Return the inner optimizer for ``model``."""

    def learning_rate(self, step: int) -> float | None:
        """Return the inner learning rate for a step, or None to keep the optimizer's.

        Args:
            step: The number of optimizer steps since the start of the run.
        """
        return None

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch, rng: torch.Generator) -> Tensor:
        """Return the mean loss of a batch, as a scalar tensor with a gradient.

        Args:
            model: The model from ``build_model``.
            batch: Collated samples of ``train_set``.
            rng: A CPU generator that is seeded for this batch.
        """

    @abstractmethod
    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        """Return (loss, accuracy) on held-out data. Accuracy is between 0 and 1, or None.

        Args:
            model: The agreed model, in eval mode. Gradients are disabled.
        """


def source_digest(task: Task, pinned: str = "") -> str:
    """Return the SHA-256 of the task's source file in hex, as ``sha256sum`` prints it.

    If the file differs from the one with the digest ``pinned`` only in its line ends or its byte
    order mark, that digest is returned. Python ignores both. See also ``RELEASED_DIGESTS``.

    Raises:
        ConfigError: The task was not defined in a file.
    """
    file = inspect.getsourcefile(type(task))
    if file is None or not Path(file).is_file():
        raise ConfigError(
            f"{type(task).__name__} is not defined in a source file",
            where="task",
            hint="move the class from the console or notebook into a file of its own",
            code="task-without-file",
        )
    return _file_digest(Path(file).read_bytes(), pinned)


def _file_digest(source: bytes, pinned: str) -> str:
    plain = source.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")
    for mark, line_end in product((b"", codecs.BOM_UTF8), (b"\n", b"\r\n")):
        if hashlib.sha256(mark + plain.replace(b"\n", line_end)).hexdigest() == pinned:
            return pinned
    digest = hashlib.sha256(source).hexdigest()
    return RELEASED_DIGESTS.get(digest, digest)


def derive_seed(run: RunSpec, purpose: str, *numbers: int, peer: str = "") -> int:
    """Derive a 63-bit seed from the run's seed and the arguments, equally at every member."""
    counters = b"".join(number.to_bytes(8, "big") for number in numbers)
    digest = sha256("task/seed", bytes.fromhex(run.seed), purpose.encode(), peer.encode(), counters)
    return int.from_bytes(digest[:8], "big") >> 1


def seed_step(run: RunSpec, round: int, index: int, peer: str) -> int:
    """Seed torch's generators for a member's training on one batch, and return the seed."""
    seed_torch(seed := derive_seed(run, "batch", round, index, peer=peer))
    return seed


def build_model(task: Task, run: RunSpec) -> nn.Module:
    """Build the task's model from the run's seed, leaving torch's generators unchanged."""
    with forked_generators():
        torch.manual_seed(derive_seed(run, "model"))
        with _arithmetic(run), safe_child_imports():  # the rl task may start python -m
            model = task.build_model()
    if run.is_exact:
        from torchbft import exact

        exact.convert(model)
    return model


def build_start_model(task: Task, run: RunSpec, folder: Path | None) -> nn.Module:
    """Like ``build_model``, but a run that continues another gets the weights in ``folder``.

    Raises:
        ConfigError: The directory does not have those weights.
    """
    model = build_model(task, run)
    if not run.parent:
        return model
    for path in (folder / START_FILE, folder / WEIGHTS_FILE) if folder else ():
        with suppress(DecodeError, StorageError):
            state = AgreedState.load(path, copy=False)
            if state.root().hex() == run.task.start_root:
                state.load_into(model)
                return model
    raise ConfigError(
        "the run starts from its parent's model, which is not here",
        where=str(folder or "task"),
        hint=f"run torchbft continue, or copy a member's {WEIGHTS_FILE} into this directory",
        code="bad-parent",
    )


def exact_version() -> str:
    """Return what must be equal wherever exact arithmetic is to give the same bits."""
    from torchbft import exact

    return f"{exact.VERSION}/torch-{torch.__version__.partition('+')[0]}"


def _arithmetic(run: RunSpec) -> AbstractContextManager[object]:
    if not run.is_exact:
        return nullcontext()
    from torchbft import exact  # only where it is used, so that other runs do not load it

    return exact.arithmetic()


def start_state(task: Task, run: RunSpec) -> AgreedState:
    """Return the state before round 0, whose root the run file pins as ``task.start_root``."""
    rule = aggregation.get(run.aggregation.rule)  # not the pipeline: a draft may lack members
    model, local = build_model(task, run), run.training.local_patterns
    check_local_patterns(model, run)
    return AgreedState.initial(model, rule=rule, version=run.version, local=local)


class TaskStep:
    """Runs a task's training steps for one member, deterministically unless they add privacy noise.

    Args:
        task: The task.
        model: Its model.
        optimizer: The model's optimizer.
        run: The run's settings.
        peer: The member's name, which enters each batch's seed.
    """

    def __init__(
        self, task: Task, model: nn.Module, optimizer: Optimizer, run: RunSpec, peer: str
    ) -> None:
        self._task, self._model, self._optimizer = task, model, optimizer
        self._run, self._peer = run, peer
        self._rng = torch.Generator()
        self._is_private = adds_noise(optimizer)
        if run.is_exact:
            from torchbft import exact

            exact.convert(model, optimizer)

    def __call__(self, batch: Batch, *, round: int, index: int, base: int) -> Tensor:
        """Train on batch ``index`` of a round that began at step ``base``; return its loss."""
        accumulate = self._run.training.accumulate
        step, part = divmod(index, accumulate)
        if part == 0:
            self._optimizer.zero_grad(set_to_none=True)
        rng = torch.default_generator  # which the round of a private member seeds in secret
        if not self._is_private:
            rng = self._rng.manual_seed(seed_step(self._run, round, index, self._peer))
        with _arithmetic(self._run):
            loss = self._task.loss(self._model, batch, rng)
            (loss / accumulate if accumulate > 1 else loss).backward()  # type: ignore[no-untyped-call]
        if part == accumulate - 1:
            with _arithmetic(self._run):
                self._set_rate(base + step)
                self._optimizer.step()
        return loss.detach().clone()  # a CUDA graph reuses the memory of its outputs

    def skip(self, base: int, steps: int) -> None:
        """Leave the learning rate as the first ``steps`` steps of a round would."""
        with _arithmetic(self._run):
            for step in range(base, base + steps):
                self._set_rate(step)

    def _set_rate(self, step: int) -> None:
        rate = self._task.learning_rate(step)
        if rate is not None:
            for group in self._optimizer.param_groups:
                group["lr"] = rate


def evaluate(task: Task, model: nn.Module) -> tuple[float, float | None]:
    """Call ``task.evaluate`` in eval mode without gradients, then restore the modes."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    with torch.no_grad():
        measured = task.evaluate(model)
    for module, training in modes:
        module.training = training
    return measured


def dry_run(task: Task, run: RunSpec) -> set[str]:
    """Compute one batch's loss and one evaluation, to find a broken task before a run starts.

    Exceptions from the task's own code propagate.

    Returns:
        The types of the accelerators on which the batch and its loss drew random numbers.

    Raises:
        ConfigError: ``loss`` or ``evaluate`` returns the wrong type.
    """
    with forked_generators():
        model = build_model(task, run)
        TaskStep(task, model, task.build_optimizer(model), run, "")
        first = range(min(run.training.batch_size, len(task.train_set)))
        with noting_draws() as drawn:
            batch = next(Feed(task.train_set, len(first)).batches(first))
            with _arithmetic(run):
                loss = task.loss(model, batch, torch.Generator().manual_seed(0))
        if not isinstance(loss, Tensor) or loss.ndim or not loss.requires_grad:
            raise _return_type_error(task, "loss", "a scalar tensor with a gradient", loss)
        measured: object = evaluate(task, model)
        if not _is_evaluation(measured):
            raise _return_type_error(task, "evaluate", "numbers (loss, accuracy or None)", measured)
    return drawn


def _is_evaluation(value: object) -> bool:
    if not isinstance(value, tuple) or len(value) != 2:
        return False
    return isinstance(value[0], int | float) and isinstance(value[1], int | float | None)


def _return_type_error(task: Task, method: str, expected: str, got: object) -> ConfigError:
    shape = f" of shape {tuple(got.shape)}" if isinstance(got, Tensor) else ""
    return ConfigError(
        f"returned a {type(got).__name__}{shape}",
        where=f"{type(task).__name__}.{method}",
        hint=f"return {expected}",
        code="bad-task-result",
    )


class _PinnedSourceLoader(SourceLoader):
    """Imports exactly the bytes that were hashed, even if the file has changed since."""

    def __init__(self, path: Path, source: bytes) -> None:
        self._path, self._source = path, source

    def get_filename(self, fullname: str) -> str:
        return str(self._path)

    def get_data(self, path: str | bytes) -> bytes:
        return self._source


def get_task(name: str) -> Task:
    """Create a built-in task.

    Args:
        name: One of ``names()``. Hyphens may replace underscores.

    Raises:
        ConfigError: The name is unknown, or the task's data is not installed.
    """
    module = name.replace("-", "_")
    if module not in BUILTIN_TASKS:
        raise ConfigError(
            f"unknown task {name[:40]!r}",
            where="task",
            hint=f"{did_you_mean(name, BUILTIN_TASKS)}use one of {', '.join(BUILTIN_TASKS)}, or"
            " file.py:Class for your own",
            code="unknown-task",
        )
    loaded = importlib.import_module(f"torchbft.pytorch.tasks.{module}")
    task: Task = getattr(loaded, BUILTIN_TASKS[module])()
    return task


def load_task(spec: str, digest: str = "") -> Task:
    """Create a task from a user's file, or a built-in one.

    Args:
        spec: ``file.py:ClassName``, or the name of a built-in task.
        digest: The SHA-256 that the source file must have, or empty to accept any. A user's file is
            checked before any of its code runs.

    Raises:
        ConfigError: The file is unreadable, has another digest, or defines no such task.
    """
    if ".py:" not in spec:
        if spec in DOWNLOADS:  # a run file can name it
            _log.info("the task %s downloads %s, unless it is cached", spec, DOWNLOADS[spec])
        task = get_task(spec)
        check_source_digest(source_digest(task, digest), digest, spec)
        return task
    file, _, name = spec.rpartition(":")
    path = Path(file).resolve()
    try:
        source = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {path} ({error.strerror})", code="bad-task-file") from None
    check_source_digest(_file_digest(source, digest), digest, str(path))
    return _find_task_class(import_source(path, source), name, path)()


def _find_task_class(module: ModuleType, name: str, path: Path) -> type[Task]:
    classes = {key: value for key, value in vars(module).items() if isinstance(value, type)}
    tasks = {key: value for key, value in classes.items() if issubclass(value, Task)}
    tasks.pop("Task", None)
    if name not in tasks:
        hint = f"its tasks are {', '.join(tasks)}; choose one with --task file.py:Class"
        if name in classes or not tasks:
            hint = f"write class {name}(torchbft.Task)"
        raise ConfigError(f"{path} has no Task named {name!r}", hint=hint, code="unknown-task")
    if missing := tasks[name].__abstractmethods__:
        raise ConfigError(
            f"{name} lacks {', '.join(sorted(missing))}",
            where=str(path),
            hint="a task must define build_model, build_optimizer, loss and evaluate; a"
            " torchbft.rl.Task, build_model and reward",
            code="incomplete-task",
        )
    return tasks[name]


def import_source(path: Path, source: bytes) -> ModuleType:
    """Execute ``source`` as a module, and return it.

    Args:
        path: The file that the bytes were read from, for tracebacks and ``inspect``.
        source: The file's content.
    """
    name = f"torchbft_task_{hashlib.sha256(source).hexdigest()[:16]}"
    if multiprocessing.get_start_method() == "forkserver":
        # Only a forked DataLoader worker has this module, since no file has its name.
        multiprocessing.set_start_method("fork", force=True)
    loader: Any = _PinnedSourceLoader(path, source)
    spec = importlib.util.spec_from_loader(name, loader, origin=str(path))
    if spec is None or spec.loader is None:
        raise ConfigError("cannot be imported", where=str(path), code="bad-task-file")
    module = importlib.util.module_from_spec(spec)
    module.__file__ = str(path)
    sys.modules[name] = module  # where inspect and dataclasses look for the class's source
    spec.loader.exec_module(module)
    return module


def check_source_digest(actual: str, pinned: str, where: str) -> None:
    """Raise ConfigError if a task's source digest differs from a non-empty ``pinned`` one."""
    if pinned and actual != pinned:
        raise ConfigError(
            f"its source has SHA-256 {actual[:16]}…, but the run file pins {pinned[:16]}…",
            where=where,
            hint="get the task file that the members signed from one of them",
            code="task-digest-mismatch",
        )
