"""The agreed state before round 0, and the checks of a fetched state against it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from torchbft.node import model_checks
from torchbft.node.state_disk import StoredState
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.atomic_file import save_value
from torchbft.storage.fsync import sync_directory
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState


class StartState:
    """A node's start state: its trainer's, the one that the run file names, or other members'.

    Attributes:
        path: Its file. Never pruned, because the verifier replays the run from it.
        stored: The state, once there is one.
        is_pending: It is this member's proposal, which a restart forgets.
        holders: Who has the start state that is being fetched in its place.
        expected: The model of a trainer that has no weights.
    """

    def __init__(self, run: RunSpec, rule: Rule, folder: Path) -> None:
        self._named_root = run.task.start_root
        self._rule = rule
        self.path = folder / START_FILE
        self._own_path = self.path.with_suffix(".own")
        self._pending_path = self.path.with_suffix(".pending")
        self.stored: StoredState | None = None
        self.is_pending = False
        self.holders = "the other members"
        self.expected: StateLayout | None = None

    @property
    def initial_values(self) -> Mapping[str, Tensor]:
        """The frozen tensors, which later states do not store."""
        return self.stored.state.initial_values if self.stored else {}

    def is_unconfirmed_on_disk(self) -> bool:
        """Return whether the saved state is a proposal that was never confirmed."""
        return self._pending_path.exists()

    def propose(self, initial: AgreedState, *, is_pending: bool) -> StoredState:
        """Save the trainer's state. One that ``is_pending`` may be replaced until ``confirm``."""
        if is_pending:
            self.is_pending = True
            save_value(self._pending_path, b"")
        is_start = self._named_root in ("", initial.root().hex())  # caches the root
        return self._save(initial, self.path if is_start else self._own_path)

    def confirm(self) -> None:
        """Keep the start state from now on, also after a restart."""
        self._pending_path.unlink(missing_ok=True)
        sync_directory(self._pending_path.parent)
        self.is_pending = False

    def check(self, fetched: AgreedState, own: AgreedState | None, *, is_missing: bool) -> None:
        """Raise HaltError if a fetched state belongs to another model than this member's.

        Args:
            fetched: The state to continue from.
            own: The member's current state, if it has one.
            is_missing: ``own`` is not the start state that the run file names.
        """
        if own is None:
            if self.expected is not None:
                model_checks.check_pinned_start(fetched, self.expected, self._rule)
            return
        if self._is_replaced_by(fetched):
            model_checks.check_proposed_start(fetched, own, self._rule, self.holders)
            return
        model_checks.check_fetched_architecture(fetched.layout, own.layout)
        if is_missing:
            model_checks.check_initial_weights(fetched, own)
        elif self.stored is not None:
            model_checks.check_frozen_tensors(fetched.layout, self.stored.state.layout, self.path)

    def adopt(self, fetched: AgreedState, own: AgreedState | None) -> StoredState | None:
        """Save and return a checked state if it is the start state. Return None for a later one."""
        if self.stored is not None and fetched.root() == self.stored.state.root():
            return self.stored
        if own is not None and self._is_replaced_by(fetched):
            # No root covers which tensors its file marks as frozen.
            return self._save(fetched.select(own.layout.slices), self.path)
        if fetched.root().hex() == self._named_root:
            return self._save(fetched, self.path)
        return None

    def delete_own(self) -> None:
        """Delete the trainer's state, if it was kept only until the named one was fetched."""
        self._own_path.unlink(missing_ok=True)

    def _is_replaced_by(self, fetched: AgreedState) -> bool:
        return self.is_pending and not fetched.round

    def _save(self, state: AgreedState, path: Path) -> StoredState:
        state.save(path)
        self.stored = StoredState.open(state.remap(path, {}), path)
        return self.stored
