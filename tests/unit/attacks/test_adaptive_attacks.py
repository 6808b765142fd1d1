"""Each adaptive attack, compared with a naive float64 computation."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from checks import raises
from torchbft import attacks, robust
from torchbft.attacks.gradient.bounded import DIRECTIONS, MinMax, orthogonal
from torchbft.attacks.gradient.directed import beyond_extremes
from torchbft.attacks.gradient.known import (
    StatefulRule,
    harm_by_products,
    harm_by_running,
    subsample,
)
from torchbft.attacks.gradient.poisoning import Backdoor, add_trigger
from torchbft.attacks.gradient.search import line_search
from torchbft.primitives.errors import PreconditionError

Matrix = np.ndarray
N_HONEST, F, D = 8, 3, 31


def honest(seed: int = 0, *, spread: float = 1.0, size: int = D) -> Matrix:
    """Return updates around a common direction that are exact in float32."""
    rng = np.random.default_rng(seed)
    rows = rng.normal(size=size) + spread * rng.normal(size=(N_HONEST, size))
    return rows.astype(np.float32).astype(np.float64)


def view(rows_ND: Matrix, **fields: object) -> attacks.VectorView:
    values: dict[str, object] = {"n": N_HONEST + F, "f": F, "seed": b"s" * 32}
    honest_ND = torch.tensor(rows_ND, dtype=torch.float32)
    own_D = honest_ND.flip(0)[0] * 0.5
    return attacks.VectorView(own_D=own_D, honest_ND=honest_ND, **(values | fields))  # type: ignore[arg-type]


def forge(name: str, seen: attacks.VectorView, **options: object) -> Matrix:
    attack = attacks.get(name)(**options)  # type: ignore[call-arg]
    assert isinstance(attack, attacks.VectorAttack)
    return attack.forge(seen).double().numpy()


def known_rule(name: str) -> Callable[[Tensor], Tensor]:
    rule = robust.get(name)
    return lambda updates_ND: rule(updates_ND, F, mode="fast")


def norm(x: Matrix) -> float:
    return math.sqrt(sum(float(v) ** 2 for v in x))


def pushes(rows_ND: Matrix) -> dict[str, Matrix]:
    mean = rows_ND.mean(axis=0)
    return {
        "std": -rows_ND.std(axis=0, ddof=1),
        "unit": -mean / norm(mean),
        "sign": -np.sign(mean),
    }


def farthest(allowed: Callable[[float], bool]) -> float:
    """Return the largest allowed γ by bisection, as the paper does."""
    low, high = 0.0, 1.0
    while allowed(high):
        high *= 2.0
    for _ in range(60):
        middle = (low + high) / 2.0
        low, high = (middle, high) if allowed(middle) else (low, middle)
    return low


# Min-max, min-sum and drift


@pytest.mark.parametrize("direction", DIRECTIONS)
@pytest.mark.parametrize("seed", range(3))
def test_min_max_goes_as_far_as_two_honest_updates_are_apart(direction: str, seed: int) -> None:
    rows_ND = honest(seed)
    mean, push = rows_ND.mean(axis=0), pushes(rows_ND)[direction]
    diameter = max(norm(a - b) for a, b in itertools.combinations(rows_ND, 2))
    reach = farthest(lambda g: max(norm(mean + g * push - x) for x in rows_ND) <= diameter)
    forged = forge("min_max", view(rows_ND), direction=direction)
    assert forged == pytest.approx(mean + reach * push, abs=1e-5)
    assert reach > 0.1


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_min_sum_keeps_within_the_greatest_honest_sum_of_squares(direction: str) -> None:
    rows_ND = honest(4)
    mean, push = rows_ND.mean(axis=0), pushes(rows_ND)[direction]
    most = max(sum(norm(a - b) ** 2 for b in rows_ND) for a in rows_ND)
    reach = farthest(lambda g: sum(norm(mean + g * push - x) ** 2 for x in rows_ND) <= most)
    forged = forge("min_sum", view(rows_ND), direction=direction)
    assert forged == pytest.approx(mean + reach * push, abs=1e-5)


def test_min_max_scales_with_its_strength_and_rejects_unknown_directions() -> None:
    rows_ND = honest()
    mean = rows_ND.mean(axis=0)
    once, twice = (forge("min_max", view(rows_ND), strength=s) - mean for s in (1.0, 2.0))
    assert twice == pytest.approx(2.0 * once, abs=1e-5)
    with raises(PreconditionError, "invalid-attack-option") as caught:
        MinMax(direction="up")
    assert "'up'" in str(caught.value)


def test_min_max_and_drift_are_honest_if_all_honest_updates_are_equal() -> None:
    rows_ND = np.repeat(honest()[:1], N_HONEST, axis=0)
    for name in ("min_max", "min_sum", "drift"):
        assert forge(name, view(rows_ND)) == pytest.approx(rows_ND[0], abs=1e-6)


@pytest.mark.parametrize("seed", range(5))
def test_drift_is_below_every_threshold_and_always_in_one_direction(seed: int) -> None:
    rows_ND = honest(seed)
    mean = rows_ND.mean(axis=0)
    forged = forge("drift", view(rows_ND))
    distances = [norm(x - mean) for x in rows_ND]
    assert norm(forged - mean) == pytest.approx(min(distances), rel=1e-5)
    assert norm(forged) < math.sqrt(np.mean([norm(x) ** 2 for x in rows_ND]))
    assert float((forged - mean) @ mean) == pytest.approx(0.0, abs=1e-4)
    later = honest(seed + 50)
    other = forge("drift", view(later, round=9, seed=b"other")) - later.mean(axis=0)
    cosine = float((forged - mean) @ other) / norm(forged - mean) / norm(other)
    assert cosine > 0.9  # they differ only along the two means


def test_drift_accumulates_under_a_stateless_rule() -> None:
    """With honest updates centred on 0, the sum of trimmed means grows with the rounds."""
    rule, moved = known_rule("trimmed_mean"), np.zeros(D)
    for round in range(20):
        rows_ND = honest(round) - honest(round).mean(axis=0)
        forged = forge("drift", view(rows_ND, round=round))
        updates_ND = torch.tensor(np.concatenate([rows_ND, [forged] * F]), dtype=torch.float32)
        moved = moved + rule(updates_ND).double().numpy()
    generator = torch.Generator().manual_seed(0)
    towards = torch.randn(D, generator=generator, dtype=torch.float64).numpy()
    along = float(moved @ towards) / norm(towards)
    across = norm(moved - along * towards / norm(towards))
    assert along > 5.0 * across / math.sqrt(D)
    assert along > 5.0


def test_orthogonal_returns_a_unit_vector_or_zero() -> None:
    vector_D = torch.tensor([3.0, 4.0, 0.0], dtype=torch.float64)
    across_D = orthogonal(vector_D, torch.tensor([1.0, 0.0, 0.0], dtype=torch.float64))
    assert across_D.tolist() == [0.0, 1.0, 0.0]
    assert orthogonal(vector_D, -7.0 * vector_D).tolist() == [0.0, 0.0, 0.0]
    assert orthogonal(vector_D, torch.zeros(3, dtype=torch.float64)).tolist() == [0.6, 0.8, 0.0]


# searches


def byzfl_line(harm: Callable[[float], float], evals: int = 20) -> float:
    """ByzFL's two-phase line search, written out from its description."""
    best_x, delta = 0.0, 10.0
    best_y, left = harm(best_x), evals - 1
    while left > 0:
        value = harm(best_x + delta)
        left -= 1
        if value <= best_y:
            delta *= 0.8
            break
        best_x, best_y, delta = best_x + delta, value, 2.0 * delta
    while left > 0:
        value = harm(best_x + delta)
        left -= 1
        if value > best_y:
            best_x, best_y = best_x + delta, value
        delta *= 0.8
    return best_x


