"""The framework callbacks with overlap and with unequal steps."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from msgspec.structs import replace

from framework_members import (
    FrameworkMember,
    make_run,
    plain,
    tiny_gpt2,
    with_lightning,
    with_trainer,
)
from paced_link import ScriptedNode

pytestmark = pytest.mark.slow


@pytest.mark.covering
@pytest.mark.parametrize("script", [with_trainer, with_lightning])
@pytest.mark.parametrize("private", [False, True])
def test_a_framework_takes_the_steps_of_a_plain_loop(
    script: Callable[[FrameworkMember], FrameworkMember], private: bool
) -> None:
    run = make_run(private=private, rounds=4)
    run = replace(run, training=replace(run.training, overlap=True, adaptive_steps=True))

    def member() -> FrameworkMember:
        link = ScriptedNode(run, steps={1: 1, 3: 1}, cut={0: 1})
        return FrameworkMember(run, tiny_gpt2(dropout=0.0), options={"link": link})

    reference, other = plain(member()), script(member())
    assert (len(other.rates), other.exchanges) == (7, reference.exchanges)
    assert other.rates == pytest.approx(reference.rates)
    assert torch.allclose(other.weights(), reference.weights(), atol=1e-5)
