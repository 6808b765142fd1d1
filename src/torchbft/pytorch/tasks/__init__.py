"""The built-in tasks, which are imported on demand by name."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.spelling import did_you_mean

if TYPE_CHECKING:
    from torchbft.pytorch.task import Task

_TASKS = {
    "digits": "Digits",
    "fashion_mnist": "FashionMNIST",
    "kjv": "KingJamesBible",
    "lora": "LoraFineTuning",
    "rl": "Arithmetic",
}
DEFAULT_LANGUAGE_MODEL = "distilbert/distilgpt2"
"""Default model of the ``lora`` task: Apache-2.0, ungated, and small enough for a laptop CPU."""


def names() -> tuple[str, ...]:
    """Return the names of the built-in tasks."""
    return tuple(_TASKS)


def get_task(name: str) -> Task:
    """Create a built-in task.

    Args:
        name: One of ``names()``. Hyphens may replace underscores.

    Raises:
        ConfigError: The name is unknown, or the task's data is not installed.
    """
    module = name.replace("-", "_")
    if module not in _TASKS:
        raise ConfigError(
            f"unknown task {name[:40]!r}",
            where="task",
            hint=f"{did_you_mean(name, _TASKS)}use one of {', '.join(_TASKS)}, or file.py:Class for"
            " your own",
            code="unknown-task",
        )
    loaded = importlib.import_module(f"torchbft.pytorch.tasks.{module}")
    task: Task = getattr(loaded, _TASKS[module])()
    return task
