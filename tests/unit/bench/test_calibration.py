"""ε between honest answers and cheats: on answers made up here."""

import pytest
import torch
from torch import Tensor

from torchbft.bench import calibration
from torchbft.bench.calibration import Calibration, between, found, separation, with_words
from torchbft.tensors.verification.tolerance import Tolerance

REQUESTS, T, V = 20, 3, 8


def logits(noise: float = 0.0, seed: int = 1) -> list[Tensor]:
    """Answers to all requests, changed by this much."""
    truth, other = (torch.Generator().manual_seed(s) for s in (0, seed))
    return [
        torch.randn(T, V, generator=truth) + noise * torch.randn(T, V, generator=other)
        for _ in range(REQUESTS)
    ]


def finding(tolerance: Tolerance, honest: float, **lies: float) -> Calibration:
    variants = [with_words(logits(honest, seed)) for seed in (1, 2, 3)]
    cheats = {name: with_words(logits(noise, 9)) for name, noise in lies.items()}
    return found(tolerance, with_words(logits()), variants, cheats)


@pytest.mark.parametrize("name", ["relative_l2", "max_abs", "kl", "text_and_logits"])
def test_epsilon_lies_well_between_honest_answers_and_cheats(name: str) -> None:
    measured = finding(Tolerance(name), 1e-6, near=1e-3, far=1.0)
    assert 3 * measured.honest < measured.tolerance.epsilon < measured.cheats["near"] / 3
    assert measured.false_alarms == 0.0
    assert measured.detected == {"near": 1.0, "far": 1.0}


def test_a_cheat_that_computes_what_honest_workers_do_is_not_told_apart() -> None:
    measured = finding(Tolerance("relative_l2"), 1e-3, same=1e-3)
    assert measured.tolerance.epsilon == 2 * measured.honest
    assert measured.detected == {"same": 0.0}


def test_equal_answers_leave_room_for_rounding_alone() -> None:
    assert between(0.0, []) == 2 * calibration.ROUNDING
    assert between(0.0, [1.0]) == pytest.approx(2**-26)


def test_alpha_is_that_which_tells_most_apart() -> None:
    """Honest answers whose likeliest word changes now and then: the text should weigh less."""
    plain = [([1, 2, 3], it) for it in logits()]
    flips = [([1, 2, 3 + (i == 2)], it) for i, it in enumerate(logits(1e-6))]
    lies = {"noise": [([1, 2, 4], it) for it in logits(1.0)]}

    def at(alpha: float) -> Calibration:
        return found(Tolerance("text_and_logits", alpha=alpha), plain, [flips], lies)

    assert max(map(at, (0.1, 0.5, 0.9)), key=separation).tolerance.alpha == 0.1
