"""The built-in tasks, which are imported on demand by name."""

from typing import TYPE_CHECKING  # noqa: F401 (the releases list it as a name of this module)

from torchbft.pytorch.task import get_task
from torchbft.runfile.builtin_tasks import DEFAULT_LANGUAGE_MODEL, names

__all__ = ["DEFAULT_LANGUAGE_MODEL", "get_task", "names"]
