"""Member weights: FedAvg with f = 0, and a capped, clipped pull with f > 0."""

import copy
import itertools
from fractions import Fraction
from random import Random

import pytest
import torch
from torch import nn

from kernel_selection import use_kernels
from thread_swarm import train_members
from torchbft import robust
from torchbft.primitives.shares import MIN_LEFT_OUT, RESOLUTION, capped_weights
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.left_out import LeftOutWatch
from torchbft.tensors.step.round_aggregate import Advanced
from torchbft.tensors.update import Update

DEFAULT_RULE = "norm_scaling+min_covariance"


def aggregate(updates_ND, weights, f, rule=DEFAULT_RULE, steps=()):
    model = nn.Linear(updates_ND.shape[1], 1, bias=False)
    nn.init.zeros_(model.weight)
    state = AgreedState.initial(model, rule=robust.get(rule))
    names = [f"m{index:02d}" for index in range(len(updates_ND))]
    buffers = state.float_buffers_B, state.int_buffers_I
    updates = [(x, Update(row, *buffers)) for x, row in zip(names, updates_ND, strict=True)]
    by_name = [dict(zip(names, values, strict=False)) for values in (steps, weights)]
    ledger = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32), *by_name)
    after, advanced = advance(
        state, updates, rule=robust.get(rule), f=f, outer=OuterSGD(1.0), ledger=ledger
    )
    return -after.parameters_D, advanced


def draw(n, d=300, seed=0):
    return 1 + torch.randn(n, d, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("seed", range(40))
def test_the_cap_is_the_largest_that_leaves_f_members_a_minority_of_any_selection(seed):
    random = Random(seed)
    n = random.randint(1, 12)
    f = random.randint(0, (n - 1) // 2)
    listed = {f"m{i}": random.choice([1, 2, 30, 20_000, 2**40]) for i in range(n)}
    capped = capped_weights(listed, listed, f)

    def heaviest_share(cap):
        weights = sorted(min(RESOLUTION * weight, cap) for weight in listed.values())
        heaviest = sum(weights[n - f :])
        return Fraction(heaviest, heaviest + sum(weights[: n - 2 * f]))

    cap = max(capped.values())
    assert capped == {name: min(RESOLUTION * weight, cap) for name, weight in listed.items()}
    assert heaviest_share(cap) <= Fraction(f + 1, 2 * f + 3) or len(set(capped.values())) == 1
    assert cap == RESOLUTION * max(listed.values()) or heaviest_share(cap + 1) > Fraction(
        f + 1, 2 * f + 3
    )


def test_an_unlisted_member_gets_the_smallest_weight():
    assert capped_weights({"a": 9, "b": 2}, ["a", "new"], 0) == {"a": 9000, "new": 2000}


@pytest.mark.parametrize("columns", [300, 70_000])
def test_the_mean_with_f_0_is_the_weighted_mean(columns):
    updates_ND, weights = draw(4, columns), [20_000, 30, 300, 30]
    result_D, advanced = aggregate(updates_ND, weights, 0, "mean")
    shares_N = torch.tensor(weights).double() / sum(weights)
    assert torch.allclose(result_D.double(), shares_N @ updates_ND.double(), atol=1e-6)
    assert [*advanced.weights.values()] == pytest.approx(shares_N.tolist())


@pytest.mark.parametrize("rule", [DEFAULT_RULE, "trimmed_mean", "krum"])
def test_equal_weights_change_no_bit(rule):
    updates_ND = draw(7)
    assert torch.equal(
        aggregate(updates_ND, [5] * 7, 2, rule)[0], aggregate(updates_ND, [], 2, rule)[0]
    )


def test_the_pull_matches_a_float64_oracle():
    updates_ND = draw(7)
    updates_ND[1] *= 50
    weights = [900, 9000, 100, 200, 300, 300, 900]
    centre_D, advanced = aggregate(updates_ND, [], 2)
    centre_D, kept_N = (
        centre_D.double(),
        (7 * torch.tensor([*advanced.weights.values()])).clamp(max=1),
    )
    capped_N = torch.tensor([*capped_weights(dict(enumerate(weights)), range(7), 2).values()])
    offsets_ND = updates_ND.double() - centre_D
    distances_N = offsets_ND.norm(dim=1)
    clips_N = (distances_N.sort()[0][-3] / distances_N).clamp(max=1)
    pulls_N = (capped_N - capped_N.min()).double() / capped_N.sum() * clips_N * kept_N
    result_D = aggregate(updates_ND, weights, 2)[0]
    assert torch.allclose(result_D.double(), centre_D + pulls_N @ offsets_ND, atol=1e-4)
    assert not torch.allclose(result_D.double(), centre_D, atol=1e-2)


@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2), (10, 3)])
@pytest.mark.parametrize("scale", [1.0, -1.0, 3.0, -30.0, 1e30])
def test_the_heaviest_members_move_the_result_by_less_than_half_the_spread(n, f, scale):
    updates_ND = draw(n)
    honest_ND = updates_ND[f:]
    updates_ND[:f] = scale * honest_ND.mean(0)
    centre_D = aggregate(updates_ND, [], f)[0]
    result_D = aggregate(updates_ND, [2**40] * f + [1] * (n - f), f)[0]
    spread = (honest_ND - centre_D).norm(dim=1).max()
    assert (result_D - centre_D).norm() < spread / 2


