"""Weights in half precision give the results of float32 arithmetic."""

import pytest
import torch

import tiny_models
from kernel_builds import built_level
from torchbft.inference.widened import widen_, widened_linear
from torchbft.tensors import kernels


def operands(rows, outputs, inputs):
    draw = torch.Generator().manual_seed(rows)
    x, weight = (torch.randn(count, inputs, generator=draw) for count in (rows, outputs))
    return x, weight.bfloat16()


@pytest.mark.slow
@pytest.mark.parametrize("level", range(len(kernels.LEVELS)))
def test_the_kernel_is_accurate_and_a_row_does_not_depend_on_the_others(level):
    found = built_level(level)
    for shape in ((1, 1, 16), (2, 7, 48), (3, 8, 16), (7, 13, 576), (8, 4100, 160)):
        x, weight = operands(*shape)
        y = found.linear(x, weight)
        torch.testing.assert_close(y.double(), x.double() @ weight.double().T, atol=1e-4, rtol=0)
        assert torch.equal(y[-1], found.linear(x[-1], weight))


@pytest.mark.parametrize("shape", [(0, 4, 16), (2, 4, 16), (2, 4, 17), (100, 4, 16)])
def test_any_shape_and_layout_gives_the_float32_product(shape):
    (x, weight), bias = operands(*shape), torch.arange(4.0)
    for stored in (weight, weight.T.contiguous().T, weight.half(), weight.float()):
        torch.testing.assert_close(widened_linear(x, stored, bias), x @ stored.float().T + bias)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("kind", ["Llama", "GPT2", "Bert"])
def test_a_widened_model_keeps_its_weights_and_loses_its_rounding(kind, dtype):
    model, ids = tiny_models.build(kind).to(dtype), torch.arange(9)[None]
    with torch.no_grad():
        expected, rounded = tiny_models.build(kind).to(dtype).float()(ids)[0], model(ids)[0]
        widen_(model)
        assert (model(ids)[0] - expected).abs().max() < 1e-4 < (rounded - expected).abs().max()
    assert {weight.dtype for weight in model.parameters()} == {dtype}
