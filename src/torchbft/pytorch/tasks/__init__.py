"""The built-in tasks, which are imported on demand by name."""

from torchbft.pytorch.task import get_task
from torchbft.runfile.builtin_tasks import DEFAULT_LANGUAGE_MODEL, names

__all__ = ["DEFAULT_LANGUAGE_MODEL", "get_task", "names"]