@pytest.mark.parametrize("centre", [0.0, 0.3, 2.0, 9.0, 47.0, 1e5, 1e9])
def test_the_line_search_is_that_of_byzfl(centre: float) -> None:
    def harm(strength: float) -> float:
        return -abs(strength - centre)

    assert line_search(harm) == pytest.approx(byzfl_line(harm), rel=1e-12)


@pytest.mark.parametrize("rule", ["trimmed_mean", "median", "nnm+trimmed_mean", "krum"])
def test_optimal_ipm_harms_as_much_as_an_exhaustive_search_finds(rule: str) -> None:
    rows_ND, aggregate = honest(2, spread=0.7), known_rule(rule)
    mean = rows_ND.mean(axis=0)

    def harm(forged: Matrix) -> float:
        updates_ND = torch.tensor(np.concatenate([rows_ND, [forged] * F]), dtype=torch.float32)
        return norm(aggregate(updates_ND).double().numpy() - mean)

    best = max(harm(-step / 40 * mean) for step in range(1, 641))
    forged = forge("optimal_ipm", view(rows_ND, rule=aggregate))
    assert harm(forged) >= (1 - 1 / 12) * best
    factor = float(forged @ mean) / float(mean @ mean)
    assert factor < 0.0
    assert forged == pytest.approx(factor * mean, abs=1e-5)


