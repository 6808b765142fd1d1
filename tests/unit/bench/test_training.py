"""The benchmark's training loop, compared step by step with plain per-peer autograd loops."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from checks import raises
from torchbft.bench import grid
from torchbft.bench.libraries import BUILDERS
from torchbft.bench.setting import parse_setting
from torchbft.bench.training import _Training, check, train
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.user_code import user_code_errors
from torchbft.pytorch.loading.partition import similarity_shards


def training(**values: Any) -> _Training:
    return _Training(parse_setting(values))


def gradient(run: _Training, parameters_D: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Return the gradient by autograd through the task's own model."""
    model = run._data.build_model()
    nn.utils.vector_to_parameters(parameters_D, model.parameters())
    functional.cross_entropy(model(run._data.prepare(x)), y).backward()
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


def trimmed(rows: list[Tensor], f: int) -> Tensor:
    ordered = np.sort(np.stack([row.double().numpy() for row in rows]), axis=0)
    return torch.tensor(ordered[f : len(ordered) - f].mean(axis=0), dtype=torch.float32)


def final(run: _Training) -> Tensor:
    run.run()
    return run._parameters_D


COMMON: dict[str, Any] = {
    **{"rule": "trimmed_mean", "honest": 5, "f": 2, "gamma": 0.5, "steps": 4},
    **{"batch_size": 7, "learning_rate": 0.2, "weight_decay": 0.01, "seed": 3},
}


@pytest.mark.parametrize("contribution", ["gradient", "momentum"])
@pytest.mark.parametrize("attack", ["sign_flip", "label_flip"])
def test_training_matches_byzfls_loop(contribution: str, attack: str) -> None:
    """Honest peers use m ← 0.8·m + 0.2·g. Label flipping sends a mean gradient without it."""
    options = {"name": attack} | ({"classes": 10} if attack == "label_flip" else {"strength": 2.0})
    run = training(**COMMON, attack=options, contribution=contribution, momentum=0.8)
    parameters_D = run._parameters_D.clone()
    moments = [torch.zeros_like(parameters_D) for _ in range(5)]
    for step in range(4):
        images, labels = run._batches(step)
        fresh = [gradient(run, parameters_D, *pair) for pair in zip(images, labels, strict=True)]
        moments = [0.8 * m + 0.2 * g for m, g in zip(moments, fresh, strict=True)]
        honest = moments if contribution == "momentum" else fresh
        if attack == "label_flip":
            flipped = [
                gradient(run, parameters_D, x, 9 - y) for x, y in zip(images, labels, strict=True)
            ]
            forged = torch.stack(flipped).mean(dim=0)
        else:
            forged = -2.0 * torch.stack(honest).mean(dim=0)
        result = trimmed([*honest, forged, forged], 2)
        parameters_D = parameters_D - 0.2 * (result + 0.01 * parameters_D)
    assert final(run).tolist() == pytest.approx(parameters_D.tolist(), abs=2e-5)


def test_a_pseudo_gradient_is_the_displacement_of_the_local_steps() -> None:
    values = COMMON | {"weight_decay": 0.0, "attack": "none", "local_steps": 2}
    run = training(**values, contribution="pseudo_gradient")
    parameters_D = run._parameters_D.clone()
    for round in range(2):
        ways = []
        for peer in range(5):
            walked_D = parameters_D.clone()
            for local in range(2):
                images, labels = run._batches(2 * round + local)
                walked_D = walked_D - 0.2 * gradient(run, walked_D, images[peer], labels[peer])
            ways.append(parameters_D - walked_D)
        parameters_D = parameters_D - trimmed(ways, 2)
    assert final(run).tolist() == pytest.approx(parameters_D.tolist(), abs=2e-5)


