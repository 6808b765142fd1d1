"""Invalid arguments of ``torchbft serve``. ``tests/integration/test_serving.py`` runs it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.inference.serving_log import ServingLog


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
    ran = torchbft("serve", tmp_path, "--peers", 4, "--port", 0)
    ran.assert_error("unusable-model", "config.json")


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (["--redundancy", 4], "bad-redundancy"),
        (["--redundancy", 3, "--shards-only"], "bad-option"),
        (["--api-key", ""], "bad-option"),
        (["--dtype", "bfloat16"], "bad-option"),
        (["--device", "cuda:99", "--redundancy", 3], "bad-option"),
        (["--device", "meta", "--redundancy", 3], "bad-option"),
        (["--front", "a"], "bad-option"),
        (["--task", "kjv"], "unusable-model"),
    ],
)
def test_bad_options_are_rejected_before_anything_starts(
    torchbft: Callable[..., Any], tmp_path: Path, options: list[Any], code: str
) -> None:
    torchbft("serve", tmp_path, "--port", 0, *options).assert_error(code)


def test_status_shows_the_outliers_of_a_server(
    torchbft: Callable[..., Any], tmp_path: Path
) -> None:
    ServingLog(tmp_path).append("outlier", 2, detail="answered something else")
    assert "answered something else" in torchbft("status", tmp_path).out
    assert torchbft("status", tmp_path, "--json").data["serving"]["outliers_by_rank"] == {"2": 1}