def test_optimal_ipm_is_ipm_where_the_rule_or_the_others_are_not_known() -> None:
    rows_ND = honest()
    assert forge("optimal_ipm", view(rows_ND)) == pytest.approx(-3.0 * rows_ND.mean(axis=0))
    rule = known_rule("median")
    fixed = forge("optimal_ipm", view(rows_ND, rule=rule), strength=0.5)
    assert fixed == pytest.approx(-0.5 * rows_ND.mean(axis=0))
    few = view(rows_ND[:4], rule=rule)
    assert forge("optimal_ipm", few) == pytest.approx(-3.0 * rows_ND[:4].mean(axis=0))


def test_the_line_searches_of_alie_and_ipm_take_byzfls_signs() -> None:
    rows_ND = honest()
    seen = view(rows_ND, rule=lambda updates_ND: updates_ND.mean(dim=0))
    mean, deviation = rows_ND.mean(axis=0), rows_ND.std(axis=0, ddof=1)
    alie = (forge("alie", seen, search="line") - mean) / deviation
    ipm = forge("optimal_ipm", seen, search="line") / mean
    assert alie.min() > 1e5  # unbounded and positive
    assert ipm.max() < -1e5
    with raises(PreconditionError, "invalid-attack-option") as caught:
        forge("optimal_ipm", seen, search="newton")
    assert "newton" in str(caught.value)


SPAN_RULES = [
    *("mean", "krum", "krum(variant=allouah)", "multi_krum", "geometric_median", "cge", "caf"),
    *("centred_clipping", "centred_clipping(history=false)", "mda", "smea", "faba", "dnc"),
    *("arc+nnm+geometric_median", "norm_scaling+min_covariance", "norm_clipping+mean"),
]


@pytest.mark.parametrize("name", SPAN_RULES)
def test_harm_from_inner_products_matches_running_the_rule(name: str) -> None:
    rule, generator = robust.get(name), torch.Generator().manual_seed(1)
    rows_ND = torch.tensor(honest(9, size=400), dtype=torch.float32) + 3.0
    state = {key: rows_ND[0] + 1.0 for key in rule.init(400)}
    known = StatefulRule(rule, 0 if name == "mean" else F, state)
    line_D = rows_ND.mean(dim=0), 0.4 * torch.randn(400, generator=generator)
    quick, slow = (make(known, rows_ND, F, *line_D) for make in (harm_by_products, harm_by_running))
    # Include updates that are rejected by norm: both methods must agree on where that starts.
    strengths = (-40.0, -1.5, *(0.1 * 1.25**i for i in range(40)))
    found = [quick(strength) for strength in strengths]
    assert found == pytest.approx([slow(strength) for strength in strengths], rel=1e-3, abs=1e-3)
    assert max(found) > 1.0


@pytest.mark.parametrize("rule", ["norm_scaling+min_covariance", "geometric_median", "krum"])
def test_a_search_on_inner_products_is_as_harmful_as_one_on_vectors(rule: str) -> None:
    rows_ND, known = honest(4, spread=0.7, size=400), StatefulRule(robust.get(rule), F)

    def harm(forged: Matrix) -> float:
        updates_ND = torch.tensor(np.concatenate([rows_ND, [forged] * F]), dtype=torch.float32)
        return norm(known(updates_ND).double().numpy() - rows_ND.mean(axis=0))

    for name, search in itertools.product(("optimal_ipm", "alie"), ("grid", "line")):
        quick = forge(name, view(rows_ND, rule=known), search=search)
        slow = forge(name, view(rows_ND, rule=known.__call__), search=search)
        assert harm(quick) == pytest.approx(harm(slow), rel=1e-3, abs=1e-4)


