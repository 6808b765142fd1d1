"""A call of every operator that exact arithmetic computes with ATen's own kernel.

As a script, this prints ``tests/conformance/exact/frozen_operators.json``.
"""

import json
import math
from functools import partial
from itertools import product

import torch
from torch.utils._pytree import tree_leaves

from exact_cases import digest, values
from torchbft import exact

SHAPE = (2, 47, 7, 11)
"""47 channels leave a different remainder for vectors of 2, 4, 8 and 16 values."""
SPECIAL = [0.0, -0.0, 0.5, -0.5, 1.5, 2.5, 1e-42, -1e-38, 3e38, math.inf, -math.inf, math.nan]
LAYOUTS = {
    "contiguous": lambda x: x.clone(),
    "channels_last": lambda x: x.contiguous(memory_format=torch.channels_last),
    "transposed": lambda x: x.mT.contiguous().mT,
    "strided": lambda x: torch.stack([x, x], -1)[..., 0],
}
WINDOW = [3, 3], [2, 1], [1, 1]
"""Size, stride and padding."""
INDEX = torch.arange(47) * 3 % 7
aten = torch.ops.aten


def integers(x):
    """Return odd integers in the layout of ``x``."""
    return (x.where(x.abs() < 3, 0) * 1000).long() | 1


def max_pool_backward(op, x, y):
    pooled, indices = aten.max_pool2d_with_indices(x, *WINDOW)
    return op(pooled, x, *WINDOW, [1, 1], False, indices)


def adaptive_max_pool_backward(op, x, y):
    pooled, indices = aten.adaptive_max_pool2d(x, [3, 4])
    return op(pooled, x, indices)


def loss_backward(op, x, y):
    labels, weights = integers(y[:, 0]) % 47, values((47,), 2).to(x)
    grads = y[:, 1], weights[0], weights[1]  # for no reduction, the mean and the sum
    return [op(grad, x, labels, weights, how, 3, weights[2]) for how, grad in enumerate(grads)]


