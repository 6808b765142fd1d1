"""The adaptive outer step of one parameter with the C kernels, as independent jobs.

A job steps a *slab* of consecutive rows. In a wide matrix, 64 rows are one block, so a job needs no
other. The blocks of a tall matrix cross all slabs, so their mixing matrices are found first.

Shape suffixes: T values of one tensor, B values of one job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from torch import Tensor

from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.kernels.round import Mixings, RoundKernels, TensorStep
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.step.orthogonalize import BLOCK_SIDE
from torchbft.tensors.step.state_stream import MOMENTUM, VALUES, BlockJob, BlockMemory, TensorBlock
from torchbft.tensors.threads import JOB_VALUES, Jobs

_VECTORS = (VALUES["parameter"], MOMENTUM)


class TiledStep:
    """The jobs of one parameter.

    Args:
        kernels: The C kernels.
        spec: The parameter.
        step: Waits for its aggregate and the optimizer's factors.
        old: Its flat weights and momentum before the round.
    """

    def __init__(
        self,
        kernels: RoundKernels,
        spec: TensorSpec,
        step: Callable[[], TensorStep],
        old: tuple[Tensor, Tensor],
    ) -> None:
        self._kernels = kernels
        self._spec = spec
        self._step = step
        self._old = old

    def plain_jobs(self) -> Iterator[BlockJob]:
        """Yield the jobs of a step without orthogonalization."""
        for span in spans(self._spec.size, JOB_VALUES):
            yield partial(self._run, span, self._step_span)

    def orthogonalizing_jobs(self, jobs: Jobs) -> Iterator[BlockJob]:
        """Yield the jobs of a matrix, after starting those that they wait for."""
        rows, width = self._spec.rows, self._spec.size // self._spec.rows
        compute = self._step_wide
        if rows > width:
            mixings = Mixings.empty(-(-width // BLOCK_SIDE), rows)
            batches = spans(len(mixings.grids_K), -(-JOB_VALUES // (BLOCK_SIDE * rows)))
            found = [jobs.start(self._find_mixings, blocks, mixings) for blocks in batches]
            compute = partial(self._step_tall, mixings, found)
        slab_values = BLOCK_SIDE * width
        for span in spans(self._spec.size, slab_values * max(JOB_VALUES // slab_values, 1)):
            yield partial(self._run, span, compute)

    def _run(
        self, span: slice, compute: Callable[[slice, list[Array]], None], memory: BlockMemory
    ) -> Iterator[TensorBlock]:
        old = [values_T[span] for values_T in self._old]
        new = [memory(vector, self._spec, span) for vector in _VECTORS]
        compute(span, [values_B.float().contiguous().numpy() for values_B in (*old, *new)])
        for vector, before_B, after_B in zip(_VECTORS, old, new, strict=True):
            evict_tensor(before_B)
            yield TensorBlock(vector, self._spec, span, after_B)

    def _step_span(self, span: slice, vectors: list[Array]) -> None:
        self._kernels.step_span(self._step(), span, vectors)

    def _find_mixings(self, blocks: slice, out: Mixings) -> None:
        for block in range(blocks.start, blocks.stop):
            self._kernels.block_mixing(self._step(), block, out, block)

    def _step_tall(
        self, mixings: Mixings, found: list[Callable[[], None]], span: slice, vectors: list[Array]
    ) -> None:
        for wait in found:
            wait()
        for top, own in self._slabs(span, vectors):
            self._kernels.step_slab(self._step(), top, mixings, own)

    def _step_wide(self, span: slice, vectors: list[Array]) -> None:
        mixing = Mixings.empty(1, self._spec.size // self._spec.rows)
        for top, own in self._slabs(span, vectors):
            self._kernels.block_mixing(self._step(), top // BLOCK_SIDE, mixing, 0)
            self._kernels.step_slab(self._step(), top, mixing, own)

    def _slabs(self, span: slice, vectors: list[Array]) -> Iterator[tuple[int, list[Array]]]:
        """Yield the first row of each 64 in a span, and their part of the vectors."""
        width = self._spec.size // self._spec.rows
        for slab in spans(span.stop - span.start, BLOCK_SIDE * width):
            yield (span.start + slab.start) // width, [values_B[slab] for values_B in vectors]
