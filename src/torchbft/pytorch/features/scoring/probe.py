"""Evaluate other weights on a member's own model and data, as credit and screening do.

In a member of several ranks, rank 0 reads the files and scatters the weights. Every data-parallel
rank then evaluates its share of each batch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import numpy as np
import torch
from torch import Tensor, nn

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.assignment import Slice, sample_indices
from torchbft.pytorch.data import Batch, Feed
from torchbft.pytorch.features.attribution import blaming_sender
from torchbft.pytorch.features.extension import JoinedMember, LossFunction
from torchbft.pytorch.features.training_state import TrainingState
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.randomness import seed_torch
from torchbft.pytorch.sharding.lockstep import aborting_together
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import encode_header
from torchbft.tensors.compression import get_codec
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import reshard
from torchbft.tensors.files import state_file
from torchbft.tensors.layout import StateLayout, local_tensors
from torchbft.tensors.state import AgreedState

CANDIDATES = 8
"""Samples drawn for each one that is needed, so that enough remain outside the round's own."""

WeightedBatches = Sequence[tuple[Batch, float]]
"""One rank's shares of some batches, each with the weight of its loss."""


def draw_positions(samples: int, count: int, seed: bytes, trained: Sequence[Slice]) -> list[int]:
    """Draw ``count`` dataset indices, where possible outside those that the round trained on."""
    random = np.random.default_rng(int.from_bytes(seed, "big"))
    drawn = random.choice(samples, min(CANDIDATES * count, samples), replace=False)
    trained = [part for part in trained if part.samples]
    if trained and all(part.count < samples for part in trained):
        is_trained = np.isin(drawn, np.concatenate([sample_indices(part) for part in trained]))
        drawn = drawn[np.argsort(is_trained, kind="stable")]
    positions: list[int] = drawn[:count].tolist()
    return positions


def seed_number(seed: bytes) -> int:
    """Return a seed for torch's generators."""
    return int.from_bytes(seed[:8], "big") >> 1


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
    """

    needs_equal_batches = False
    uses_running_statistics = False

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        loss: LossFunction,
        feed: Feed,
        initial_values: Mapping[str, Tensor],
        ranks: Ranks | None = None,
        share: tuple[int, int] = (0, 1),
        member: JoinedMember | None = None,
    ) -> None:
        self._run = run
        self._model = model
        self._loss = loss
        self._feed = feed
        self._initial_values = initial_values
        self._codec = get_codec(run.aggregation.codec)
        self._ranks = ranks or Ranks()
        self._share = share
        self._member = member

    @abstractmethod
    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's request."""

    def lending(self) -> AbstractContextManager[object]:
        """Return the context of consecutive steps of a job. See ``JobRunner.register``."""
        return nullcontext()

    def _draw(self, batches: int, seed: bytes, trained: Sequence[Slice]) -> WeightedBatches:
        """Read this rank's share of each batch. The ranks' datasets may differ in size."""
        feed, (index, count), drawn = self._feed, self._share, []
        size = feed.batch_size * count
        total = min(batches * size, *self._ranks.gather(feed.samples))
        if self.needs_equal_batches and total > size:
            total -= total % size
        with self._ranks.together():
            seed_torch(seed_number(seed) + index)  # datasets may augment at random
            positions = draw_positions(feed.samples, total, seed, trained)
            for start in range(0, total, size):
                whole = positions[start : start + size]
                own = whole[index::count]
                weight = len(own) / len(whole) * count / self._ranks.size
                # A rank without samples must still take part in the model's collectives.
                drawn.append((next(feed.batches(own or whole[:1])), weight))
        return drawn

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
        """Yield the model's stored tensors without gradients, and afterwards put the model back.

        Without ``keeps_weights``, its stored parameters stay as the caller leaves them.
        """
        with self._ranks.together():
            live, local = layout.tensors_of(self._model), local_tensors(self._model, layout.local)
            stored = {spec.name: live[spec.name] for spec in layout.tensors}
            changing = [
                *(stored.values() if keeps_weights else ()),
                *(live[spec.name] for spec in layout.frozen if spec.kind != "parameter"),
                *(tensor for tensor in local.values() if not isinstance(tensor, nn.Parameter)),
            ]
            saved = TrainingState(self._model, (), (), changing)
        switched = [x for x in self._model.modules() if x.training and self._needs_eval_mode(x)]
        with torch.no_grad():
            try:
                for module in switched:
                    module.eval()
                for parameter in self._model.parameters():  # in case the loss calls backward
                    parameter.grad = None
                yield stored
            finally:
                for module in switched:
                    module.train()
                saved.restore()

    def _needs_eval_mode(self, module: nn.Module) -> bool:
        # Rank 0 may score alone, or another rank may fail, so no rank must wait for the others.
        if isinstance(module, nn.SyncBatchNorm):
            return True
        return self.uses_running_statistics and "running_mean" in module._buffers

    def _evaluate(
        self, batches: WeightedBatches, seed: int, *, is_foreign: bool
    ) -> tuple[list[float], str]:
        """Return each batch's loss, with the same dropout each time, and any sender's fault."""
        model, ranks = self._model, self._ranks
        own = [0.0] * len(batches)
        fault = ""
        what = "the loss cannot be evaluated"
        seed_torch(seed + self._share[0])
        with ranks.together():
            try:
                with (
                    aborting_together(model, ranks),
                    blaming_sender(what, code="update-not-scorable", is_foreign=is_foreign),
                ):
                    for index, (batch, weight) in enumerate(batches):
                        value = float(self._loss(model, batch))
                        own[index] = weight * value if weight else 0.0
            except DecodeError as error:
                if not is_foreign:
                    raise
                fault = error.what
            finally:
                reshard(model)
        by_rank, faults = zip(*ranks.gather((own, fault)), strict=True)
        losses = [sum(shares) for shares in zip(*by_rank, strict=True)]
        return losses, next(filter(None, faults), "")