_CALLS = {
    "abs ceil clone floor isinf isnan isneginf isposinf logical_not max.default min.default neg"
    " nonzero ones_like reciprocal relu round.default sgn sign tril triu trunc zero zeros_like": (
        lambda op, x, y: op(x)
    ),
    "copy equal logical_and logical_or logical_xor maximum minimum": lambda op, x, y: op(x, y),
    "add clamp_max clamp_min div.Tensor eq ge gt le lt mul ne rsub sub": (
        lambda op, x, y: [op(x, y), op(x, y[:, :1]), op(x, 0.3), op(x, 0)]
    ),
    "div.Scalar fill full_like leaky_relu": lambda op, x, y: op(x, 0.3),
    "clamp hardtanh threshold": lambda op, x, y: op(x, 0, 0.3),
    "all any argmax argmin max.dim min.dim": lambda op, x, y: [op(x, 1), op(x, 3)],
    "amax amin flip roll": lambda op, x, y: [op(x, [1]), op(x, [3])],
    "cat stack": lambda op, x, y: op([x, y], 1),
    "constant_pad_nd new_ones new_zeros repeat": lambda op, x, y: op(x, [1, 2, 1, 1]),
    "ones zeros": lambda op, x, y: op(SHAPE),
    "eye randperm scalar_tensor": lambda op, x, y: op(47),
    "full": lambda op, x, y: op(SHAPE, 0.3),
    "new_full": lambda op, x, y: op(x, SHAPE, 0.3),
    "embedding": lambda op, x, y: op(x[0, :, 0], INDEX),
    "gather": lambda op, x, y: op(x, 1, integers(y) % 47),
    "index": lambda op, x, y: op(x, [None, INDEX]),
    "index_select": lambda op, x, y: op(x, 1, INDEX),
    "masked_fill": lambda op, x, y: op(x, y > 0, 0.3),
    "masked_scatter": lambda op, x, y: op(x, y > 0, y),
    "masked_select": lambda op, x, y: op(x, y > 0),
    "scatter.src": lambda op, x, y: op(x, 1, integers(y) % 47, y),
    "scatter.value": lambda op, x, y: op(x, 1, integers(y) % 47, 0.3),
    "select_backward": lambda op, x, y: op(x[:, 1], SHAPE, 1, 1),
    "slice_backward": lambda op, x, y: op(x[:, ::2], SHAPE, 1, 0, 47, 2),
    "where": lambda op, x, y: op(y > 0, x, y),
    "_foreach_zero": lambda op, x, y: op([x, y]),
    "_foreach_clamp_max _foreach_clamp_min _foreach_mul": lambda op, x, y: op([x, y], 0.3),
    "_to_copy": lambda op, x, y: [
        op(source, dtype=dtype)
        for source in (x * 0.3, integers(y) ** 5)
        for dtype in (torch.bool, torch.float32, torch.float64)
    ],
    "threshold_backward": lambda op, x, y: op(y, x, 0),
    "leaky_relu_backward": lambda op, x, y: op(y, x, 0.3, False),
    "nll_loss_backward": lambda op, x, y: loss_backward(op, x[0, :, 0].T, y[0, :, 0].T),
    "nll_loss2d_backward": lambda op, x, y: loss_backward(op, x.contiguous(), y),
    "avg_pool2d max_pool2d_with_indices": (
        lambda op, x, y: [op(x, *WINDOW), op(x, [2, 3], ceil_mode=True)]
    ),
    "avg_pool2d_backward": lambda op, x, y: op(y[:, :, :4], x, *WINDOW, False, False, None),
    "max_pool2d_with_indices_backward": max_pool_backward,
    "adaptive_max_pool2d _adaptive_avg_pool2d": lambda op, x, y: [op(x, [3, 3]), op(x[0], [3, 3])],
    "adaptive_max_pool2d_backward": adaptive_max_pool_backward,
    "_adaptive_avg_pool2d_backward": lambda op, x, y: [
        op(y[..., :3, :3], x),
        op(y[..., :3, :3].contiguous(), x),
        op(y[..., :3, :3], x.contiguous()),
    ],
    "randint": lambda op, x, y: op(1000, SHAPE),
    "randint_like random": lambda op, x, y: op(x, 1000),
    "bitwise_not sum": lambda op, x, y: op(integers(x)),
    "bitwise_and bitwise_or bitwise_xor floor_divide fmod remainder": (
        lambda op, x, y: op(integers(x), integers(y))
    ),
    "cumsum pow repeat_interleave": lambda op, x, y: op(integers(x), 3),
    "div.Scalar_mode div.Tensor_mode": (
        lambda op, x, y: [op(integers(x), -7, rounding_mode=how) for how in ("floor", "trunc")]
    ),
    "index_add": lambda op, x, y: op(integers(x), 1, INDEX, integers(y)),
    "scatter_add": lambda op, x, y: op(integers(x), 1, integers(y) % 47, integers(y)),
}


def find_operator(name):
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload) if overload else getattr(aten, packet)


CALLS = {
    name: partial(call, find_operator(name))
    for names, call in _CALLS.items()
    for name in names.split()
}
"""Functions of two tensors of ``SHAPE``, by their name in ``torchbft.exact.operators``."""


def operand(seed):
    """Return a sample of ordinary values, and one of special values and ties."""
    x = values(SHAPE, seed)
    choices = integers(x[1]) // 2 % len(SPECIAL)
    choices[:, :3] %= 2  # whole windows of zeros of both signs
    x[1] = torch.tensor(SPECIAL)[choices]
    return x


def with_one_nan(result):
    """The sign of a computed NaN depends on the CPU, and the optimizers discard it."""
    x = torch.as_tensor(result)
    return x.masked_fill(x.isnan(), math.nan) if x.is_floating_point() else x


def hashes(calls=CALLS):
    """Return each operator's hash over all layouts, in float32 and float64."""
    variants = product(LAYOUTS.values(), (torch.float32, torch.float64))
    pairs = [[layout(operand(seed).to(dtype)) for seed in (0, 1)] for layout, dtype in variants]
    found = {}
    for name, call in calls.items():
        torch.default_generator.manual_seed(0)
        with exact.arithmetic():
            results = [call(x, y) for x, y in pairs]
        found[name] = digest(map(with_one_nan, tree_leaves(results)))
    return found


if __name__ == "__main__":
    print(json.dumps(hashes(), indent=1, sort_keys=True))