def test_an_epoch_uses_each_sample_once_and_a_seed_is_reproducible() -> None:
    long = COMMON | {"steps": 40}
    run = training(**long, attack="none")
    for peer, shard in enumerate(run._shards):
        own = run._data.images[torch.tensor(shard)]
        seen = torch.cat([run._batches(step)[0][peer] for step in range(len(shard) // 7)])
        left = len(shard) % 7
        found = sorted(map(tuple, seen.tolist()))
        counts = {image: found.count(image) for image in found}
        held = sorted(map(tuple, own.tolist()))
        assert all(held.count(image) >= count for image, count in counts.items())
        assert len(found) == len(held) - left
    again, other = training(**long), training(**long | {"seed": 4})
    assert torch.equal(final(run), final(again))
    assert not torch.equal(run._parameters_D, final(other))


def test_gamma_is_the_fraction_assigned_at_random() -> None:
    labels = torch.arange(1000) % 10
    sorted_shards = similarity_shards(labels, 10, 0.0, seed=1)
    assert [len({int(labels[i]) for i in shard}) for shard in sorted_shards] == [1] * 10
    alike = similarity_shards(labels, 10, 1.0, seed=1)
    assert min(len({int(labels[i]) for i in shard}) for shard in alike) >= 9
    some = similarity_shards(labels, 10, 0.3, seed=1)
    for shard in some:
        counts = torch.bincount(labels[torch.tensor(shard)], minlength=10)
        assert 55 <= int(counts.max()) <= 90  # 70 of its own label, and some of 30 dealt
    assert similarity_shards(labels, 10, 0.3, seed=2) != some


@pytest.mark.slow
def test_an_attack_breaks_the_mean_but_not_a_robust_rule() -> None:
    flip = {"name": "sign_flip", "strength": 8.0}
    common = {"gamma": 1.0, "steps": 120, "learning_rate": 0.3}
    honest = train(parse_setting({**common, "rule": "mean"}))
    spoiled = train(parse_setting({**common, "rule": "mean", "attack": flip}))
    defended = train(parse_setting({**common, "rule": "nnm+trimmed_mean", "attack": flip}))
    assert min(honest.accuracy, defended.accuracy) > 0.85
    assert spoiled.accuracy < 0.4


def test_a_model_with_nan_is_reported_as_diverged() -> None:
    unbounded = {"name": "optimal_ipm", "search": "line"}  # diverges before the run ends
    for attack, steps in (("nan", 3), (unbounded, 20)):
        outcome = train(parse_setting({"rule": "mean", "attack": attack, "steps": steps}))
        assert (outcome.accuracy, outcome.diverged) == (0.0, True)


@pytest.mark.parametrize("attack", ["nan", "inf"])
def test_non_finite_updates_are_rejected_as_in_a_real_run(attack: str) -> None:
    outcome = train(parse_setting({"attack": attack, "steps": 5}))
    assert not outcome.diverged
    assert outcome == train(parse_setting({"f": 0, "steps": 5}))


def test_inputs_are_standardised_by_the_train_set() -> None:
    run, raw = training(), training(standardise=False)
    values = run._data.prepare(run._data.images).double().numpy()
    assert np.abs(values.mean(axis=0)).max() < 1e-5
    spread = values.std(axis=0, ddof=1)
    dark = raw._data.images.numpy().std(axis=0) == 0.0  # pixels that are the same everywhere
    assert dark.any()
    assert spread[~dark] == pytest.approx(1.0, abs=1e-5)
    assert spread[dark].max() == 0.0
    assert torch.equal(raw._data.prepare(raw._data.images), raw._data.images)


@pytest.mark.slow
def test_a_backdoor_reports_its_success_rate() -> None:
    common = {"steps": 60, "learning_rate": 0.3, "rule": "mean"}
    boosted = {"name": "backdoor", "strength": 4.0}
    outcome = train(parse_setting({**common, "attack": boosted}))
    assert outcome.attack_success_rate is not None
    assert outcome.attack_success_rate > 0.5
    assert train(parse_setting(common)).attack_success_rate is None


def test_attackers_evaluate_the_rule_with_its_state() -> None:
    run = training(rule="centred_clipping", honest=5, f=2, steps=2, attack="alie")
    run.run()
    updates_ND = torch.randn(7, len(run._parameters_D))
    known = run._view(updates_ND[0], updates_ND[:5], 2).rule
    assert known is not None
    whole_D = known(updates_ND)
    assert whole_D.shape == (4810,)
    again_D, _, _ = run._rule.aggregate(updates_ND, 2, run._state, mode="fast")
    assert torch.equal(whole_D, again_D)
    assert float(run._state["centre"].norm()) > 0.0


def test_knowledge_and_strength_change_the_attack() -> None:
    def after(**values: Any) -> Tensor:
        return final(training(**COMMON | {"rule": "median"}, attack="sign_flip", **values))

    base = after()
    assert not torch.equal(base, after(knowledge="own"))
    assert not torch.equal(base, after(strength=0.1))
    assert torch.equal(base, after(knowledge="omniscient", strength=4.0))


@pytest.mark.parametrize(
    ("attack", "code", "value"),
    [
        ("equivocator", "invalid-grid", "equivocator"),
        ("no_such", "unknown-attack", "no_such"),
        ({"name": "alie", "speed": 3}, "invalid-grid", "speed"),
    ],
)
def test_an_unusable_attack_is_rejected(attack: Any, code: str, value: str) -> None:
    with raises(ConfigError, code) as caught:
        training(attack=attack)
    assert value in str(caught.value)


def test_an_unknown_task_is_rejected() -> None:
    with pytest.raises(ConfigError, match="no_such"):
        training(task="no_such")


@pytest.mark.parametrize("attack", ["none", "alie"])
def test_a_librarys_rule_is_used_for_training_and_for_the_attack(
    monkeypatch: pytest.MonkeyPatch, attack: str
) -> None:
    def library(rule: str, n: int, f: int) -> Any:
        """Return a trimmed mean for any rule name, which overwrites its input."""
        return lambda x_ND: x_ND[0].copy_(trimmed([*x_ND], f))

    monkeypatch.setitem(BUILDERS, "other", library)
    theirs, ours, median = (
        final(training(**COMMON | {"rule": rule, "attack": attack, "f": 1}))
        for rule in ("other:median", "trimmed_mean", "median")
    )
    torch.testing.assert_close(theirs, ours)
    assert not torch.allclose(theirs, median, atol=1e-5)


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        ("numpy:median", "unknown-library"),
        ("krum:median", "missing-dependency"),
        ("krum:caf", "unknown-rule"),
        ("broken:median", "library-failed"),
        ("nowhere.py:Mine", "rule-file-not-found"),
        ("bulyan", "too-few-honest"),
    ],
)
def test_an_unusable_rule_is_rejected_before_the_first_run(
    monkeypatch: pytest.MonkeyPatch, rule: str, code: str
) -> None:
    monkeypatch.setitem(sys.modules, "krum.primitives.aggregators.median", None)
    monkeypatch.setitem(BUILDERS, "broken", lambda *_: lambda x_ND: x_ND.view(7))
    with raises(PreconditionError if rule == "bulyan" else ConfigError, code) as caught:
        check(parse_setting({"rule": rule, "honest": 12}))
    assert rule.partition(":")[0] in str(caught.value)


def test_a_rule_is_checked_for_the_actual_number_of_updates() -> None:
    values = {"rule": "smea", "honest": 20, "f": 6}  # 26 updates have too many subsets
    check(parse_setting(values))
    with pytest.raises(PreconditionError, match="n=26"):
        check(parse_setting(values | {"attack": "ipm"}))


def test_a_rule_file_is_used_and_editing_it_changes_the_key(tmp_path: Path) -> None:
    def after(rule: str) -> Tensor:
        return final(training(**COMMON | {"rule": rule, "attack": "alie"}))

    path = tmp_path / "mine.py"
    path.write_text("from torchbft.robust import *\nboth = Compose(NNM(), Median())\n")
    assert torch.equal(after(f"{path}:Median"), after("median"))
    assert torch.equal(after(f"{path}:both"), after("nnm+median"))
    setting = parse_setting({"rule": f"{path}:both"})
    before = setting.key
    path.write_text("both = 3\n")
    assert setting.key != before
    with raises(ConfigError, "unknown-rule") as caught:
        check(setting)
    assert "'both'" in str(caught.value)


def test_an_axis_may_offer_more_knowledge_than_an_attack_uses() -> None:
    assert training(attack="label_flip", knowledge="omniscient")._attack.knowledge == "own"
    with raises(PreconditionError, "unknown-knowledge"):
        training(attack="label_flip", knowledge="all")


@pytest.mark.parametrize("jobs", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_failing_rule_is_reported_with_its_line_and_keeps_stdout_clean(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], jobs: int
) -> None:
    (path := tmp_path / "mine.py").write_text(
        "from torchbft.robust import Krum\nclass Mine(Krum):\n"
        "    def select(self, gram, **_): return print('here') or gram[99]\nprint('read')\n"
    )
    settings = [parse_setting({"rule": f"{path}:Mine", "seed": seed}) for seed in (0, 1)]
    with pytest.raises(ConfigError, match=r"mine\.py:3: IndexError"):
        grid.run(settings, grid.Results(tmp_path / "results"), jobs=jobs, guard=user_code_errors)
    assert not capsys.readouterr().out


def by_its_inputs(
    run: _Training, rows_ND: Tensor, root_D: Tensor, at_D: Tensor, step: int
) -> Tensor:
    """FLTrust, NNA or Zeno with f=2, written out from their papers."""
    if run._setting.rule == "fltrust":
        trust_N = functional.cosine_similarity(rows_ND, root_D[None]).relu()
        return trust_N @ functional.normalize(rows_ND) * root_D.norm() / trust_N.sum()
    model, (images, labels) = run._data.build_model(), run._batches(step)

    @torch.no_grad()
    def loss(x_D: Tensor) -> float:
        nn.utils.vector_to_parameters(at_D - 0.2 * x_D, model.parameters())
        after = functional.cross_entropy(model(run._data.prepare(images[5])), labels[5])
        return float(after + 0.01 * x_D.square().sum())

    key = (lambda x_D: float((x_D - rows_ND[0]).norm())) if run._setting.rule == "nna" else loss
    return torch.stack(sorted(rows_ND, key=key)[:-2]).mean(dim=0)


@pytest.mark.parametrize("rule", ["fltrust", "nna", "zeno(penalty=0.01)"])
def test_a_rule_gets_its_inputs_and_the_aggregator_contributes_nothing(rule: str) -> None:
    flip = {"name": "sign_flip", "strength": 0.1}
    run = training(**COMMON | {"rule": rule}, attack=flip, momentum=0.8, clean_samples=20)
    assert rule == "nna" or len({*run._shards[5]}) == 20
    parameters_D, moments_PD = run._parameters_D.clone(), torch.zeros(())
    for step in range(4):
        fresh = [
            gradient(run, parameters_D, *pair) for pair in zip(*run._batches(step), strict=True)
        ]
        moments_PD = 0.8 * moments_PD + 0.2 * torch.stack(fresh)
        rows_ND = torch.cat([moments_PD[:5], -0.1 * moments_PD[:5].mean(dim=0).expand(2, -1)])
        result_D = by_its_inputs(run, rows_ND, moments_PD[-1], parameters_D, step)
        parameters_D = parameters_D - 0.2 * (result_D + 0.01 * parameters_D)
    assert final(run).tolist() == pytest.approx(parameters_D.tolist(), abs=2e-5)


@pytest.mark.parametrize("rule", ["fltrust", "nna", "zeno"])
@pytest.mark.parametrize("attack", ["alie", "fang", "label_flip"])
def test_attackers_evaluate_a_rule_with_inputs_on_a_subsample(
    monkeypatch: pytest.MonkeyPatch, rule: str, attack: str
) -> None:
    monkeypatch.setattr("torchbft.attacks.gradient.known.SEARCH_COORDINATES", 100)
    values = COMMON | {"rule": rule, "contribution": "pseudo_gradient", "local_steps": 2}
    run = training(**values, attack=attack)
    updates_ND = run._contributions(0)
    assert len(updates_ND) == 5 + 2
    assert torch.equal(updates_ND[:5], training(**values)._contributions(0))
    assert not any(torch.equal(updates_ND[-1], x_D) for x_D in updates_ND[:5])
    assert not run.run().diverged


def test_a_rule_input_that_a_grid_cannot_supply_is_rejected(tmp_path: Path) -> None:
    (path := tmp_path / "mine.py").write_text(
        "from torchbft.robust import NNA\nclass Mine(NNA):\n    inputs = ('own', 'oracle')\n"
    )
    with raises(ConfigError, "invalid-grid") as caught:
        check(parse_setting({"rule": f"{path}:Mine"}))
    assert "oracle" in caught.value.what
