"""The compression benchmark's reference encoder does the work that it is compared for."""

from __future__ import annotations

import torch
from parts.compression import encoding as codec_encoding


def test_the_torch_reference_moves_the_largest_values_out_of_the_residual() -> None:
    update_D = torch.randn(2 * 4096, generator=torch.Generator().manual_seed(0))
    residual_D = torch.zeros_like(update_D)
    indices, bins, levels = codec_encoding.encode_with_torch(update_D, residual_D)
    largest = update_D.view(2, -1).abs().argsort(descending=True)[:, :64]
    assert torch.equal(indices.sort().values, largest.sort().values)
    sent_D = torch.zeros(2, 4096).scatter_(1, indices, levels[bins.long()]).flatten()
    torch.testing.assert_close(sent_D + residual_D, update_D)
    assert residual_D.norm() < update_D.norm()
