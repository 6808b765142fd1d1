"""Distances by name: any answer has one, files are read back, and nothing else is taken."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.tensors.verification.tolerance import KNOWN, Tolerance

LOGITS = torch.tensor([[0.0, 1.0]])
HONEST: dict[str, Any] = {"exact": ("a", LOGITS), "edit": "abc", "text_and_logits": ("abc", LOGITS)}
LIES = [
    None,
    7,
    "xyz",
    [[1]],
    ("abc",),
    ("abc", 7),
    (LOGITS, LOGITS),
    ([{}], LOGITS),
    torch.tensor(1.0),
    LOGITS[0],
    np.zeros(2),
]


@pytest.mark.parametrize("name", KNOWN)
def test_whatever_a_liar_answers_it_has_a_distance(name: str) -> None:
    tolerance, honest = Tolerance(name), HONEST.get(name, LOGITS)
    assert tolerance(honest, honest) == 0.0
    for lie in LIES:
        assert tolerance(honest, lie) > 0
        assert tolerance(lie, honest) > 0
        for other in LIES:  # colluding liars
            assert not math.isnan(tolerance(lie, other))


def test_alpha_weighs_the_text() -> None:
    for alpha in (0.0, 0.25, 1.0):
        tolerance = Tolerance("text_and_logits", alpha=alpha)
        assert tolerance(("ab", LOGITS), ("ac", LOGITS)) == pytest.approx(alpha / 2)


def test_a_file_is_read_back(tmp_path: Path) -> None:
    path = tmp_path / "run" / "distance.json"
    tolerance = Tolerance("text_and_logits", 0.01, 0.3, {"samples": 5})
    tolerance.save(path)
    assert Tolerance.load(path) == Tolerance.load(str(path)) == tolerance


@pytest.mark.parametrize("text", ["", "{", '{"distance": "far"}', '{"epsilon": -1}', '{"x": 1}'])
def test_a_file_that_is_no_tolerance_is_refused(tmp_path: Path, text: str) -> None:
    path = tmp_path / "distance.json"
    path.write_text(text)
    with pytest.raises(ConfigError, match="no tolerance"):
        Tolerance.load(path)
    with pytest.raises(ConfigError, match="no tolerance"):
        Tolerance.load(tmp_path / "missing.json")


def test_an_unknown_distance_is_refused() -> None:
    with pytest.raises(PreconditionError, match="no distance 'far'"):
        Tolerance("far")
