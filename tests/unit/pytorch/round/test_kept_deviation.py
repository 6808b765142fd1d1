"""After a long head start, a member keeps a share of its deviation from the members' average."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from torchbft.bench.in_process import Cohort
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.runfile.planner.codecs import TWO_BITS

STEPS = 6


def weights(model):
    return parameters_to_vector(model.parameters()).detach().double()


def merged(head_start, *, accepted=True, **tables):
    """Return each member's weights after round 0, its head start, and the merge; and the state."""
    training = {"rounds": 10, "inner_steps": STEPS, "overlap": True}
    tables = {"aggregation": {"rule": "mean"}, "data": {"samples": 4096}, **tables}
    run = local_run(3, training=training, **tables)
    torch.manual_seed(0)
    first = nn.Linear(24, 16)
    state = initial_state(first, run)
    models = {member.name: copy.deepcopy(first) for member in run.members}
    optimizers = {name: torch.optim.SGD(x.parameters(), lr=0.1) for name, x in models.items()}
    rounds = {
        name: LocalRound(x, [optimizers[name]], (), run, start=state) for name, x in models.items()
    }
    ends, heads = [], []

    def train(name, steps, record):
        for _ in range(steps):
            for parameter in models[name].parameters():
                parameter.grad = torch.randn_like(parameter)
            optimizers[name].step()
            rounds[name].batch_done()
        record.append(weights(models[name]))

    cohort = Cohort(run, state, rounds)
    updates = cohort.train(
        lambda name, _: train(name, STEPS, ends), lambda name: train(name, head_start, heads)
    )
    state, _ = cohort.candidates(updates).step()
    for work in rounds.values():
        work.settle(RoundOutcome(0, accepted, False, "", state))
        work.begin(RoundStart(1, None, state))
    state.load_into(first)
    found = torch.stack([weights(model) for model in models.values()])
    return torch.stack(ends), torch.stack(heads), found, weights(first)


@pytest.mark.parametrize(("head_start", "share"), [(1, 0.0), (2, 0.0), (4, 0.2), (6, 0.4)])
def test_the_share_grows_with_the_head_start_and_leaves_the_momentum_whole(head_start, share):
    ends, heads, found, agreed = merged(head_start)
    assert not torch.allclose(agreed, ends.mean(0), atol=1e-2), "the momentum has moved it"
    expected = agreed + (heads - ends) + share * (ends - ends.mean(0))
    assert torch.allclose(found, expected, atol=1e-5)
    assert not torch.allclose(found, expected + 0.05 * (ends - ends.mean(0)), atol=1e-5)


def test_two_bits_for_every_value_keep_the_deviation_too():
    ends, heads, found, agreed = merged(STEPS, aggregation={"rule": "mean", "codec": TWO_BITS.name})
    kept = found - agreed - (heads - ends)
    deviation = ends - ends.mean(0)
    assert float((kept * deviation).sum() / deviation.square().sum()) == pytest.approx(
        0.4, abs=0.02
    )


@pytest.mark.parametrize(
    "options",
    [
        {"audit": {"rate": 0.1}},
        {"outer": {"learning_rate": 1.0, "momentum": 0.5}},
        {"aggregation": {"rule": "mean", "codec": "mask:parts=2,keep=0,dense=0"}},
        {"aggregation": {"rule": "mean", "codec": "topk:64:4"}},
        {"accepted": False},
    ],
    ids=["audits", "fixed outer step", "part of the values", "sparse", "rejected"],
)
def test_nothing_is_kept_where_the_deviation_is_unknown_or_unchecked(options):
    ends, heads, found, agreed = merged(STEPS, **options)
    assert torch.allclose(found, agreed + (heads - ends), atol=1e-5)
