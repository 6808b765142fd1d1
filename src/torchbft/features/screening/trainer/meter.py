"""Measure a round's candidates on this member's own model and data.

Shape suffix: N updates.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial

import numpy as np
from torch import Tensor

from torchbft.features.scoring.trainer.backoff import Backoff
from torchbft.features.scoring.trainer.batches import DrawnBatch
from torchbft.features.scoring.trainer.loop_gradients import borrowing_gradients, freeing_gradients
from torchbft.features.scoring.trainer.loss_call import describe_error
from torchbft.features.scoring.trainer.probe import LossProbe
from torchbft.features.scoring.trainer.self_test import TRIES
from torchbft.features.screening.trainer.approximation import ApproximateModel
from torchbft.features.screening.trainer.gradient import take_gradient
from torchbft.features.screening.trainer.gradient_check import gradient_error, keeps_graph
from torchbft.features.screening.trainer.slopes import UpdateMatrix
from torchbft.pytorch.classes.hook import without_priors
from torchbft.pytorch.extensions.attribution import has_tripped_assertion
from torchbft.pytorch.extensions.training_state import changeable_parameters
from torchbft.pytorch.round.model_sync import Origin, checksum, load_tensor
from torchbft.pytorch.sharding.box import Box
from torchbft.pytorch.sharding.whole import WholeTensor, assemble, scatter_, shards_of
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import fsdp_modules, local_values
from torchbft.tensors.exact import Array
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

BLANK_SCALE = 1e-3
"""Zeros would not do: a model may divide by a weight's norm, or assert its sign."""


@dataclass(frozen=True, eq=False)
class Approximation:
    """An approximate model. Unless it ``is_everywhere``, only rank 0 has it."""

    model: ApproximateModel | None
    is_everywhere: bool = False


Model = AgreedState | Approximation


@dataclass(frozen=True, eq=False)
class MeasuredRound:
    """One rank's view of a round.

    Attributes:
        authors: Those of the accepted updates, in order.
        f: How many of the updates may be Byzantine.
        layout: Stores the tensors in which the models can differ from the trainer's.
        matrix: The updates, or None on a rank that cannot read their files.
        build: Returns the state without some authors' updates. Collective.
        approximate: Returns an approximation of that, if there is one. Collective.
    """

    authors: tuple[str, ...]
    f: int
    base: AgreedState
    candidate: AgreedState
    layout: StateLayout
    matrix: UpdateMatrix | None
    build: Callable[[tuple[str, ...]], AgreedState]
    approximate: Callable[[tuple[str, ...]], Approximation | None]


