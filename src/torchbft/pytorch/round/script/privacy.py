"""Keep the guarantee of a member that trains with differential privacy, as with Opacus.

Such an optimizer is known by its ``noise_multiplier``, and its accountant by ``get_epsilon``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.errors import ConfigError, MisuseError, StorageError
from torchbft.primitives.features import check_without
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.classes.hook import shifts_of
from torchbft.pytorch.round.optimizers.optimizer_state import (
    attributes,
    optimizer_chain,
    param_groups,
)
from torchbft.pytorch.round.round_files import RoundHeader, SavedRound
from torchbft.pytorch.round.script.kept import is_stateful
from torchbft.pytorch.round.script.packing import pack, unpack
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.storage.atomic_file import load_value, save_value
from torchbft.tensors.layout import named_tensors

_DAMAGED_HINT = "restore it from a backup; without it, epsilon would leave out the earlier rounds"
ACCOUNTANT_FILE = "privacy.state"


def adds_noise(optimizer: Optimizer) -> bool:
    """Return whether an optimizer, or one that it wraps, is differentially private."""
    return any("noise_multiplier" in attributes(wrapped) for wrapped in optimizer_chain(optimizer))


def is_accountant(value: object) -> bool:
    """Return whether a value counts the privacy that has been spent."""
    return is_stateful(value) and hasattr(value, "get_epsilon")


def without_privacy_wrapper(model: nn.Module) -> nn.Module:
    """Return the module inside a wrapper for per-sample gradients, whose names others share."""
    children = [*model.children()]
    return children[0] if hasattr(type(model), "to_standard_module") and children else model


def check_private(run: RunSpec, optimizers: Sequence[Optimizer]) -> None:
    """Raise ConfigError if a member with a private optimizer would also learn without noise."""
    check_without(run, "differential_privacy")
    for optimizer in optimizers:
        if not adds_noise(optimizer):  # even local parameters shape the others' gradients
            raise ConfigError(
                f"one optimizer is differentially private, but {type(optimizer).__name__} is not",
                where="join",
                hint="give all parameters to private optimizers, or freeze the others",
                code="optimizer-not-private",
            )


def check_not_private(model: nn.Module) -> None:
    """Raise MisuseError if a private optimizer that ``join`` did not get trains the model."""
    if any(hasattr(parameter, "summed_grad") for parameter in model.parameters()):
        raise MisuseError(
            "the model trains with differential privacy, but join got the optimizer without it, so"
            " the accountant would not be saved",
            where="join",
            hint="call make_private first, and pass the optimizer that it returns",
            code="optimizer-not-private",
        )


def sampling_error() -> MisuseError:
    """Return the error for a private member whose batches are not those of a Poisson sampler."""
    return MisuseError(
        "the accountant assumes secret Poisson sampling, but the loop reads other batches, so"
        " epsilon would be too low",
        where="the training loop",
        hint="train on the loader that make_private returns with poisson_sampling=True, in a run"
        " with private data. Pass that loader to swarm.batches, or keep it in a variable of the"
        " function that calls join",
        code="sampling-not-private",
    )


def check_prior(model: nn.Module) -> None:
    """Raise MisuseError if a private member's gradients depend on exact counts of its labels."""
    if any(hook.is_enabled and not hook.is_public for _, _, hook in shifts_of(model)):
        raise MisuseError(
            "the ClassPrior makes every gradient depend on the class counts, which have no noise,"
            " so epsilon does not cover them",
            where="ClassPrior",
            hint="remove the prior, or give it labels that need no protection, with public=True",
            code="prior-not-private",
        )


def random_samplers(loader: object) -> list[object]:
    """Return a loader's parts that take each sample with a probability, as accountants assume."""
    batches = getattr(loader, "batch_sampler", None)
    parts = (loader, batches, getattr(batches, "sampler", None))
    return [part for part in parts if hasattr(part, "sample_rate")]


