"""Keeps one faulty rank from choosing the others' model through anything but its gradients.

torch's own code trusts every rank. What DDP broadcasts, every rank has too, so the ranks gather all
copies and take one that an honest rank vouches for. What only one rank computes cannot be checked,
and is rejected unless the user opts out (``trust.py``).

Shapes: N ranks, D elements, B elements of a block.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future as ThreadFuture

import torch
import torch.distributed as dist
from torch import Tensor

from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.callers import Synced, find_synced, find_unprotected, initial_parameters
from torchbft.distributed.collective_calls import CollectiveCalls
from torchbft.distributed.host import CallResult
from torchbft.distributed.trust import Trust, is_trusted, refusal
from torchbft.distributed.work import Step, write_tensor
from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.faults import FaultModel
from torchbft.tensors.exact import spans

COMPARED_BYTES = 1 << 20
"""Larger tensors are compared by their digests first, and not sent if those are equal."""

OUTLIER_FACTOR = 100.0
"""A rank is named if it is so many times as far from the median as n − f ranks are. The result does
not depend on it."""

COUNT_FACTOR = 8
"""A rank's tokens count up to so many times the (f + 1)th largest number. So uneven batches keep
their exact total, and faulty ranks shrink the loss by less than this."""

_REMEDIES = {
    Trust.RANK_0: 'pass accelerator_config={"dispatch_batches": False} to TrainingArguments, or'
    " dispatch_batches=False to DataLoaderConfiguration",
    Trust.SHARDS: "use DistributedDataParallel with the whole model, and ordinary BatchNorm",
    Trust.OPTIMIZER: "use an optimizer that updates all weights at every rank",
    Trust.GRADIENTS: "use DDP's default reducer and hook, without compiled autograd",
}


class Guards:
    """The guards of one group. They do nothing in a job that is too small to tolerate a fault."""

    def __init__(self, group: CollectiveCalls) -> None:
        self._group, self._faults = group, FaultModel(group.size())
        world = dist.group.WORLD
        ranks = world.size() if isinstance(world, CollectiveCalls) else group.size()
        self._is_active = group.size() > 1 and FaultModel(max(ranks, group.size())).f > 0
        self._active_ranks: ThreadFuture[CallResult] | None = None
        self._compared: weakref.ref[Tensor] | None = None

    def check_caller(self, tensor: Tensor) -> None:
        """Raise ConfigError if the code that sends this tensor would train with it unchecked."""
        found = find_unprotected(tensor) if self._is_active else None
        if found is not None and not is_trusted(found[0]):
            what = f"{found[1]}, so one faulty rank could ruin the model of all"
            raise refusal(found[0], what, _REMEDIES[found[0]])

    def check_tolerance(self) -> None:
        """Raise ConfigError if a subgroup is too small to protect the gradients of its job."""
        if self._is_active and not self._faults.f and not is_trusted(Trust.GRADIENTS):
            what = f"gradients are averaged among {self._faults.n} ranks, which tolerate no fault"
            raise refusal(Trust.GRADIENTS, what, "give DDP a group of at least 4 ranks")

    def bound_counts(self, rows: list[Tensor | None]) -> list[Tensor | None]:
        """Limit the numbers of tokens by which all ranks divide their loss. None is no number."""
        counts = sorted((int(row) for row in rows if row is not None), reverse=True)
        most = COUNT_FACTOR * max(counts[self._faults.f], 1)
        bounded = list(rows)
        for rank, row in enumerate(rows):
            if row is not None and not 0 <= int(row) <= most:
                bounded[rank] = row.clamp(0, most)
                note = f"rank {rank}'s number of tokens is far from the others', and is limited"
                self._group.warn_once(UserWarning(note))
        return bounded

    # join()

    def count_active(self, flag: Tensor) -> Step:
        """Count the ranks that still have inputs. DDP may divide by it, so each counts once."""

        def write(outcome: CallResult) -> None:
            share = _count_positive(outcome) / len(outcome.rows)
            write_tensor(flag, torch.tensor([share * self._faults.n], dtype=flag.dtype))

        self._active_ranks = self._gather(flag)
        return Step(self._active_ranks, write)

    def end_join(self) -> None:
        """Forget the count. With ``throw_on_early_termination``, no step has uneven inputs."""
        self._active_ranks = None

    def is_uneven(self) -> bool:
        """Return whether only some ranks have inputs. Raises ConfigError unless trusted."""
        pending = self._active_ranks
        if pending is None or pending.exception() is not None:
            return False
        outcome = pending.result()
        if not 0 < _count_positive(outcome) < len(outcome.rows):
            return False
        if self._is_active and not is_trusted(Trust.JOIN):
            self.end_join()
            names = self._group.members.names
            done = [names.index(name) for name, row in outcome.rows.items() if not row > 0]
            what = (
                f"ranks {done} report that they have no more inputs, and join() would let the"
                " remaining ranks choose the model of all"
            )
            remedy = "give all ranks equally many batches, or pass throw_on_early_termination=True"
            raise refusal(Trust.JOIN, what, remedy)
        return True

    # DDP's broadcasts

    def synchronize(self, tensor: Tensor) -> Step | None:
        """Start what replaces a broadcast by DDP, or return None for any other broadcast."""
        synced = find_synced() if self._is_active else None
        if synced is None or self.is_uneven() or not self._faults.f:
            return None
        if is_trusted(Trust.JOIN if synced is Synced.FINAL_MODEL else Trust.RANK_0):
            return None
        if synced is Synced.LAYOUT:
            return Step(_finished(self._common_layout(tensor)), lambda x: write_tensor(tensor, x))
        if synced is Synced.INITIAL_MODEL:
            self._compare_parameters(initial_parameters())
        if tensor.nbytes > COMPARED_BYTES:
            digests = self._digests([tensor])
            if len(digests) == self._faults.n and len({*digests.values()}) == 1:
                return Step(_finished(None))
        return Step(self._gather(tensor), lambda outcome: self._write_median(tensor, outcome))

    def _compare_parameters(self, parameters: Sequence[Tensor]) -> None:
        """Require n − f ranks to have rank 0's parameters, which are then their median.

        Nothing tells a faulty rank 0 from one that alone has loaded a checkpoint, or drawn weights.
        """
        if not parameters or (self._compared is not None and self._compared() is parameters[0]):
            return  # DDP sends them in several buckets
        digests = self._digests(parameters)
        others = [rank for rank, digest in digests.items() if digest != digests.get(0)]
        if len(digests) - len(others) < self._faults.quorum:
            raise refusal(
                Trust.RANK_0,
                f"the weights of ranks {others} differ from those of rank 0, and DDP would replace"
                " them unchecked",
                "call torch.manual_seed with one seed, or load one checkpoint, at every rank before"
                " you wrap the model",
            )
        self._compared = weakref.ref(parameters[0])

    def _common_layout(self, tensor: Tensor) -> Tensor:
        rows = list(self._gather(tensor).result().rows.values())
        values = [bytes(arithmetic.as_bytes(row)) for row in rows]
        ((value, count),) = Counter(values).most_common(1)
        if count < self._faults.one_honest:
            what = (
                "the ranks differ in their parameters' shapes, or in the order of their gradients"
            )
            raise refusal(Trust.RANK_0, what, "run the same model in the same order at every rank")
        return rows[values.index(value)].clone()

    def _write_median(self, tensor: Tensor, outcome: CallResult) -> None:
        rows = [
            torch.view_as_real(x).view(-1) if x.is_complex() else x for x in outcome.rows.values()
        ]
        median_D, distances_N = _median(rows)
        usual = distances_N.kthvalue(self._faults.quorum).values
        for name, is_far in zip(outcome.rows, distances_N > OUTLIER_FACTOR * usual, strict=True):
            if is_far:
                rank = self._group.members.names.index(name)
                note = (
                    f"rank {rank}'s buffers or weights are far from the others', and are outvoted"
                )
                self._group.warn_once(UserWarning(note))
        write_tensor(tensor, median_D)

    def _digests(self, tensors: Sequence[Tensor]) -> dict[int, bytes]:
        """Return each rank's digest of these tensors, without the ranks that are excluded."""
        digest = b""
        for tensor in tensors:
            data = arithmetic.as_bytes(arithmetic.flatten_to_cpu(tensor))
            digest = blake3_digest("backend/state", digest, data)
        rows = self._gather(torch.frombuffer(bytearray(digest), dtype=torch.uint8)).result().rows
        names = self._group.members.names
        return {names.index(name): bytes(arithmetic.as_bytes(row)) for name, row in rows.items()}

    def _gather(self, tensor: Tensor) -> ThreadFuture[CallResult]:
        sent = arithmetic.flatten_to_cpu(tensor)
        is_known = sent.dtype in arithmetic.DTYPES.values()
        sent = sent if is_known else sent.view(torch.uint8)
        return self._group.call(self._group.spec("all_gather", "gather", sent), sent)


