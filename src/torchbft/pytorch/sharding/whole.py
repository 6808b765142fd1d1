"""Let rank 0 read and write sharded tensors as if they were whole, one block at a time.

So the code that encodes an update or writes a file is the same for one process and for many, its
output does not depend on the sharding, and no rank needs memory for a whole tensor.

Shape suffix: B values of one block.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

import torch
from torch import Tensor

from torchbft.pytorch.sharding.box import Split
from torchbft.pytorch.sharding.ranks import Ranks, Request
from torchbft.pytorch.sharding.transfer import copy_, on_host
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import TensorEntry, evict_tensor

MESSAGE_VALUES = 1 << 18
"""Values that are sent, or copied from a device, at a time."""
_READ, _WRITE, _ENCODE = 1, 2, 3


def _unsupported(*_: object) -> Tensor:
    raise NotImplementedError


@dataclass(frozen=True)
class Shard:
    """One rank's box of a tensor.

    Attributes:
        split: Every rank's box.
        dtype: The dtype of the values that are read and written.
        read: Returns a span of the box's flat values, on any device.
        write: Takes a span of the box's flat values, and a CPU tensor for it.
        receivers: Whether each rank gets what rank 0 writes. By default all do.
        encode: Returns a span of the box's flat values as bytes, in a flat CPU tensor.
    """

    split: Split
    dtype: torch.dtype
    read: Callable[[slice], Tensor] = _unsupported
    write: Callable[[slice, Tensor], object] = _unsupported
    receivers: Sequence[bool] | None = None
    encode: Callable[[slice], Tensor] = _unsupported

    @staticmethod
    def over(split: Split, values: Tensor) -> Shard:
        """Return the shard with a tensor's local values. To be written, they must be contiguous."""
        local = local_values(values)
        if not local.is_contiguous():
            return Shard(split, local.dtype, lambda span: _flattened(local, span))
        flat = local.view(-1)
        return Shard(split, flat.dtype, flat.__getitem__, lambda span, new: copy_(flat[span], new))

    def entry(self) -> TensorEntry:
        """Return the entry that writes this rank's box to a file."""
        box = self.split.own
        blocks = (on_host(self.read(span)) for span in spans(box.size, MESSAGE_VALUES))
        return TensorEntry(self.dtype, box.shape, blocks)


def _flattened(values: Tensor, span: slice) -> Tensor:
    """Return a span of a tensor that is not contiguous, copying only the rows that it touches."""
    width = values.numel() // len(values)
    first, last = span.start // width, -(-span.stop // width)
    return values[first:last].reshape(-1)[span.start - first * width : span.stop - first * width]


class WholeTensor:
    """Rank 0's view of a sharded tensor. Spans are flat positions of the whole tensor.

    Attributes:
        shape: The shape of the whole tensor.
        size: Its number of values.
        dtype: Their dtype.
        split: Every rank's box.
    """

    def __init__(self, ranks: Ranks, index: int, shard: Shard) -> None:
        self._ranks, self._index, self._shard = ranks, index, shard
        self.shape, self.dtype = shard.split.own.whole, shard.dtype
        self.size = math.prod(self.shape)
        self.split = shard.split

    def read(self, span: slice) -> Tensor:
        """Return the values of a span on the CPU, each from its owner. Do not write to them."""
        shard, ranks = self._shard, self._ranks
        if shard.split.is_replicated:
            return on_host(shard.read(span))
        values_B = torch.empty(span.stop - span.start, dtype=self.dtype, device="cpu")
        for rank in shard.split.owners:
            box = shard.split.boxes[rank]
            if not (count := (own := box.local_span(span)).stop - own.start):
                continue
            if rank == 0:
                values_B[box.places(span)] = shard.read(own).cpu()
                continue
            with ranks.ask(rank, (_READ, self._index, own.start, own.stop)):
                values_B[box.places(span)] = ranks.receive(count, self.dtype, rank)
        return values_B

    def read_encoded(self, span: slice, rank: int, size: int) -> Tensor:
        """Return the ``size`` bytes into which a rank encodes a span that lies in its box."""
        own = self.split.boxes[rank].local_span(span)
        if rank == 0:
            return self._shard.encode(own)
        with self._ranks.ask(rank, (_ENCODE, self._index, own.start, own.stop)):
            return self._ranks.receive(size, torch.uint8, rank)

    def write(self, span: slice, values_B: Tensor) -> None:
        """Give the values of a span to every rank that holds some of them."""
        values_B = values_B.to(self.dtype)
        for rank, box in enumerate(self._shard.split.boxes):
            is_left_out = self._shard.receivers is not None and not self._shard.receivers[rank]
            if is_left_out or (own := box.local_span(span)).start == own.stop:
                continue
            if rank == 0:
                self._shard.write(own, values_B[box.places(span)])
                continue
            with self._ranks.ask(rank, (_WRITE, self._index, own.start, own.stop)):
                self._ranks.send(values_B[box.places(span)], rank)

    def blocks(self) -> Iterator[Tensor]:
        """Yield all values in order."""
        return map(self.read, spans(self.size, MESSAGE_VALUES))

    def entry(self) -> TensorEntry:
        """Return the entry that writes the tensor to a file."""
        return TensorEntry(self.dtype, self.shape, self.blocks())

    def fill(self, source: Tensor) -> None:
        """Write all values from a whole CPU tensor, and evict it if it is mapped."""
        flat = source.reshape(-1)
        for span in spans(self.size, MESSAGE_VALUES):
            self.write(span, flat[span])
            evict_tensor(flat[span])


