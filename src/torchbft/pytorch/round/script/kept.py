"""Save a script's objects with each round, and restore them after a restart or a void round.

An object is saved before the round's update leaves the process, and again if ``on_round`` changes
it. A round begins with the state that belongs to the agreed step, as the optimizers do.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol

from torch import nn

from torchbft.primitives.errors import INPUT_ERRORS, ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wording import plural
from torchbft.pytorch.round.round_files import RoundFiles, SavedRound
from torchbft.pytorch.round.script.packing import PackedState, pack, unpack
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import is_dtensor

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")

_log = logging.getLogger(__name__)


class Stateful(Protocol):
    """What ``keep`` takes."""

    def state_dict(self) -> Any:
        """Return tensors, arrays, numbers, strings and bytes, in dicts, lists, tuples and sets."""

    def load_state_dict(self, state: Any, /) -> Any:
        """Continue from such a state."""


def is_stateful(value: object) -> bool:
    """Return whether a value's class has ``state_dict`` and ``load_state_dict``."""
    methods = (getattr(type(value), name, None) for name in ("state_dict", "load_state_dict"))
    return all(map(callable, methods))


def is_data_source(value: object) -> bool:
    """Return whether a stateful value is a loader, a sampler or a stream."""
    return isinstance(value, Iterable) and not isinstance(value, nn.Module | Mapping)


def is_valid_name(name: object) -> bool:
    """Return whether an object can be kept under a name, which becomes part of its files'."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def check_name(name: object) -> None:
    """Raise ConfigError unless a key of ``keep`` can be part of a file's name."""
    if not is_valid_name(name):
        hint = "use up to 64 letters, digits, dots, hyphens and underscores"
        raise _not_keepable(name, "it is not a valid name", hint)


def check_keepable(name: str, value: Any) -> None:
    """Raise ConfigError unless a value of ``keep`` can be saved."""
    problem = ""
    hint = "give it both methods, and let its state hold only tensors, numbers, strings and lists"
    if not all(hasattr(value, method) for method in ("state_dict", "load_state_dict")):
        problem = f"a {type(value).__name__} has no state_dict and load_state_dict"
    elif not is_data_source(value):  # asking a loader would start its workers
        try:
            pack(value.state_dict())
        except (TypeError, RecursionError) as error:
            problem = str(error)
    if problem:
        raise _not_keepable(name, problem, hint)


def _not_keepable(name: object, problem: str, hint: str) -> ConfigError:
    what = f"cannot keep {name!r:.80}: {problem}"
    return ConfigError(what, where="join", hint=hint, code="not-keepable")


class KeptObject:
    """One object and its files. Its methods are collective.

    Attributes:
        value: The object.
        rewinds: A void round takes it back. A loader goes on, as its iterator does.
        is_required: The script has listed it, so it must not start over.
        loaded_from: The inner step of the state that it was last given from a file, if any.
    """

    def __init__(
        self, value: Stateful, files: RoundFiles, ranks: Ranks, *, is_listed: bool
    ) -> None:
        self.value = value
        self.rewinds = not is_data_source(value)
        self.is_required = is_listed and self.rewinds
        self.files = files
        self.loaded_from: int | None = None
        self._ranks = ranks

    def packed(self) -> PackedState | str:
        """Return this rank's state, or why it cannot be saved. Not collective."""
        try:
            return pack(self.value.state_dict())
        except INPUT_ERRORS as error:
            return str(error)

    def fingerprint(self) -> int:
        """Return a number that changes with this rank's state. Not collective."""
        packed = self.packed()
        return 0 if isinstance(packed, str) else packed.fingerprint()

    @standard_tensor_defaults()
    def save(self, start: int, end: int) -> None:
        """Save the state that applies from inner step ``end``, and keep that of ``start``."""
        packed = self.packed()
        problem = packed if isinstance(packed, str) else ""
        if isinstance(packed, str):
            packed = PackedState("", {})
        found = self._ranks.gather([problem, packed.text, self._summary(packed)])
        problems, texts, summaries = zip(*found, strict=True)
        if any(problems):
            self.files.discard(next(filter(None, problems)))
        elif len(set(summaries)) > 1:
            self.files.discard("its large tensors differ between the ranks")
        else:
            distinct = texts if len(set(texts)) > 1 else texts[:1]
            self.files.save(start, end, {"step": end, "texts": [*distinct]}, packed.tensors)

    def _summary(self, packed: PackedState) -> str:
        """Describe what all ranks must have alike, since only one copy of it is saved."""
        if self._ranks.size == 1:
            return ""
        shapes = [tuple(tensor.shape) for tensor in packed.tensors.values()]
        replicated = {
            key: tensor for key, tensor in packed.tensors.items() if not is_dtensor(tensor)
        }
        return str((shapes, PackedState("", replicated).fingerprint()))

    @standard_tensor_defaults()
    def load(self, saved: SavedRound) -> str:
        """Give the object a saved state. Return why that failed, or an empty string."""
        texts = saved.header.body["texts"]
        if len(texts) not in (1, self._ranks.size):
            return f"each of {len(texts)} ranks saved its own, and there are {self._ranks.size} now"
        current = None if is_data_source(self.value) else self.value.state_dict()
        state = unpack(texts[self._ranks.rank % len(texts)], saved, current)
        problem = ""
        try:
            self.value.load_state_dict(state)
            self.loaded_from = saved.header.body["step"]
        except INPUT_ERRORS as error:
            problem = f"load_state_dict raised {type(error).__name__}: {error!s:.200}"
        return next(filter(None, self._ranks.gather(problem)), "")


