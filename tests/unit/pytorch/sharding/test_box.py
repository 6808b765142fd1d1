"""The geometry of boxes, against indexing of the whole tensor."""

import itertools
import math
import random

import pytest
import torch

from torchbft.pytorch.sharding.box import Box, Split


def random_box(rng):
    whole = tuple(rng.randint(1, 5) for _ in range(rng.randint(0, 3)))
    offset = tuple(rng.randrange(n) * rng.randint(0, 1) for n in whole)
    sizes = zip(whole, offset, strict=True)
    return Box(
        whole, offset, tuple(rng.choice([n - at, rng.randint(1, n - at)]) for n, at in sizes)
    )


@pytest.mark.parametrize("seed", range(5))
def test_a_span_of_the_tensor_is_a_span_of_the_box(seed):
    rng = random.Random(seed)
    for box in (random_box(rng) for _ in range(60)):
        size = math.prod(box.whole)
        positions = torch.arange(size)
        own = positions.view(box.whole)[box.index].reshape(-1)
        inside, local = box.locate(positions)
        assert positions[inside].tolist() == own.tolist()
        assert local[inside].tolist() == [*range(box.size)]
        span = slice(*sorted(rng.randint(0, size) for _ in range(2)))
        expected = [at for at in own.tolist() if span.start <= at < span.stop]
        assert own[box.local_span(span)].tolist() == expected
        assert not expected or positions[span][box.places(span)].tolist() == expected


def grid(rows, columns):
    cells = itertools.product(rows, columns)
    return [Box((4, 6), (r[0], c[0]), (r[1], c[1])) for r, c in cells]


def test_only_boxes_that_hold_each_value_once_are_a_tiling():
    halves = grid([(0, 3), (3, 1)], [(0, 3), (3, 3)])
    empty = Box((4, 6), (0, 0), (0, 6))
    assert Split((*halves, *halves, empty), 0).is_tiling()
    assert Split((*halves, *halves, empty), 5).owners == (0, 1, 2, 3)
    assert not Split(tuple(halves[:3]), 0).is_tiling()
    assert not Split(tuple(grid([(0, 2), (1, 2)], [(0, 6)])), 0).is_tiling()
    assert not Split(tuple(grid([(0, 2)], [(0, 6)])), 0).is_tiling()
