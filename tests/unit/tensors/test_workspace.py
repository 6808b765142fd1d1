"""Memory that returns to its pool by itself."""

import gc

import pytest
import torch

from torchbft.tensors import workspace
from torchbft.tensors.workspace import (
    LEAST_POOLED_BYTES,
    pooled_bytes,
    pooled_cat,
    pooled_empty,
    stack,
)


@pytest.fixture(autouse=True)
def empty_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    monkeypatch.setattr(workspace, "_free", {})


def test_memory_is_used_again_once_nobody_looks_at_it() -> None:
    tensor = pooled_empty(LEAST_POOLED_BYTES, torch.empty(0))
    view, place = tensor[5:].view(torch.int32), tensor.data_ptr()
    del tensor
    other = pooled_empty(LEAST_POOLED_BYTES, torch.empty(0))
    assert other.data_ptr() != place  # the view still looks at it
    del view
    assert pooled_empty(LEAST_POOLED_BYTES, torch.empty(0)).data_ptr() == place
    assert (
        len(pooled_bytes(LEAST_POOLED_BYTES)) == LEAST_POOLED_BYTES
    )  # another size: another block


def test_a_buffer_keeps_its_memory() -> None:
    data = pooled_bytes(LEAST_POOLED_BYTES).data
    data[:] = bytes([7]) * len(data)
    pooled_bytes(LEAST_POOLED_BYTES)[:] = 0
    assert data == bytes([7]) * len(data)


def test_the_pool_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workspace, "MOST_POOLED_BYTES", 2 * LEAST_POOLED_BYTES)
    blocks = [pooled_bytes(LEAST_POOLED_BYTES) for _ in range(5)]
    del blocks
    assert sum(map(len, workspace._free.values())) == 2 * LEAST_POOLED_BYTES


def test_tensors_of_any_length_and_type() -> None:
    assert pooled_empty(0, torch.empty(0, dtype=torch.bool)).shape == (0,)
    parts = [torch.arange(3, dtype=torch.int64), torch.arange(0), torch.arange(2)]
    assert pooled_cat(parts).tolist() == [0, 1, 2, 0, 1]
    assert stack([torch.ones(2), torch.zeros(2)]).tolist() == [[1.0, 1.0], [0.0, 0.0]]
    assert stack([torch.ones(0), torch.zeros(0)]).shape[0] == 2
