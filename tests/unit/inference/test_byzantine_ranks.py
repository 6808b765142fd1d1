"""Ranks that break the protocol below a model that several peers compute, in simulation."""

from __future__ import annotations

import pytest
import torch

import torchbft
from torchbft.attacks.parts import one_ulp
from torchbft.attacks.protocol import collective as agents
from torchbft.pytorch.tasks.kjv import GPT, HEADS
from torchbft.sim.collective.thread_group import SimulatedGroup

LIAR = 2


@pytest.mark.parametrize(
    ("liar", "why"),
    [
        (agents.Copier, "bad opening"),
        (agents.CommitEquivocator, "bad opening"),
        (agents.RevealWithholder, "withheld"),
        (agents.MismatchedReveal, "bad opening"),
        (agents.SilentMember, "absent"),
    ],
)
def test_who_breaks_the_protocol_loses_its_place(liar: type, why: str) -> None:
    torch.manual_seed(0)
    model, text = GPT(30).eval(), torch.randint(30, (3, 17))
    parallel = torchbft.parallelize(model, SimulatedGroup(4, liars={LIAR: liar}), heads=HEADS)
    with torch.no_grad():
        want = model(text)
        for _ in range(2):
            assert torch.allclose(parallel(text), want, atol=1e-6)
    assert {*parallel.excluded} == {LIAR}
    assert parallel.excluded[LIAR].startswith(why)


def test_honest_ranks_keep_their_places() -> None:
    torch.manual_seed(0)
    model, text = GPT(30).eval(), torch.randint(30, (3, 17))
    parallel = torchbft.parallelize(model, SimulatedGroup(4), heads=HEADS)
    assert torch.allclose(parallel(text), model(text), atol=1e-6)
    assert parallel.excluded == {}


@pytest.mark.parametrize("exact", [False, True])
def test_the_last_bit_is_seen_in_whole_numbers_only(exact: bool) -> None:
    torch.manual_seed(0)
    model, text = GPT(30).eval(), torch.randint(30, (3, 17))
    lies = {LIAR: lambda what, tensor: one_ulp(tensor) if what == "partial" else tensor}
    parallel = torchbft.parallelize(model, 4, heads=HEADS, exact=exact, lies=lies)
    alone = torchbft.parallelize(model, 1, heads=HEADS, exact=exact)
    assert (parallel(text) - alone(text)).abs().max() <= (0.0 if exact else 1e-6)
    assert parallel.excluded == ({LIAR: "returned a wrong part"} if exact else {})
