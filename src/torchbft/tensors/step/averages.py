"""Move the state's averages of the weights towards the next model, as its blocks are computed.

Shape suffixes: B values of one block, T values of one tensor.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.decays import Decay
from torchbft.tensors.exact import spans
from torchbft.tensors.files.state_file import average_vector
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.state_stream import (
    VALUES,
    BlockJob,
    BlockMemory,
    TensorBlock,
    TensorJobs,
)

_BLOCK_VALUES = 1 << 15
"""Values blended at a time, so that the float64 temporaries fit in a core's cache."""


class AverageStep:
    """One round's change of the averages.

    An average that the state lacks starts from the model before the round. One that no script has
    updated yet follows the model, so a first update after the last round gives the right result.

    Args:
        state: The state before the round.
        decays: The round's, one for each average of the next state.

    Attributes:
        updates: The total updates of each of those averages.
    """

    def __init__(self, state: AgreedState, decays: Sequence[Decay]) -> None:
        before = state.average_updates
        self.updates = {x.name: before.get(x.name, 0) + x.updates for x in decays}
        self._decays = [x if self.updates[x.name] else Decay(x.name, 0.0, 0.0) for x in decays]
        self._before = {x: state.averaged(x) if x in before else state for x in self.updates}

    def extend(self, tensors: TensorJobs) -> TensorJobs:
        """Let each job also yield the averages' blocks."""
        for spec, jobs in tensors:
            if spec.kind == "int_buffer" or not self._decays:
                yield spec, jobs
                continue
            old = {name: state.value(spec.name) for name, state in self._before.items()}
            yield spec, map(partial(self._extended, spec, old), jobs)

    def _extended(self, spec: TensorSpec, old: dict[str, Tensor], job: BlockJob) -> BlockJob:
        def blocks(memory: BlockMemory) -> Iterator[TensorBlock]:
            for block in job(memory):
                yield block
                for decay in self._decays if block.vector == VALUES[spec.kind] else ():
                    vector = average_vector(decay.name, block.vector)
                    share = decay.parameters if spec.kind == "parameter" else decay.buffers
                    old_B = old[decay.name][block.span]
                    into_B = memory(vector, spec, block.span)
                    _blend(old_B, block.values_B, share, into_B)
                    evict_tensor(old_B)
                    yield TensorBlock(vector, spec, block.span, into_B)

        return blocks


def _blend(old_B: Tensor, new_B: Tensor, share: float, into_B: Tensor) -> None:
    """Compute share·old + (1 − share)·new, with the same bits on every CPU.

    Each operation is a separate one in float64, so none is fused. Equal values stay as they are.
    """
    for span in spans(len(new_B), _BLOCK_VALUES):
        old, new = (x[span].detach().to(torch.float64).numpy() for x in (old_B, new_B))
        into_B[span].numpy()[:] = np.where(old == new, new, share * old + (1.0 - share) * new)
