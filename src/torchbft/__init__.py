"""Train one PyTorch model across machines that do not trust each other."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from torchbft import _aliases
from torchbft._version import __version__

__all__ = [
    "RunOver",
    "Swarm",
    "Task",
    "__version__",
    "all_reduce",
    "join",
    "parallelize",
    "robust",
    "train",
    "vote",
    "vote_among_ranks",
]

if TYPE_CHECKING:
    from torchbft import robust
    from torchbft.distributed.process_group import all_reduce
    from torchbft.inference.redundant import vote, vote_among_ranks
    from torchbft.inference.tensor_parallel.module import parallelize
    from torchbft.pytorch.links.base import RunOver
    from torchbft.pytorch.session import Swarm, join
    from torchbft.pytorch.task import Task
    from torchbft.pytorch.train import train

_LAZY = {
    "all_reduce": "distributed.process_group",
    "join": "pytorch.session",
    "parallelize": "inference.tensor_parallel.module",
    "RunOver": "pytorch.links.base",
    "Swarm": "pytorch.session",
    "Task": "pytorch.task",
    "train": "pytorch.train",
    "vote": "inference.redundant",
    "vote_among_ranks": "inference.redundant",
}

_aliases.install()


def __getattr__(name: str) -> Any:
    """Load the trainer's side, and torch with it, once it is asked for."""
    if name == "robust":
        return import_module("torchbft.robust")
    if name not in _LAZY:
        raise AttributeError(f"module 'torchbft' has no attribute {name!r}")
    return getattr(import_module(f"torchbft.{_LAZY[name]}"), name)


def __dir__() -> list[str]:
    return sorted(__all__)


def register_backend() -> None:
    """Make ``init_process_group("torchbft")`` known. torch calls this when it is imported; what the
    backend needs is loaded once a group is made."""
    distributed = import_module("torch.distributed")
    if not distributed.is_available():
        return

    def create(*given: Any) -> Any:
        return import_module("torchbft.distributed.process_group").create(*given)

    distributed.Backend.register_backend("torchbft", create, extended_api=True, devices=["cpu"])