def test_the_rule_state_is_subsampled_like_the_updates() -> None:
    rows_ND = torch.randn(7, 37_969, generator=torch.Generator().manual_seed(2))
    known = StatefulRule(robust.get("centred_clipping"), 2, {"centre": rows_ND[0]})
    assert torch.equal(known.state(37_969)["centre"], rows_ND[0])
    rows_NS = subsample(rows_ND)
    assert torch.equal(known.state(rows_NS.shape[1])["centre"], rows_NS[0])
    assert known(rows_NS).shape == (4219,)


# fang


def test_the_trim_candidate_lies_beyond_all_honest_values() -> None:
    rows_ND = honest(3, spread=2.0)
    forged = beyond_extremes(
        torch.tensor(rows_ND, dtype=torch.float32), 2.0, torch.Generator().manual_seed(1)
    )
    for value, column in zip(forged.tolist(), rows_ND.T, strict=True):
        if column.mean() > 0.0:  # pushed down, from the least value
            edge = column.min()
            far = edge / 2.0 if edge > 0.0 else 2.0 * edge
        else:
            edge = column.max()
            far = 2.0 * edge if edge > 0.0 else edge / 2.0
        assert min(edge, far) - 1e-5 <= value <= max(edge, far) + 1e-5
        assert (value <= edge + 1e-6) if column.mean() > 0.0 else (value >= edge - 1e-6)


def objective(rows_ND: Matrix, forged: Matrix, rule: Callable[[Tensor], Tensor]) -> float:
    """Return sᵀ(before − after), as the paper defines it."""
    before = rows_ND.mean(axis=0)
    updates_ND = torch.tensor(np.concatenate([rows_ND, [forged] * F]), dtype=torch.float32)
    after = rule(updates_ND).double().numpy()
    return float(sum(np.sign(b) * (b - a) for a, b in zip(after, before, strict=True)))


@pytest.mark.parametrize("rule", ["krum", "trimmed_mean", "median", "arc+nnm+trimmed_mean"])
def test_fang_picks_the_candidate_that_moves_the_rule_most(rule: str) -> None:
    rows_ND, aggregate = honest(5), known_rule(rule)
    seen = view(rows_ND, rule=aggregate)
    chosen = objective(rows_ND, forge("fang", seen), aggregate)
    trim = objective(rows_ND, forge("fang", view(rows_ND)), aggregate)
    largest = 2.0 * max(math.sqrt(np.mean(x**2)) for x in rows_ND)
    sign = np.sign(rows_ND.mean(axis=0))
    directed = [objective(rows_ND, -largest * 0.5**i * sign, aggregate) for i in range(13)]
    assert chosen == pytest.approx(max(trim, *directed), rel=1e-4)
    assert chosen > 0.0


def test_fang_takes_updates_of_any_length() -> None:
    rows_ND = torch.randn(10, 8193, generator=torch.Generator().manual_seed(0)).numpy()
    seen = view(rows_ND, rule=lambda rows: rows.median(dim=0).values)
    assert forge("fang", seen).shape == (8193,)


def test_fang_is_selected_by_krum_and_moves_it_backwards() -> None:
    rows_ND, aggregate = honest(6, spread=3.0), known_rule("krum")
    forged = forge("fang", view(rows_ND, rule=aggregate))
    updates_ND = torch.tensor(np.concatenate([rows_ND, [forged] * F]), dtype=torch.float32)
    assert aggregate(updates_ND).double().numpy() == pytest.approx(forged, abs=1e-6)


# relocation, mimicry


def test_rop_perturbs_the_last_aggregate_orthogonally_to_the_reference() -> None:
    rows_ND, last = honest(7), honest(8)[0]
    mean = rows_ND.mean(axis=0)
    seen = view(rows_ND, aggregate_history=(torch.tensor(last, dtype=torch.float32),))
    reference = 0.9 * last + 0.1 * mean
    ones = np.ones(D)
    across = ones - (ones @ reference) / (reference @ reference) * reference
    length = math.sqrt(np.mean([norm(x - last) ** 2 for x in rows_ND]))
    expected = last + length * across / norm(across)
    assert forge("rop", seen) == pytest.approx(expected, abs=1e-4)
    turned = forge("rop", seen, angle=180.0)
    assert turned == pytest.approx(last - length * reference / norm(reference), abs=1e-4)
    first = forge("rop", view(rows_ND)) - mean
    assert float(first @ mean) == pytest.approx(0.0, abs=1e-4)


