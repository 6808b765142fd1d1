"""Evaluate other weights on a member's own model and data, as credit and screening do.

In a member of several ranks, rank 0 reads the files and scatters the weights. Every data-parallel
rank then evaluates its share of each batch.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace

import torch
from torch import Tensor, nn

from torchbft.features.scoring.trainer.batches import BatchSource, DrawnBatch
from torchbft.features.scoring.trainer.device_faults import DeviceFaults
from torchbft.features.scoring.trainer.loop_gradients import freeing_gradients
from torchbft.features.scoring.trainer.loss_call import LossCall
from torchbft.features.scoring.trainer.self_test import (
    TRIES,
    Inability,
    precision_warning,
    run_self_test,
)
from torchbft.primitives.digests import sha256
from torchbft.primitives.printable import printable
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.assignment import Slice
from torchbft.pytorch.extensions.attribution import has_tripped_assertion
from torchbft.pytorch.extensions.base import JoinedMember, LossFunction
from torchbft.pytorch.extensions.observed_loop import JudgedData, ObservedLoop
from torchbft.pytorch.extensions.training_state import SavedValues
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import encode_header
from torchbft.tensors.compression import get_codec
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import reshard
from torchbft.tensors.files import state_file
from torchbft.tensors.layout import StateLayout, local_tensors
from torchbft.tensors.state import AgreedState


class LossProbe(ABC):
    """Borrows the trainer's model to measure losses. With ``ranks``, its methods are collective.

    Args:
        run: The run.
        model: The trainer's model, without a DDP wrapper.
        loss: The loss function.
        feed: The data to draw from, in batches of one rank's size.
        initial_values: The values of the frozen tensors, on rank 0.
        ranks: The processes that score together.
        share: (index, count) of this process among those that evaluate different samples.
        member: The member whose model it is, if that has joined a run.

    Attributes:
        needs_equal_batches: Leave out a small dataset's last, incomplete batch.
        uses_running_statistics: Layers that have them use them, as the finished model will.
        faults: The assertions that judging has tripped on the device.
        inability: Why a job has given no result. The caller resets it.
    """

    needs_equal_batches = False
    uses_running_statistics = False

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        loss: LossFunction,
        feed: JudgedData,
        initial_values: Mapping[str, Tensor],
        ranks: Ranks | None = None,
        share: tuple[int, int] = (0, 1),
        member: JoinedMember | None = None,
    ) -> None:
        self._run = run
        self._model = model
        self._initial_values = initial_values
        self._codec = get_codec(run.aggregation.codec)
        self._ranks = ranks or Ranks()
        self._member = member
        self._source = BatchSource(feed, self._ranks, share, self.needs_equal_batches)
        loop = (member and member.loop) or ObservedLoop(run, model, share[1], {})
        self._call = LossCall(model, loss, self._ranks, loop, self.uses_running_statistics)
        place = (member.folder, member.current_round) if member else ()
        self.faults = DeviceFaults(self._ranks, *place)
        self._call.checks_operands = self.faults.has_any
        self._call.is_alone = member is not None and member.node.ranks.size > self._ranks.size
        self.inability: Inability | None = None

    def test(self, feeds: Sequence[JudgedData]) -> Inability | None:
        """Choose the first feed with which the loss works, or return why there is none."""
        sources = [replace(self._source, feed=feed) for feed in feeds]
        is_private = self._member is not None and self._member.is_private
        with freeing_gradients(self._model):
            found = run_self_test(self._call, sources, allows_gradients=not is_private)
        if isinstance(found, Inability):
            return found
        self._source = found
        if warning := precision_warning(self._call):
            self._warn(warning)
        return None

    def before_job(self) -> None:  # noqa: B027  (most probes have no further test)
        """Run the tests that are due, on the trainer's own weights."""

    def _warn(self, text: str) -> None:
        if self._member is not None:
            self._member.warn(printable(text))

    @abstractmethod
    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's request."""

    def lending(self) -> AbstractContextManager[object]:
        """Return the context of consecutive steps of a job. See ``JobRunner.register``."""
        return nullcontext()

    def _scaled(self, batches: int) -> int:
        """Return how many of this member's batches hold as much as so many of the run's."""
        size = self._source.feed.batch_size * self._source.share[1]
        return batches * max(self._run.training.batch_size // size, 1)

    def _draw_usable(
        self, count: int, seed: bytes, trained: Sequence[Slice] = ()
    ) -> tuple[list[DrawnBatch], list[float]]:
        """Return batches on which the loaded weights have a finite loss, and those losses."""
        usable: list[DrawnBatch] = []
        losses: list[float] = []
        for _ in range(TRIES):
            drawn = self._source.draw(count, seed, trained)
            found = self._call.losses(drawn)
            usable += (x for x, loss in zip(drawn, found, strict=True) if math.isfinite(loss))
            losses += filter(math.isfinite, found)
            count = found.count(math.inf)
            if not count:
                break
            seed = sha256("judge/again", seed)
        return usable, losses

    def _note_useless_loss(self) -> None:
        fault = self._call.fault
        self.inability = Inability("raises" if fault else "no-signal", fault)

    @standard_tensor_defaults()
    def _with_trainable(self, base: AgreedState | None, more: Iterable[str] = ()) -> AgreedState:
        """Return a state that also stores the tensors that this member trains, and ``more``."""
        assert base is not None, "this is rank 0"
        live = base.layout.tensors_of(self._model)
        trainable = {name for name, tensor in live.items() if tensor.requires_grad}
        return base.select(trainable.union(base.layout.slices, more))

    def _shared_layout(self, base: AgreedState | None) -> StateLayout:
        """Return the layout of rank 0's state, on every rank."""
        header = self._ranks.broadcast_bytes(encode_header(base) if base else b"")
        return base.layout if base else state_file.decode(header).header.layout

    @contextmanager
    def _borrowed(
        self, layout: StateLayout, *, keeps_weights: bool = True
    ) -> Iterator[dict[str, Tensor]]:
        """Yield the model's stored tensors, and afterwards put their values back.

        Without ``keeps_weights``, its stored parameters stay as the caller leaves them.
        """
        with self._ranks.together():
            reshard(self._model)
            live = layout.tensors_of(self._model)
            stored = {spec.name: live[spec.name] for spec in layout.tensors}
            needed = (spec for spec in layout.tensors if keeps_weights or spec.kind != "parameter")
            saved = SavedValues(stored[spec.name] for spec in needed)
            followers = (tensor for tensor in stored.values() if not tensor.requires_grad)
            self._call.watched = [*followers, *local_tensors(self._model, layout.local).values()]
        with torch.no_grad(), freeing_gradients(self._model):
            try:
                yield stored
            finally:
                if not has_tripped_assertion():
                    reshard(self._model)
                    saved.restore()
