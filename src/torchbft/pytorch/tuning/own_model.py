"""Tune a member's model after its run, with the loss, data and optimizers of that run."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.console import report_if_slow
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.wording import plural
from torchbft.pytorch.classes.hook import folded_biases, has_prior, tuning
from torchbft.pytorch.data import Batch, MapStyle, is_map_style
from torchbft.pytorch.driver import LoopDriver
from torchbft.pytorch.extensions.base import LossMeasure
from torchbft.pytorch.extensions.observed_loop import DataChoice
from torchbft.pytorch.loading.recent_batches import copy_batch
from torchbft.pytorch.loading.rehearsal import Rehearsal, own_data
from torchbft.pytorch.round.optimizers.optimizer_state import hookables
from torchbft.pytorch.round.optimizers.peak_rates import PeakRates
from torchbft.pytorch.tuning.copies import copy_model, is_faithful
from torchbft.pytorch.tuning.lacking import count_lacking
from torchbft.pytorch.tuning.retention import retaining_loss
from torchbft.pytorch.tuning.samples import Samples
from torchbft.pytorch.tuning.search import (
    MAX_STEPS,
    Search,
    blind_spot,
    changing_tensors,
    load_tensors,
    search,
)
from torchbft.pytorch.tuning.stored import save_tuned

RATE_SHARE = 0.3
"""The share of the run's highest learning rate. One site's gradients are noisier."""
MAX_SCANNED_BATCHES = 1000
"""A class that is in none of so many batches is too rare for tuning to keep it."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class OwnModel:
    """A site's model after ``Swarm.tune``. Its text says whether tuning helped.

    Attributes:
        model: A copy of the agreed model in evaluation mode, with the tuned weights if they are
            better. It shares the frozen parameters and the class prior with the agreed one.
        is_tuned: Whether they are. Such a model is not signed.
        steps: The steps that gave the lowest held-out loss.
        agreed_loss: The agreed model's loss on the held-out samples.
        tuned_loss: The lowest that tuning has reached there.
        doubt: Why the held-out samples cannot show whether tuning helps, and the remedy, or empty.
            The agreed weights are then kept.
    """

    model: nn.Module
    is_tuned: bool
    steps: int
    agreed_loss: float
    tuned_loss: float
    doubt: str = ""

    def __str__(self) -> str:
        losses = (
            f"on the samples held out from tuning, the loss is {self.agreed_loss:.4g} with the"
            f" agreed model and {self.tuned_loss:.4g}"
        )
        if self.is_tuned:
            return f"tuned for {plural(self.steps, 'step')}: {losses} with the tuned one"
        if not math.isfinite(self.agreed_loss):
            return "kept the agreed model: its loss is NaN or infinite on the held-out samples"
        kept = f"kept the agreed model: {losses} at best after tuning"
        if self.tuned_loss >= self.agreed_loss:
            return kept
        if self.doubt:
            return f"{kept}, but {self.doubt}"
        return f"{kept}, which is within the noise"


def tune(
    driver: LoopDriver,
    how: LossMeasure | None,
    train_set: MapStyle | None,
    held_out: MapStyle | None,
    max_steps: int,
) -> OwnModel:
    """See ``Swarm.tune``. ``how`` is what ``score_with`` got."""
    _check(driver, max_steps)
    if how is None:
        why = driver.observed.why_no_loss or "it has no loss"
        raise _cannot_tune(why, "call score_with(loss_fn) first")
    data = _training_data(driver, train_set)
    training, held = _samples(data, how, held_out)
    driver.finish()
    model = driver.model
    device = next(model.parameters()).device

    def loss(batch: Batch) -> Tensor | float:
        for module in driver.held_in_eval:
            module.training = False
        with ExitStack() as stack:
            for kind, dtype in driver.observed.autocast.items():
                stack.enter_context(torch.autocast(kind, dtype))
            return how.loss(model, copy_batch(batch, device))

    batch_size = data.batch_size or driver.run.training.batch_size
    # A framework's wrapper would expect the framework's backward pass.
    optimizers = [own for each in driver.optimizers for own in hookables(each) or [each]]
    with _slower(driver.rates), report_if_slow("tuning"):
        tuned, found, doubt = tune_copy(
            model, loss, optimizers, training, held, batch_size, max_steps, is_seen=held_out is None
        )
    weights = {} if doubt else found.weights
    if driver.folder is not None:
        state = driver.cycle.position.state
        save_tuned(driver.folder, driver.run, state, weights, folded_biases(tuned))
    if weights and not is_faithful(tuned, model, lambda: loss(held.parts(batch_size)[0])):
        why = "a copy of its model still computes with the original's weights"
        raise _cannot_tune(why, "run torchbft export --tuned, and load that into a new model")
    losses = found.agreed_loss, found.tuned_loss
    own = OwnModel(tuned, bool(weights), found.steps, *losses, doubt)
    _log.warning("%s", own)
    if (rehearsal := Rehearsal.active) is not None:
        rehearsal.has_tuned = True
        rehearsal.tuned = own.model if own.is_tuned else None
        rehearsal.loss_spread = found.loss_spread
    return own