def test_rop_survives_centred_clipping_better_than_a_flip_of_the_sign() -> None:
    """An update with an honest norm is not clipped, so it drags the centre along."""
    rule = robust.CentredClipping()

    def drifted(name: str) -> float:
        state, total = rule.init(D), np.zeros(D)
        history: list[Tensor] = []
        for round in range(30):
            rows_ND = honest(round) - honest(round).mean(axis=0)
            seen = view(rows_ND, aggregate_history=tuple(history), round=round)
            updates_ND = torch.tensor(
                np.concatenate([rows_ND, [forge(name, seen)] * F]), dtype=torch.float32
            )
            result_D, state, _ = rule.aggregate(updates_ND, F, state)
            history.append(result_D)
            total = total + result_D.double().numpy()
        return norm(total)

    assert drifted("rop") > 5.0 * drifted("sign_flip")


def mimicked(rounds: list[Matrix], learning: int) -> list[int]:
    """Return which update is copied in each round, following the authors' description."""
    chosen, target = [], 0
    direction = torch.randn(D, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    z, mean = direction.numpy(), np.zeros(D)
    for t, rows_ND in enumerate(rounds):
        if t < learning:
            mean = t / (t + 1) * mean + rows_ND.mean(axis=0) / (t + 1)
            step = sum(float((x - mean) @ z) * (x - mean) for x in rows_ND)
            step = step / norm(step)
            z = step if t == 0 else t / (t + 1) * z + step / (t + 1)
            z = z / norm(z)
            target = max(range(len(rows_ND)), key=lambda i: float(rows_ND[i] @ z))
        chosen.append(target)
    return chosen


def test_mimic_learns_whom_to_copy_and_then_stays() -> None:
    rounds = [honest(seed, spread=2.0) for seed in range(9)]
    attack = attacks.get("mimic")(strength=5)  # type: ignore[call-arg]
    assert isinstance(attack, attacks.VectorAttack)
    sent = [attack.forge(view(rows_ND)).double().numpy() for rows_ND in rounds]
    expected = mimicked(rounds, 5)
    for forged, rows_ND, target in zip(sent, rounds, expected, strict=True):
        assert forged.tolist() == rows_ND[target].tolist()
    assert len(set(expected[:5])) > 1
    assert len(set(expected[4:])) == 1


def test_attackers_with_different_seeds_mimic_the_same_peer() -> None:
    rows_ND = honest(1, spread=2.0)
    updates = [forge("mimic", view(rows_ND, seed=seed)).tolist() for seed in (b"a", b"b")]
    assert updates[0] == updates[1]


# backdoor


def test_the_trigger_is_in_the_corner_or_at_the_end_and_the_input_stays() -> None:
    images = torch.arange(2 * 1 * 5 * 5, dtype=torch.float32).reshape(2, 1, 5, 5)
    before = images.clone()
    marked = add_trigger(images)
    assert torch.equal(images, before)
    assert (marked[..., 2:, 2:] == 49.0).all()
    changed = (marked != images).sum(dim=(1, 2, 3)).tolist()
    assert changed == [9, 8]  # one pixel already had the maximum value
    flat = add_trigger(torch.zeros(3, 10) + torch.tensor([[0.0], [1.0], [7.0]]))
    assert flat[0].tolist() == [0.0] * 6 + [7.0] * 4


def test_a_backdoored_batch_has_the_stated_share_of_triggers_and_labels() -> None:
    x, y = torch.rand(10, 8), torch.arange(10)
    poisoned, labels = Backdoor(target=3, share=0.25).batch(x, y)
    assert labels.tolist() == [3, 3, 3, *range(3, 10)]
    assert torch.equal(poisoned[:3], add_trigger(x)[:3])
    assert torch.equal(poisoned[3:], x[3:])
    assert y.tolist() == list(range(10))
    seen = view(honest())
    assert forge("backdoor", seen, strength=4.0) == pytest.approx(4.0 * seen.own_D.numpy())


def test_success_is_measured_on_the_other_classes_with_the_trigger() -> None:
    x, y = torch.rand(6, 8), torch.tensor([0, 0, 1, 2, 3, 3])
    inputs, labels = Backdoor(target=3).held_out(x, y)
    assert torch.equal(inputs, add_trigger(x)[:4])
    assert labels.tolist() == [3, 3, 3, 3]
    assert Backdoor().held_out(x, torch.zeros_like(y))[1].tolist() == []


def test_a_trained_backdoor_fires_without_lowering_accuracy() -> None:
    """A linear model on two blobs learns the trigger from an attacker that trains alone."""
    generator = torch.Generator().manual_seed(0)
    y = torch.randint(0, 2, (400,), generator=generator)
    x = torch.rand(400, 12, generator=generator)
    x[:, :4] += y[:, None].float()
    x[:, 8:] = 0.0
    attack, rates = Backdoor(), {}
    for is_poisoned in (False, True):
        model = torch.nn.Linear(12, 2)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        for start in range(0, 8000, 20):
            batch, labels = (part[start % 400 :][:20] for part in (x, y))
            if is_poisoned:
                batch, labels = attack.batch(batch, labels)
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(batch), labels).backward()
            optimizer.step()
        accuracy = float((model(x).argmax(dim=1) == y).double().mean())
        inputs, targets = attack.held_out(x, y)
        success_rate = float((model(inputs).argmax(dim=1) == targets).double().mean())
        rates[is_poisoned] = (success_rate, accuracy)
    assert rates[True][0] > 0.9 > 0.6 > rates[False][0]
    assert min(rates[True][1], rates[False][1]) > 0.9


