"""Invalid arguments of ``torchbft serve``. ``tests/integration/test_serving.py`` runs it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest


@pytest.mark.parametrize(
    "options", [["--rank", 1], ["--meet", "127.0.0.1:1"], ["--rank", 4, "--meet", "127.0.0.1:1"]]
)
def test_rank_and_meet_must_be_given_together(torchbft: Callable[..., Any], options: Any) -> None:
    ran = torchbft("serve", ".", "--peers", 4, *options)
    ran.assert_error("invalid-rank", *options)


def test_a_directory_without_a_model_is_rejected(
    torchbft: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", object())
    ran = torchbft("serve", tmp_path, "--peers", 4)
    ran.assert_error("unusable-model", "config.json")