def tune_copy(
    model: nn.Module,
    loss: Callable[[Batch], Tensor | float],
    optimizers: Sequence[Optimizer],
    training: Samples,
    held_out: Samples,
    batch_size: int,
    max_steps: int = MAX_STEPS,
    *,
    is_seen: bool = True,
) -> tuple[nn.Module, Search, str]:
    """Return the better model, the search, and any doubt for which that is the agreed one.

    ``is_seen`` says that the run has trained on the held-out samples.
    """
    tuned = copy_model(model).eval()  # until the search has ended, it is the agreed model
    retaining = partial(retaining_loss, model, tuned, loss)
    with tuning(model):
        found = search(model, retaining, optimizers, training, held_out, batch_size, max_steps)
    doubt = _forgetting(model, loss, training, batch_size) if found.weights else ""
    if is_seen:
        doubt = doubt or blind_spot(model, found)
    load_tensors(tuned, found.weights if found.weights and not doubt else changing_tensors(model))
    return tuned, found, doubt


def _forgetting(
    model: nn.Module, loss: Callable[[Batch], Tensor | float], training: Samples, batch_size: int
) -> str:
    """Return why tuning would unlearn what the others have taught, if so. A prior prevents that."""
    if has_prior(model):
        return ""
    count = min(math.ceil(len(training.positions) / batch_size) + 1, MAX_SCANNED_BATCHES)
    lacking = count_lacking(model, loss, lambda: islice(training.endless(batch_size), count))
    if not lacking:
        return ""
    return (
        f"this site has hardly any samples of {lacking:,} of the classes, which tuning would"
        " forget. To tune, add torchbft.ClassPrior(model, train_labels) before join"
    )


def _cannot_tune(why: str, hint: str) -> MisuseError:
    return MisuseError(f"this member cannot tune: {why}", where="tune", hint=hint, code="no-tuning")


def _check(driver: LoopDriver, max_steps: int) -> None:
    if not (driver.cycle.over or driver.cycle.phase.has_left):
        raise _cannot_tune("its run is still in progress", "call tune after the loop")
    if driver.cycle.script.is_private:
        hint = "train a copy with your own private optimizer, whose accountant counts the steps"
        raise _cannot_tune("it trains with differential privacy, and tuning adds no noise", hint)
    if driver.ranks.size > 1:
        hint = "once the run has finished, start the script again as one process"
        raise _cannot_tune(f"it has {driver.ranks.size} processes", hint)
    if not (isinstance(max_steps, int) and max_steps >= 1):
        raise _cannot_tune(f"max_steps is {max_steps!r}", "pass an integer of at least 1")


def _training_data(driver: LoopDriver, train_set: MapStyle | None) -> DataChoice:
    data = driver.observed.training
    if train_set is None and not driver.observed.reads_whole_dataset:
        why = "its loop reads a stream, its own batches, or only a part of a dataset"
        raise _cannot_tune(why, "pass a map-style dataset as train_set")
    return data if train_set is None else data._replace(dataset=own_data(train_set))


def _samples(data: DataChoice, how: LossMeasure, held_out: MapStyle | None) -> tuple[Samples, ...]:
    """Return the samples to train on, and those to stop by."""
    for name, given in (("train_set", data.dataset), ("held_out", held_out)):
        is_container = isinstance(given, tuple | str | Mapping)  # as of inputs and targets
        if given is not None and (is_container or not (is_map_style(given) and len(given))):
            what = f"{name} is a {type(given).__name__} without samples to index"
            raise _cannot_tune(what, "pass a map-style dataset, such as TensorDataset(x, y)")
    training = Samples.all_of(data.dataset, data.collate)
    if held_out is None:
        return training.split()
    return training, Samples.all_of(held_out, how.collate or data.collate)


@contextmanager
def _slower(rates: PeakRates) -> Iterator[None]:
    """Set constant rates. A schedule may have begun or ended at 0."""
    with ExitStack() as stack:
        for group, rate in zip(rates.groups(), rates.highest(), strict=True):
            if rate:
                stack.callback(group.update, lr=group["lr"])
                group["lr"] = RATE_SHARE * rate
        yield