def test_a_weight_does_not_bring_back_an_update_that_the_rule_dropped():
    updates_ND = draw(4)
    updates_ND[0] *= -1
    result_D, advanced = aggregate(updates_ND, [2**40, 1, 1, 1], 1)
    assert advanced.weights["m00"] == 0
    assert torch.equal(result_D, aggregate(updates_ND, [], 1)[0])


@pytest.mark.parametrize(
    "rule", [DEFAULT_RULE, "arc+nnm+trimmed_mean", *robust.rules_that_fit(11, 2)]
)
def test_the_result_has_the_same_bits_without_the_c_kernels(rule):
    updates_ND, weights = draw(11, 9000), [2**index for index in range(11)]
    compiled_D = aggregate(updates_ND, weights, 2, rule)[0]
    with use_kernels(None):
        assert torch.equal(aggregate(updates_ND, weights, 2, rule)[0], compiled_D)


def test_a_member_without_extra_weight_gains_no_influence():
    updates_ND, results = draw(4), []
    for sign in (1, -1):
        updates_ND[3] = sign * 1e6 * torch.eye(300)[0]
        results.append(aggregate(updates_ND, [900, 800, 700, 1], 1)[0])
    assert torch.equal(*results)


def test_a_short_update_of_a_heavy_member_does_not_shrink_the_step():
    updates_ND = torch.ones(4, 50)
    updates_ND[0] /= 10
    result_D = aggregate(updates_ND, [1000, 1, 1, 1], 0, "mean", steps=[1, 10, 10, 10])[0]
    assert result_D.min() > 0.75


def test_a_run_with_f_0_and_the_mean_trains_as_fedavg_does():
    sizes = [2000, 30, 300]
    torch.manual_seed(0)
    start = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    batches = [[(torch.randn(16, 4) + site, torch.randn(16, 1))] * 3 for site in range(3)]

    def step(model, x, y):
        model.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()

    def member(site, model, join):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        for x, y in join(model, optimizer).batches(batches[site], batched=True):
            step(model, x, y)
            optimizer.step()

    models = [copy.deepcopy(start) for _ in sizes]
    weights = {f"peer-{site:02d}": size for site, size in enumerate(sizes)}
    outer = {"learning_rate": 1.0, "momentum": 0.0}
    aggregation = {"rule": "mean", "member_weights": weights}
    train_members(member, models, rounds=4, steps=3, f=0, outer=outer, aggregation=aggregation)

    for _ in range(4):
        states = []
        for own in batches:
            model = copy.deepcopy(start)
            for x, y in own:
                step(model, x, y)
                torch.optim.SGD(model.parameters(), lr=0.05).step()
            states.append(model.state_dict())
        pairs = list(zip(sizes, states, strict=True))
        start.load_state_dict({k: sum(n * x[k] for n, x in pairs) / sum(sizes) for k in states[0]})
    for name, expected in start.state_dict().items():
        if not name.endswith(("running_var", "tracked")):  # variances are pooled, not averaged
            assert torch.allclose(models[0].state_dict()[name], expected, atol=1e-5), name


def watch(rounds, **tables):
    run = local_run(4, **tables)
    names = [member.name for member in run.members]
    watcher = LeftOutWatch(run, names[0])
    for weights, norms in rounds:
        advanced = Advanced(
            dict(zip(names[::-1], weights[::-1], strict=False)),
            (),
            dict(zip(names, norms, strict=True)),
        )
        yield watcher.observe(advanced, names, run.contributor_faults.f, {})


@pytest.mark.parametrize(
    ("weights", "norm", "cause"),
    [
        ([1 / 3] * 3, 1.0, "by screening"),
        ([0, *[1 / 3] * 3], 9.0, "far above"),
        ([0, *[1 / 3] * 3], 0.1, "far below"),
        ([0, *[1 / 3] * 3], 1.0, "by the rule, most likely because it points away"),
    ],
)
def test_a_member_that_is_always_left_out_is_told_why_at_growing_intervals(weights, norm, cause):
    warnings = list(watch([(weights, [norm, 1, 1, 1])] * 40))
    assert [number for number, text in enumerate(warnings, 1) if text] == [
        MIN_LEFT_OUT,
        4 * MIN_LEFT_OUT,
    ]
    assert cause in warnings[MIN_LEFT_OUT - 1]


def test_a_member_that_is_left_out_in_its_turn_or_has_a_small_weight_is_not_warned():
    turns = itertools.cycle(torch.ones(4, 4).fill_diagonal_(0).div(3).tolist())
    assert not any(watch((next(turns), [1] * 4) for _ in range(40)))
    aggregation = {"member_weights": {"peer-00": 1, "peer-01": 97}}
    assert not any(watch([([0.01, 0.97, 0.01, 0.01], [1] * 4)] * 40, f=0, aggregation=aggregation))