class BufferGuard:
    """Undoes what a batch writes into a model's buffers, which would shape later gradients."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._saved: dict[str, Tensor] = {}

    def _buffers(self) -> dict[str, Tensor]:
        tensors = named_tensors(self._model).items()
        return {name: tensor for name, tensor in tensors if not isinstance(tensor, nn.Parameter)}

    def before_batch(self) -> None:
        """Copy the buffers, unless that has been done for this batch."""
        self._saved = self._saved or {name: x.clone() for name, x in self._buffers().items()}

    def after_batch(self) -> set[str]:
        """Restore the buffers, and return those that had changed."""
        saved = self._saved
        self._saved = {}
        live = self._buffers() if saved else {}
        changed = {name for name, values in saved.items() if not torch.equal(live[name], values)}
        for name in changed:
            live[name].detach().copy_(saved[name])
        return changed


def tensors_without_noise(model: nn.Module, optimizers: Sequence[Optimizer]) -> set[str]:
    """Return the buffers, and the parameters that no optimizer steps."""
    groups = (group for optimizer in optimizers for group in param_groups(optimizer))
    noisy = {
        parameter for group in groups for parameter in group["params"] if parameter.requires_grad
    }
    return {name for name, tensor in named_tensors(model).items() if tensor not in noisy}


def find_accountants(optimizers: Sequence[Optimizer], listed: Iterable[object]) -> list[Any]:
    """Return the accountants that the optimizers' hooks refer to, and those among ``listed``."""
    chain = (wrapped for optimizer in optimizers for wrapped in optimizer_chain(optimizer))
    values = [value for optimizer in chain for value in attributes(optimizer).values()]
    candidates = [
        *values,
        *(captured for value in values for captured in _captured_by(value)),
        *listed,
    ]
    return [
        *{id(candidate): candidate for candidate in candidates if is_accountant(candidate)}.values()
    ]


def _captured_by(function: object) -> Iterator[object]:
    yield getattr(function, "__self__", None)
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # an empty cell
            yield cell.cell_contents


def hand_over_accountant(folder: Path, parent: RunSpec, target: Path, child: RunSpec) -> bool:
    """Give a continued run all privacy that its parent spent. Return whether there was any."""
    data = load_value(folder / ACCOUNTANT_FILE, _DAMAGED_HINT)
    if data is None or not data.startswith(parent.run_id):
        return False
    target.mkdir(parents=True, exist_ok=True)
    save_value(target / ACCOUNTANT_FILE, child.run_id + data.removeprefix(parent.run_id))
    return True


class PrivacyLedger:
    """Keeps accountants in a file that is never rewound or deleted. Its methods are collective.

    Others may have seen the update of a round that was void, so its steps stay counted.

    Args:
        accountants: This process's. All ranks count the same steps.
        run: The run.
        folder: The member's directory, on rank 0. Without one, nothing is saved.
        ranks: The member's processes.
    """

    def __init__(
        self, accountants: Sequence[Any], run: RunSpec, folder: Path | None, ranks: Ranks
    ) -> None:
        self._accountants = accountants
        self._path = folder / ACCOUNTANT_FILE if folder and accountants else None
        self._run_id = run.run_id
        self._ranks = ranks

    def restore(self) -> bool:
        """Load what an earlier process of this run has spent. Return whether there was any.

        Raises:
            StorageError: The file is damaged.
            ConfigError: It is of other accountants.
        """
        text = self._ranks.broadcast_result(self._read)
        if not text:
            return False
        try:
            no_tensors = SavedRound(RoundHeader(b"", 0, None), {}, {}, self._ranks)
            states = unpack(text, no_tensors, None)
            for accountant, state in zip(self._accountants, states, strict=True):
                accountant.load_state_dict(state)
        except ValueError as error:
            raise ConfigError(
                f"the privacy that this member has spent does not fit its accountant: {error}",
                where="join",
                hint="use the same kind of accountant as before the restart",
                code="accountant-mismatch",
            ) from None
        return True

    def check_not_lost(self) -> None:
        """Raise StorageError if a member that has sent updates would count from zero again."""
        is_blank = any(isinstance(x, Sized) and not len(x) for x in self._accountants)
        if self._ranks.broadcast(is_blank and self._path is not None):
            raise StorageError(
                f"this member's updates have counted in this run, but it has no {ACCOUNTANT_FILE},"
                " so epsilon would leave them out",
                where=str(self._path or "join"),
                hint="restore that file from a backup, or enter the steps that were spent in the"
                " accountant's history before join",
                code="accountant-lost",
            )

    def _read(self) -> str:
        data = load_value(self._path, _DAMAGED_HINT) if self._path else None
        is_ours = data is not None and data.startswith(self._run_id)
        return data.removeprefix(self._run_id).decode() if data and is_ours else ""

    def save(self) -> str:
        """Save the accountants. Return why that failed, in which case no update may be sent."""
        return self._ranks.broadcast(self._write())

    def _write(self) -> str:
        if self._path is None:
            return ""
        try:
            packed = pack([accountant.state_dict() for accountant in self._accountants])
            if packed.tensors:
                raise TypeError("its state holds large tensors")
            save_value(self._path, self._run_id + packed.text.encode())
        except (StorageError, OSError, TypeError) as error:
            return f"the privacy accountant cannot be saved: {error}"
        return ""
