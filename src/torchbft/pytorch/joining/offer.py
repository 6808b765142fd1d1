"""The checks of ``join``, in their order, up to the state that the member offers its node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.features import check_without
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import part_of
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.joining.model_checks import check_model
from torchbft.pytorch.joining.pinned_constants import check_pinned_constants
from torchbft.pytorch.joining.start_state import materialize_, offered_state
from torchbft.pytorch.round.optimizers.kept_state import follows_optimizers
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.sharding.job_checks import check_job, unwrap
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import StateShard
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.state import AgreedState


def check_run(run: RunSpec, share: tuple[int, int], *, private: bool, is_task: bool) -> None:
    """Raise ConfigError if a run does not fit the arguments with which a member joins it."""
    if private != (run.data.mode == "private"):
        raise ConfigError(
            f"the run's data mode is {run.data.mode!r}, but private={private}",
            where="join",
            hint="omit private=, so that join takes the data mode from the run file",
            code="data-mode-mismatch",
        )
    if not is_task:
        check_without(run, "plain_loop")
    index, count = share
    if not 0 <= index < count:
        raise ConfigError(
            f"must be (index, count) with 0 <= index < count, got {share}",
            where="data_parallel",
            code="out-of-range",
        )
    part_of((), run.training.batch_size, index, count)  # raises unless ranks share evenly


def offer_model(
    wrapped: nn.Module,
    optimizers: Sequence[Optimizer],
    schedulers: Sequence[LRScheduler],
    run: RunSpec,
    ranks: Ranks,
    folder: Path | None,
    warn: Callable[[str], None],
    hooks: StepHooks,
) -> AgreedState:
    """Check a model, which may have a DDP wrapper, and return the state it starts from. Collective.

    Raises:
        ConfigError: The model or its optimizers do not fit the run, or differ between the ranks.
        MisuseError: The model has lazy, meta or unsupported tensors.
    """
    model = unwrap(wrapped)
    is_pinned = bool(run.task.weights)  # the pinned weights replace the model's own values
    # Each rank checks its own part first, so that the collectives below get a sane model.
    with ranks.together():
        inventory = ModelInventory.of(model)
        has_own_weights = inventory.has_weights
        if not has_own_weights:
            materialize_(inventory, run)
            inventory = ModelInventory.of(model)
        check_model(
            inventory,
            optimizers,
            schedulers,
            is_followed=follows_optimizers(run),
            has_values=has_own_weights and not is_pinned,
            hooks=hooks,
        )

    (lacks_weights,) = ranks.any([not has_own_weights])
    has_values = not (lacks_weights or is_pinned)
    check_job(inventory.shared, ranks, is_ddp=wrapped is not model, has_values=has_values)

    directory = folder if folder and folder.is_dir() else None
    state = offered_state(inventory, run, ranks, directory, has_weights=not lacks_weights)
    if isinstance(state, StateShard) and directory and not (directory / START_FILE).exists():
        warn("fetching the pinned weights; a member that has them must be online")
    return state


def check_agreed(model: nn.Module, state: AgreedState, run: RunSpec, ranks: Ranks) -> None:
    """Raise ConfigError if the node's state must not be loaded into a model. Collective."""
    # A continued run pins what its parent has trained, which no script builds by itself.
    if run.task.weights and not run.parent:
        inventory = ModelInventory.of(model)
        ranks.lead(lambda: check_pinned_constants(inventory, state))
