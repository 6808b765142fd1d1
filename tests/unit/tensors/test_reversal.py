"""Members with quadratic losses whose minima oppose each other, so their updates never agree."""

import numpy as np
import pytest
import torch

from torchbft import robust
from torchbft.node.telemetry.faults import RECENT, USUALLY
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.reversal import ReversalWatch, RoundSample
from torchbft.tensors.update import Update

ROUNDS = 10


def named(factor, members=4, faulty=1, codec="float32"):
    """Return who is named after each round. The last members multiply their update by a factor."""
    torch.manual_seed(0)
    state = AgreedState.initial(
        torch.nn.Sequential(torch.nn.Linear(200, 64), torch.nn.Linear(64, 9))
    )
    minima = torch.randn(members, len(state.parameters_D))
    codec, watch, found = get_codec(codec), ReversalWatch(), []
    for number in range(ROUNDS):
        rows = state.parameters_D - minima + 0.002 * torch.randn_like(minima)
        rows[-faulty:] *= factor(number)
        buffers = state.float_buffers_B, state.int_buffers_I
        payloads = (codec.encode(Update(row, *buffers, state.layout))[0] for row in rows)
        updates = [(f"p{i}", codec.read(x, state.layout)) for i, x in enumerate(payloads)]
        ledger = LedgerFields(number + 1, number + 1, 0, 0, bytes(32), bytes(32))
        state, advanced = advance(
            state, updates, rule=robust.get("median"), f=faulty, outer=OuterSGD(0.1), ledger=ledger
        )
        found.append({symptom.member for symptom in watch.observe(advanced.sample)})
    return found


@pytest.mark.parametrize("codec", ["float32", "int8", "compact"])
def test_a_reversed_member_is_named_and_honest_ones_are_not(codec):
    assert named(lambda _: -1, codec=codec)[1:] == [{"p3"}] * (ROUNDS - 1)
    assert not any(named(lambda _: 1, codec=codec))


def test_accomplices_do_not_hide_each_other():
    assert named(lambda _: -1, members=7, faulty=2)[-1] == {"p5", "p6"}


def test_a_member_is_named_from_the_round_in_which_it_turns():
    assert named(lambda number: -1 if number >= 5 else 1) == [set()] * 5 + [{"p3"}] * 5


def test_the_finding_ends_once_the_sign_is_fixed():
    assert not any(named(lambda number: -1 if number < 5 else 1)[6:])


def test_a_change_of_pace_is_no_reversal():
    assert not any(named(lambda number: 3 if number >= 5 else 1))


@pytest.mark.parametrize("size", [3, 9])
def test_noise_around_a_small_models_minimum_names_nobody_for_long(size):
    draws, watch, found = np.random.default_rng(0), ReversalWatch(), []
    model = draws.standard_normal(size)
    for _ in range(400):
        updates = {f"p{i}": 0.3 * model + 0.01 * draws.standard_normal(size) for i in range(4)}
        found.append({x.member for x in watch.observe(RoundSample(("w",), model, updates, 1))})
        model = model - np.median([*updates.values()], axis=0)
    windows = (found[start : start + RECENT] for start in range(len(found)))
    assert max(sum(x in names for names in window) for window in windows for x in updates) < USUALLY