class KeptObjects:
    """A member's kept objects. Its methods are collective.

    Args:
        run: The run.
        folder: The member's directory, on rank 0. Without one, nothing is saved or rolled back.
        ranks: The member's processes.
        inner_step: The agreed step at which the member has joined.
    """

    def __init__(self, run: RunSpec, folder: Path | None, ranks: Ranks, inner_step: int) -> None:
        self._run = run
        self._folder = folder
        self._ranks = ranks
        self._kept: dict[str, KeptObject] = {}
        self._begun_at = inner_step
        """The agreed step at which the latest round began."""
        self._finished_at: int | None = None
        """The inner step that the state in memory belongs to. None during a round."""
        self._has_trained = False

    def __contains__(self, value: object) -> bool:
        return any(kept.value is value for kept in self._kept.values())

    def _files_of(self, name: str) -> RoundFiles:
        return RoundFiles(self._folder, f"keep-{name}", self._run.run_id, self._ranks)

    def has_saved(self, name: str) -> bool:
        """Return whether an earlier process has saved a state under this name."""
        return self._files_of(name).load(self._begun_at) is not None

    def add(
        self, name: str, value: Stateful, *, is_new: bool = False, is_listed: bool = False
    ) -> None:
        """Keep an object from now on. Unless it ``is_new``, it gets an earlier process's state.

        Raises:
            ConfigError: The object ``is_listed`` in ``keep``, and does not take that state.
        """
        files = self._files_of(name)
        kept = KeptObject(value, files, self._ranks, is_listed=is_listed)
        if not files.is_enabled:
            return
        self._kept[name] = kept
        if is_new:
            return
        self._restore(name, self._begun_at)
        if self._has_trained:  # the first round is open already
            self._note_start(name)

    def remove(self, value: object) -> None:
        """Stop keeping an object, if it is kept."""
        self._kept = {name: kept for name, kept in self._kept.items() if kept.value is not value}

    def begin(self, inner_step: int) -> None:
        """Prepare for a round from an agreed step."""
        is_first = not self._has_trained
        is_current = self._finished_at is not None and self._finished_at <= inner_step
        has_moved = inner_step != self._begun_at
        self._has_trained = True
        self._begun_at = inner_step
        self._finished_at = None
        for name, kept in self._kept.items():
            # A restarted node may have learned only now that the last round counted.
            if has_moved if is_first else kept.rewinds and not is_current:
                self._restore(name, inner_step)
            if is_first:
                self._note_start(name)

    def run_ahead(self) -> None:
        """Continue from the state in memory before the outcome of its round is known."""
        self._finished_at = None

    def finish(self, inner_step: int) -> None:
        """Save the state after the round that began at ``inner_step``."""
        self._begun_at = inner_step
        self._finished_at = inner_step + self._run.training.inner_steps
        for kept in self._kept.values():
            kept.save(inner_step, self._finished_at)

    @contextmanager
    def saving_changes(self, inner_step: int) -> Iterator[None]:
        """Save the objects that the body changes, as the state of an agreed step."""
        watched = [kept for kept in self._kept.values() if kept.rewinds]
        before = [kept.fingerprint() for kept in watched]
        yield
        differs = [kept.fingerprint() != old for kept, old in zip(watched, before, strict=True)]
        for kept, has_changed in zip(watched, self._ranks.any(differs), strict=True):
            if has_changed:
                kept.save(inner_step - 1, inner_step)

    def _restore(self, name: str, inner_step: int) -> None:
        kept = self._kept[name]
        saved = kept.files.load(inner_step)
        if saved is None or not (problem := kept.load(saved)):
            return
        if kept.is_required:
            raise ConfigError(
                f"cannot restore {name!r}: {problem}",
                where="keep",
                hint="start the script as it was. To let the object start over, delete the files"
                f" keep-{name}-*.safetensors in the member's directory",
                code="not-restorable",
            )
        kept.files.clear()
        self._warn(f"the saved state of {name!r} is ignored: {problem}")

    def _note_start(self, name: str) -> None:
        """Report what a restart has restored, and save what a void first round returns to."""
        kept = self._kept[name]
        step = self._begun_at
        if kept.loaded_from is None:
            if step:
                self._warn(f"{name!r} has no saved state, so it starts as the script built it")
            if kept.rewinds:
                kept.save(step, step)
        elif step:
            missed = (step - kept.loaded_from) // self._run.training.inner_steps
            note = f", as it was before the {plural(missed, 'round')} that this member missed"
            self._warn(f"restored {name!r}{note if missed else ''}")

    def _warn(self, message: str) -> None:
        if self._ranks.is_first:
            _log.warning("%s", message)