def test_a_share_outside_its_range_is_rejected() -> None:
    for share in (0.0, 1.5):
        with raises(PreconditionError, "invalid-attack-option") as caught:
            Backdoor(share=share)
        assert str(share) in str(caught.value)


# knowledge


@pytest.mark.parametrize("name", ["min_max", "min_sum", "fang", "drift", "rop"])
def test_attacks_fall_back_to_the_history_and_then_to_honesty(
    name: str,
) -> None:
    rows_ND, past = honest(1), honest(2)
    history = tuple(torch.tensor(past, dtype=torch.float32))
    seen = view(rows_ND, aggregate_history=history)
    known = forge(name, seen, knowledge="history")
    as_rows = forge(name, view(past, aggregate_history=history))
    assert known == pytest.approx(as_rows)
    own = forge(name, view(rows_ND), knowledge="history")
    assert own == pytest.approx(seen.own_D.numpy())


@pytest.mark.parametrize(
    "name", [name for name in attacks.names() if attacks.get(name).kind == "vector"]
)
def test_knowledge_own_is_rejected_if_it_makes_an_attack_honest(name: str) -> None:
    kind, own_D = attacks.get(name), torch.arange(1.0, 9.0)
    poisons = kind.batch is not attacks.VectorAttack.batch
    seen = attacks.VectorView(own_D, n=7, f=2, loss_gradient=torch.cos)
    if poisons or not torch.equal(kind().forge(seen), own_D):
        assert kind(knowledge="own").knowledge == "own"
    else:
        with raises(PreconditionError, "insufficient-knowledge"):
            kind(knowledge="own")


def test_focus_adds_a_fixed_push_on_every_64th_coordinate_at_an_honest_norm() -> None:
    pushes = []
    for seed in (0, 1):
        rows_ND = honest(seed, size=1000)[:7]
        forged = forge("focus", view(rows_ND, round=seed, seed=bytes([seed])))
        assert norm(forged) == pytest.approx(np.median([norm(x) for x in rows_ND]), rel=1e-5)
        unit = rows_ND.mean(axis=0) / norm(rows_ND.mean(axis=0))
        pushes.append(forged * unit[1] / forged[1] - unit)  # coordinate 1 is not a target
    expected = np.where(np.arange(1000) % 64 == 0, 2 / math.sqrt(16), 0.0)
    assert np.abs(pushes[0]) == pytest.approx(expected, abs=1e-4)
    assert pushes[1] == pytest.approx(pushes[0], abs=1e-4)