def _count_positive(outcome: CallResult) -> int:
    return sum(bool(row > 0) for row in outcome.rows.values())


def _finished[T](value: T) -> ThreadFuture[T]:
    future: ThreadFuture[T] = ThreadFuture()
    future.set_result(value)
    return future


def _median(rows: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the coordinate-wise median (D,), and each row's largest distance from it (N,).

    Each value lies between two honest ones. NaN counts as the largest value.
    """
    count, median_D = len(rows), torch.empty_like(rows[0])
    distances_N = torch.zeros(count, dtype=torch.float64, device="cpu")
    for span in spans(len(median_D), arithmetic.COLUMNS):
        block_NB = torch.stack([row[span] for row in rows])
        sorted_NB = block_NB.sort(dim=0, stable=True).values
        median_B, above_B = sorted_NB[(count - 1) // 2], sorted_NB[count // 2]
        if median_B.is_floating_point():  # the lower one alone would drift down, step by step
            median_B = torch.where(median_B == above_B, median_B, median_B / 2 + above_B / 2)
        median_D[span] = median_B
        errors_NB = (block_NB.double() - median_B.double()).abs().nan_to_num(torch.inf)
        distances_N = distances_N.maximum(errors_NB.masked_fill(block_NB == median_B, 0).amax(1))
    return median_D, distances_N