class CandidateMeter(LossProbe):
    """Loads states into the borrowed model, and measures them. With ranks, it is collective."""

    needs_equal_batches = True  # for their standard error, and batch normalization
    uses_running_statistics = True

    _stored: dict[str, Tensor] | None = None
    """The model's tensors, while they are borrowed."""
    _loaded: Model | None = None
    _loaded_checksums: Sequence[int] | None = None
    """None where loading the weights again costs no more than checking them."""
    _is_gradient_checked = False
    _uses_backward = False

    @cached_property
    def _failed_gradients(self) -> Backoff:
        return Backoff(self._member.current_round if self._member else int)

    @cached_property
    def _loan(self) -> ExitStack:
        return ExitStack()

    @property
    def _is_idle(self) -> bool:
        return self._member is not None and self._member.awaits_weights()

    @contextmanager
    def lending(self) -> Iterator[None]:
        """Let steps borrow the model. Afterwards put back all that the trainer still needs."""
        try:
            with self._loan:
                yield
                self._forget_if_changed()
        finally:
            if self._stored is not None and self._member is not None and self._is_idle:
                state = self._loaded if isinstance(self._loaded, AgreedState) else None
                self._member.on_overwritten(self._stored.keys(), state)
            self._stored = None
            self._loaded = None

    def _tensors(self, measured: MeasuredRound) -> dict[str, Tensor]:
        if self._stored is None or self._stored.keys() != measured.layout.slices.keys():
            loan = self._borrowed(measured.layout, keeps_weights=not self._is_idle)
            self._stored = self._loan.enter_context(loan)
        return self._stored

    @contextmanager
    def _sharing_state(self) -> Iterator[None]:
        """Search for the script's state once for several calls, unless the job pauses."""
        with ExitStack() as stack:
            stack.enter_context(self._call.saving())
            self._loan.callback(stack.close)
            yield

    @standard_tensor_defaults()
    def _load(self, measured: MeasuredRound, model: Model) -> None:
        tensors = self._tensors(measured)
        if self._loaded is model:
            with self._ranks.together():
                self._forget_if_changed()
        if all(self._ranks.gather(self._loaded is model)):
            return
        self._loaded = None
        if isinstance(model, Approximation):
            self._load_approximation(model, tensors)
        else:
            self._load_state(model, tensors)
        with self._ranks.together():
            is_cheap = isinstance(model, AgreedState) and all(x.is_cpu for x in tensors.values())
            self._loaded_checksums = None if is_cheap else self._checksums()
            self._loaded = model

    def _load_state(self, state: AgreedState, tensors: Mapping[str, Tensor]) -> None:
        with self._ranks.together():
            for name, tensor in tensors.items():
                load_tensor(Origin(state), name, tensor)

    def _load_approximation(
        self, approximation: Approximation, tensors: Mapping[str, Tensor]
    ) -> None:
        model = approximation.model

        def values(name: str) -> Tensor:
            assert model is not None, "this is rank 0"
            return model.value(name, local_values(tensors[name]).device).cpu()

        remaining = dict(tensors)
        if approximation.is_everywhere and model is not None:
            with self._ranks.together():
                remaining = {name: x for name, x in tensors.items() if not model.load_(name, x)}
        scatter_(self._ranks, remaining, values)

    def _forget_if_changed(self) -> None:
        """A loss may clamp or normalize trained weights in place."""
        checksums = self._loaded_checksums
        if self._loaded and (
            checksums is None or has_tripped_assertion() or self._checksums() != checksums
        ):
            self._loaded = None

    def _checksums(self) -> list[int]:
        return [checksum(x) for x in (self._stored or {}).values() if x.requires_grad]

    def _losses(
        self, measured: MeasuredRound, model: Model | None, batches: Sequence[DrawnBatch]
    ) -> list[float]:
        """Return a model's loss on each batch, which is infinite if it cannot be computed."""
        if model is None:
            return [math.inf] * len(batches)
        self._load(measured, model)
        return self._call.losses(batches)

    def _blank_losses(self, measured: MeasuredRound, batches: Sequence[DrawnBatch]) -> list[float]:
        """Return the losses of a model that knows nothing: the old one, with tiny parameters."""
        self._loaded = None
        tensors = self._tensors(measured)
        self._load_state(measured.base, tensors)
        for name, tensor in tensors.items():
            if measured.layout.specs[name].kind == "parameter":
                local_values(tensor).mul_(BLANK_SCALE)
        with without_priors(self._model):  # at a site with one class, the prior alone has no loss
            return self._call.losses(batches)

    def _slopes(
        self, measured: MeasuredRound, state: AgreedState, batch: DrawnBatch
    ) -> Generator[None, None, tuple[float, list[float]]]:
        """Return a state's loss on one batch, and how it changes with more of each update."""
        failure = ""
        if self._can_take_gradient():
            found = self._slopes_by_gradient(measured, state, batch)
            if not isinstance(found, str):
                return found
            failure = found
        (loss,) = self._losses(measured, state, [batch])
        if not math.isfinite(loss):
            return loss, []
        if failure:
            self._give_up_gradient(failure)
        moved_losses = yield from self._moved_losses(measured, state, batch)
        return loss, [(moved - loss) * len(moved_losses) for moved in moved_losses]

    def _can_take_gradient(self) -> bool:
        """Opacus would record the backward pass, and FSDP2 add it to a half-accumulated one."""
        is_private = self._member is not None and self._member.is_private
        if is_private or not self._failed_gradients.is_due:
            return False
        may_accumulate = self._run.training.accumulate > 1 and not self._is_idle
        return not (may_accumulate and fsdp_modules(self._model))

    def _give_up_gradient(self, reason: str) -> None:
        self._is_gradient_checked = False
        self._failed_gradients.note_failure()
        self._warn(
            f"this member judges without a gradient for now, because {reason}. A check then takes"
            " one more forward pass for each member"
        )

    def before_job(self) -> None:
        """Check the gradient, unless that has passed or has failed recently."""
        if self._is_gradient_checked or not self._can_take_gradient():
            return
        model = self._model
        with freeing_gradients(model), borrowing_gradients(model.parameters()) as spare:
            try:
                failure = self._check_gradient(spare)
            except Exception as error:  # noqa: BLE001  (forward passes may still work)
                failure = f"testing it raises {describe_error(error)}"
        if failure:
            self._give_up_gradient(failure)
        else:
            self._is_gradient_checked = True

    def _check_gradient(self, spare: Mapping[Tensor, Tensor]) -> str:
        """Choose a way to take the gradient. If none is right, return what the first got wrong."""
        call = self._call
        call.watched = changeable_parameters(self._model)
        parameters = {str(index): parameter for index, parameter in enumerate(call.watched)}
        for number in range(TRIES):  # on a batch with a loss of 0, any gradient would pass
            batches, losses = self._draw_usable(1, b"gradient" + bytes(number))
            if losses != [0.0]:
                break
        if not batches:
            return "it has no finite loss to test one on"
        (batch,) = batches
        # With other ranks, ``backward`` would run DDP's hooks, and FSDP2 expects one.
        is_single = self._ranks.size == 1 and not call.is_alone and not fsdp_modules(self._model)
        if is_single and keeps_graph(call, batch):
            return (
                "its loss leaves a tensor where torchbft cannot remove it, such as in a library's"
                " list of auxiliary losses. Skip or undo that while torchbft.is_judging()"
            )
        failures = []
        for uses_backward in (False, True) if is_single else (False,):
            found = take_gradient(call, batch, parameters, uses_backward=uses_backward, spare=spare)
            failure = (
                found if isinstance(found, str) else gradient_error(call, batch, parameters, found)
            )
            if not failure:
                self._uses_backward = uses_backward
                return ""
            failures.append(failure)
            del found  # or the device would hold two gradients
        return failures[0]

    def _slopes_by_gradient(
        self, measured: MeasuredRound, state: AgreedState, batch: DrawnBatch
    ) -> tuple[float, list[float]] | str:
        """Return why there is no gradient instead, if so."""
        ranks = self._ranks
        matrix = measured.matrix
        self._load(measured, state)
        tensors = self._tensors(measured)
        names = ranks.broadcast(matrix.parameters if matrix else [])
        parameters = {name: tensors[name] for name in names}
        with borrowing_gradients(parameters.values()) as spare:
            found = take_gradient(
                self._call, batch, parameters, uses_backward=self._uses_backward, spare=spare
            )
            if isinstance(found, str):
                return found
            self._failed_gradients.reset()
            if not math.isfinite(found.loss):
                return math.inf, []
            products_N, squares_N = self._products(measured, found.tensors)
        products_N /= found.scale
        # An update is subtracted from the weights.
        slopes = (-products_N * matrix.factors(np.sqrt(squares_N))).tolist() if matrix else []
        return found.loss, ranks.broadcast(slopes)

    def _products(self, measured: MeasuredRound, gradients: Mapping[str, Tensor]) -> Array:
        """Add up ``UpdateMatrix.products``, each rank for its own boxes if all have the updates."""
        ranks = self._ranks
        matrix = measured.matrix
        shards = shards_of(ranks, gradients)
        terms = [np.zeros((2, len(measured.authors)))]

        def multiply_whole(tensors: dict[str, WholeTensor]) -> None:
            assert matrix is not None, "this is rank 0"
            for name, tensor in tensors.items():
                box = Box(tensor.shape, (0,) * len(tensor.shape), tensor.shape)
                terms.append(matrix.products(name, box, tensor.read))

        if all(ranks.gather(matrix is not None)) and matrix is not None:
            with ranks.together():
                for name, shard in shards.items():
                    box = shard.split.own
                    replicas = shard.split.boxes.count(box)
                    terms.append(matrix.products(name, box, shard.read) / replicas)
        else:
            assemble(ranks, shards, multiply_whole)
        sums: Array = np.sum(ranks.gather(np.sum(terms, axis=0).tolist()), axis=0)
        return sums

    def _moved_losses(
        self, measured: MeasuredRound, state: AgreedState, batch: DrawnBatch
    ) -> Generator[None, None, list[float]]:
        """Return the loss after one more share of each update. Rank 0 computes the weights."""
        ranks = self._ranks
        matrix = measured.matrix
        count = len(measured.authors)
        factors_N = ranks.lead(lambda: matrix.factors(matrix.norms()) if matrix else None)

        def values(row: int, name: str) -> Tensor:
            if matrix is None or factors_N is None or name not in matrix.parameters:
                return state.value(name)
            return matrix.moved(state.value(name), name, row, factors_N[row] / count)

        losses = []
        for row in range(count):
            yield
            self._loaded = None
            scatter_(ranks, self._tensors(measured), partial(values, row))
            losses += self._call.losses([batch])
        return losses
