"""Pooled memory is reused after its last reference is gone."""

import gc

import pytest
import torch

from torchbft.tensors import workspace
from torchbft.tensors.workspace import (
    MIN_POOLED_BYTES,
    pooled_bytes,
    pooled_cat,
    pooled_empty,
)


@pytest.fixture(autouse=True)
def empty_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    monkeypatch.setattr(workspace, "_free", {})


def test_memory_is_reused_once_it_is_unreferenced() -> None:
    tensor = pooled_empty(MIN_POOLED_BYTES, torch.empty(0))
    view, place = tensor[5:].view(torch.int32), tensor.data_ptr()
    del tensor
    other = pooled_empty(MIN_POOLED_BYTES, torch.empty(0))
    assert other.data_ptr() != place  # the view keeps it alive
    del view
    assert pooled_empty(MIN_POOLED_BYTES, torch.empty(0)).data_ptr() == place
    assert (
        len(pooled_bytes(MIN_POOLED_BYTES)) == MIN_POOLED_BYTES
    )  # another size gets another block


def test_similar_sizes_share_a_block() -> None:
    size = 3 * MIN_POOLED_BYTES
    place = pooled_bytes(size - 1000).ctypes.data
    again = pooled_bytes(size - 7)
    assert (again.ctypes.data, len(again)) == (place, size - 7)


def test_a_memoryview_keeps_its_memory_alive() -> None:
    data = pooled_bytes(MIN_POOLED_BYTES).data
    data[:] = bytes([7]) * len(data)
    pooled_bytes(MIN_POOLED_BYTES)[:] = 0
    assert data == bytes([7]) * len(data)


def test_the_pool_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workspace, "MAX_POOLED_BYTES", 2 * MIN_POOLED_BYTES)
    blocks = [pooled_bytes(MIN_POOLED_BYTES) for _ in range(5)]
    del blocks
    assert sum(map(len, workspace._free.values())) == 2 * MIN_POOLED_BYTES


def test_empty_and_integer_tensors_are_supported() -> None:
    assert pooled_empty(0, torch.empty(0, dtype=torch.bool)).shape == (0,)
    parts = [torch.arange(3, dtype=torch.int64), torch.arange(0), torch.arange(2)]
    assert pooled_cat(parts).tolist() == [0, 1, 2, 0, 1]
