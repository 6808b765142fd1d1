"""Which random numbers a plain loop draws before, inside, between and after rounds."""

from __future__ import annotations

import dataclasses
import random
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import torchbft
from torchbft.pytorch.links.base import RoundStart, RunOver
from torchbft.pytorch.randomness import RoundRandomness
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.solo import SoloNode, local_run

RUN = local_run(1, training={"rounds": 3, "inner_steps": 2, "batch_size": 2}, data={"samples": 8})
Draw = tuple[float, float, float]


class WithSecret(SoloNode):
    secret = b""

    def next_round(self) -> RoundStart | RunOver:
        start = super().next_round()
        if isinstance(start, RunOver):
            return start
        return dataclasses.replace(start, seed=self.secret + start.seed)


class Augmented:
    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor(draw())


def draw() -> Draw:
    return torch.rand(()).item(), np.random.rand(), random.random()


def seed_all(seed: int) -> None:
    for function in (torch.manual_seed, np.random.seed, random.seed):
        function(seed)


def joined(secret: bytes, seed: int = 0, **options: Any) -> Swarm:
    model, node = nn.Linear(1, 1), WithSecret(RUN, **options)
    node.secret = secret
    seed_all(seed)
    return torchbft.join(RUN, model, torch.optim.SGD(model.parameters(), lr=0.1), link=node)


def draws(swarm: Swarm) -> list[Draw]:
    return [draw() for _ in swarm.batches(range(8))]


def test_members_and_rounds_draw_different_numbers() -> None:
    every = draws(joined(b"a")) + draws(joined(b"b"))
    assert [len(set(column)) for column in zip(*every, strict=True)] == [12] * 3


def test_a_restart_repeats_the_draws_of_its_rounds() -> None:
    first, states = joined(b"a"), []
    first.on_round(lambda round: states.append(first.state))
    whole = draws(first)
    assert draws(joined(b"a", seed=9, resume=states[0])) == whole[2:]


def test_code_before_and_after_the_loop_keeps_the_scripts_stream() -> None:
    seed_all(0)
    expected = [draw(), draw(), draw()]
    swarm = joined(b"a")
    found = [draw()]
    swarm.model(torch.ones(1))  # a shape check opens the round
    found.append(draw())
    draws(swarm)
    assert [*found, draw()] == expected


def test_evaluation_draws_the_same_numbers_at_every_member() -> None:
    def evaluated(swarm: Swarm) -> list[Draw]:
        found: list[Draw] = []
        swarm.on_round(lambda round: found.append(draw()))
        draws(swarm)
        return found

    assert evaluated(joined(b"a")) == evaluated(joined(b"b", seed=1))


def test_noise_added_after_the_first_backward_pass_is_the_members_own() -> None:
    def noise(secret: bytes) -> Draw:
        with joined(secret) as swarm:
            swarm.model(torch.ones(1)).backward()
            return draw()

    assert noise(b"a") == noise(b"a")
    assert not {*noise(b"a")} & {*noise(b"b")}


@pytest.mark.parametrize("workers", [0, 1])
def test_augmentation_is_seeded_alike_in_both_kinds_of_loop(workers: int) -> None:
    def with_batches(secret: bytes) -> list[Any]:
        return [x.tolist() for x in joined(secret).batches(Augmented(), num_workers=workers)]

    swarm, data, found = joined(b"a", seed=5), Augmented(), []
    loader = DataLoader(data, batch_sampler=swarm.batch_sampler(data), num_workers=workers)  # type: ignore[arg-type]
    while not swarm.over:
        for x in loader:
            found.append(x.tolist())
            swarm.step()
    assert found == with_batches(b"a")
    assert torch.tensor(found + with_batches(b"b")).unique().numel() == 2 * 6 * 2 * 3


def test_the_cpu_generator_depends_on_more_than_its_short_seed() -> None:
    randomness = RoundRandomness(nn.Module())
    randomness.seed(b"key", "train", 0)
    found = torch.rand(2000)
    short = torch.rand(2000, generator=torch.Generator().manual_seed(torch.initial_seed()))
    randomness.restore()
    assert (found == short).sum() < 5
    assert found.mean().item() == pytest.approx(0.5, abs=0.05)