class FlatVector:
    """Several whole tensors as one vector, in order.

    Attributes:
        size: The number of values.
    """

    def __init__(self, tensors: Sequence[WholeTensor], dtype: torch.dtype = torch.float32) -> None:
        self._tensors, self._dtype = tensors, dtype
        self._edges = [*accumulate((tensor.size for tensor in tensors), initial=0)]
        self.size = self._edges[-1]

    def read(self, span: slice) -> Tensor:
        """Return the values of a span. Do not write to them."""
        pieces = [tensor.read(own).to(self._dtype) for tensor, own, _ in self._pieces(span)]
        empty = torch.zeros(0, dtype=self._dtype, device="cpu")
        return pieces[0] if len(pieces) == 1 else torch.cat([empty, *pieces])

    def write(self, span: slice, values_B: Tensor) -> None:
        """Write the values of a span."""
        for tensor, own, place in self._pieces(span):
            tensor.write(own, values_B[place])

    def entry(self) -> TensorEntry:
        """Return the entry that writes the vector to a file."""
        blocks = (block for tensor in self._tensors for block in tensor.blocks())
        return TensorEntry(self._dtype, (self.size,), blocks)

    def _pieces(self, span: slice) -> Iterator[tuple[WholeTensor, slice, slice]]:
        """Yield each tensor in a span, with the positions in it and within the span."""
        index, at = bisect_right(self._edges, span.start) - 1, span.start
        while at < span.stop:
            start, stop = self._edges[index], min(self._edges[index + 1], span.stop)
            if stop > at:
                own = slice(at - start, stop - start)
                yield self._tensors[index], own, slice(at - span.start, stop - span.start)
            index, at = index + 1, stop


def assemble[T](
    ranks: Ranks, shards: Mapping[str, Shard], action: Callable[[dict[str, WholeTensor]], T]
) -> T | None:
    """Call ``action`` on rank 0 with the whole tensors. Collective; see ``Ranks.lead``."""
    ordered = [*shards.values()]

    def serve(request: Request) -> None:
        kind, index, start, stop = request
        shard, span = ordered[index], slice(start, stop)
        if kind == _READ:
            ranks.send(shard.read(span).to("cpu", shard.dtype), 0)
        elif kind == _ENCODE:
            ranks.send(shard.encode(span), 0)
        else:
            shard.write(span, ranks.receive(stop - start, shard.dtype, 0))

    def run() -> T:
        numbered = enumerate(shards.items())
        return action({name: WholeTensor(ranks, i, shard) for i, (name, shard) in numbered})

    return ranks.lead(run, serve)


def scatter_(ranks: Ranks, tensors: Mapping[str, Tensor], source: Callable[[str], Tensor]) -> None:
    """Overwrite every rank's boxes with the CPU tensors that ``source`` returns on rank 0.

    Collective. ``source`` takes a name, and is called for one tensor at a time.
    """
    local = {name: local_values(tensor) for name, tensor in tensors.items()}
    if ranks.size == 1:
        for name, values in local.items():
            copy_(values, source(name).view(values.shape))
        return

    def fill(whole: dict[str, WholeTensor]) -> None:
        for name, tensor in whole.items():
            tensor.fill(source(name))

    targets = {name: values.contiguous() for name, values in local.items()}
    pairs = zip(targets.items(), ranks.splits([*tensors.values()]), strict=True)
    assemble(ranks, {name: Shard.over(split, target) for (name, target), split in pairs}, fill)
    for name, values in local.items():
        if targets[name] is not values:
            values.copy_(targets[name])


def receive_box(ranks: Ranks, split: Split, source: Callable[[], Tensor]) -> Tensor:
    """Return this rank's flat box of a float32 tensor on rank 0, on the host. Collective."""
    values = torch.empty(split.own.size, dtype=torch.float32, device="cpu")
    assemble(ranks, {"": Shard.over(split, values)}, lambda whole: whole[""].fill(source()))
    return values


def shards_of(ranks: Ranks, tensors: Mapping[str, Tensor]) -> dict[str, Shard]:
    """Return this rank's shards of some tensors. Collective."""
    splits = ranks.splits([*tensors.values()])
    pairs = zip(tensors.items(), splits, strict=True)
    return {name: Shard.over(split, tensor) for (name, tensor), split in pairs}
