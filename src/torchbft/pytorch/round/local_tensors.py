"""Keep the tensors that a run declares as local to each member across restarts and void rounds.

They are saved in the member's directory after each round's steps, and stay there once the run has
finished, for ``torchbft export``. So do those of each round whose checkpoint the member keeps.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor, nn

from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.spelling import did_you_mean
from torchbft.pytorch.round.round_files import RoundFiles, RoundHeader, SavedRound
from torchbft.pytorch.round.saved_state import SavedFiles
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.storage.checkpoints import CHECKPOINTS_KEPT, stored_rounds
from torchbft.storage.fsync import link_file
from torchbft.tensors.layout import local_tensors
from torchbft.tensors.state import AgreedState

_KIND = "local"
_KEPT = "local-round-{}.safetensors"
"""The tensors that belong to the checkpoint with that number."""
LATEST_STEP = 2**62
"""A step that no run reaches, which selects the newest saved tensors."""


def check_local_patterns(model: nn.Module, run: RunSpec) -> None:
    """Raise ConfigError for a pattern that matches nothing, since a typo would publish a tensor."""
    patterns = run.training.local_patterns
    if patterns and {*local_tensors(model, patterns).values()} >= {*model.parameters()}:
        raise ConfigError(
            f"{', '.join(patterns)[:80]!r} matches every parameter, so the members share nothing",
            where="training.local",
            hint="name only the parts that each member keeps to itself",
            code="local-everything",
        )
    for pattern in patterns:
        if not local_tensors(model, (pattern,)):
            names = {*model.state_dict(), *(name for name, _ in model.named_modules())}
            raise ConfigError(
                f"{pattern[:80]!r} matches no tensor of the model",
                where="training.local",
                hint=f"{did_you_mean(pattern, names)}use a module's name, a key of"
                " model.state_dict(), or a pattern such as *.running_mean",
                code="local-unmatched",
            )


def saved_local_tensors(folder: Path, run: RunSpec, inner_step: int) -> dict[str, Tensor]:
    """Return the local tensors that a member saved up to an agreed step, if any."""
    return _whole(RoundFiles(folder, _KIND, run.run_id).load(inner_step))


def local_tensors_of(folder: Path, run: RunSpec, number: int, inner_step: int) -> dict[str, Tensor]:
    """Return the local tensors that a member had after a round, if it still has them."""
    with suppress(DecodeError):
        files = SavedFiles(folder, _KIND, run.run_id, Ranks(), by_rank=False)
        if kept := _whole(files.read(_KEPT.format(number + 1), RoundHeader)):
            return kept
    return saved_local_tensors(folder, run, inner_step)


def _whole(saved: SavedRound | None) -> dict[str, Tensor]:
    return {name: saved.whole(name).clone() for name in saved.forms} if saved else {}


def hand_over_local_tensors(
    folder: Path, parent: RunSpec, inner_step: int, target: Path, child: RunSpec
) -> None:
    """Give a continued run the local tensors of a model, or the newest if those are gone."""
    assert child.parent, "it continues a run"
    found = local_tensors_of(folder, parent, child.parent.round, inner_step)
    if found := found or saved_local_tensors(folder, parent, LATEST_STEP):
        target.mkdir(parents=True, exist_ok=True)
        RoundFiles(target, _KIND, child.run_id).save(0, 0, None, found)


class LocalTensors:
    """One member's local tensors. Without any, it does nothing.

    Args:
        model: The model that is trained.
        run: The run's settings.
        folder: The member's directory. Without one, the tensors are never rolled back.
        ranks: The member's processes. ``load`` and ``save`` are collective.
    """

    def __init__(self, model: nn.Module, run: RunSpec, folder: Path | None, ranks: Ranks) -> None:
        self._model = model
        self._patterns = run.training.local_patterns
        self._files = RoundFiles(folder, _KIND, run.run_id, ranks)
        self._steps = run.training.inner_steps
        self._valid_from: int | None = None
        """The inner step that the tensors in the model belong to. None during a round."""

    @torch.no_grad()
    def load(self, inner_step: int) -> None:
        """Give the model the tensors that belong to an agreed step, unless it has them.

        Raises:
            ConfigError: The saved tensors belong to another model.
        """
        is_current = self._valid_from is not None and self._valid_from <= inner_step
        if not self._patterns or is_current:
            return
        live = self._live()
        saved = self._files.load(inner_step)
        self._valid_from = inner_step
        if saved is None:
            # What to return to if the round is void.
            self._files.save(inner_step, inner_step, None, live)
            return
        _check_shapes(live, saved)
        for name, tensor in live.items():
            saved.copy_to(name, tensor)

    def start_training(self) -> None:
        """Note that the tensors are about to change."""
        self._valid_from = None

    def save(self, inner_step: int) -> None:
        """Save the tensors after the round that began at ``inner_step``."""
        if self._patterns:
            self._valid_from = inner_step + self._steps
            self._files.save(inner_step, self._valid_from, None, self._live())

    def keep(self, state: AgreedState) -> None:
        """Keep the saved tensors of a new agreed model, for as long as its checkpoint is kept.

        The node chooses the best round only later, so the latest rounds are always kept.
        """
        if not self._patterns or (saved := self._files.path_at(state.inner_step)) is None:
            return
        folder = saved.parent
        kept = folder / _KEPT.format(state.round)
        with suppress(OSError, StorageError):  # ``export`` fails if they are missing
            kept.unlink(missing_ok=True)
            link_file(saved, kept)  # saved files are replaced and never changed
            latest = range(state.round - CHECKPOINTS_KEPT, state.round + 1)
            wanted = {_KEPT.format(x) for x in (*latest, *stored_rounds(folder / "checkpoints"))}
            for path in folder.glob(_KEPT.format("*")):
                if path.name not in wanted:
                    path.unlink()

    def _live(self) -> dict[str, Tensor]:
        return local_tensors(self._model, self._patterns)


def _check_shapes(live: dict[str, Tensor], saved: SavedRound) -> None:
    forms = saved.forms
    for name in sorted(live.keys() | forms.keys()):
        if name not in live or name not in forms or live[name].shape != forms[name].shape:
            raise ConfigError(
                f"the local tensor {name!r} differs from the saved one in its name or shape",
                where="join",
                hint=f"build the model as before, or delete {_KIND}-*.safetensors in the"
                " member's directory to start the local tensors anew",
                code="local-mismatch",
            )
