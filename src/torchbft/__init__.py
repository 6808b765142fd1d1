"""Byzantine fault-tolerant training and inference for PyTorch.

Machines of different owners train one model without a central server. Up to f < n/3 of them may be
Byzantine. Start with ``join`` for a training loop, ``robust`` for the aggregation rules alone, and
``parallelize`` or ``vote`` for verified inference. ``docs/reference/python-api.md`` lists the
public names. All others are private.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from torchbft._version import __version__
from torchbft.primitives import features as _features

__all__ = [
    "ClassPrior",
    "ReceiptError",
    "RunOver",
    "Swarm",
    "Task",
    "__version__",
    "all_reduce",
    "errors",
    "is_judging",
    "join",
    "parallelize",
    "rl",
    "robust",
    "robust_hook",
    "save_weights",
    "train",
    "verify_receipt",
    "vote",
    "vote_among_ranks",
]

if TYPE_CHECKING:
    from torchbft import errors, rl, robust
    from torchbft.distributed.comm_hook import robust_hook
    from torchbft.distributed.process_group import all_reduce
    from torchbft.inference.receipts.client import verify_receipt
    from torchbft.inference.redundant import vote, vote_among_ranks
    from torchbft.inference.tensor_parallel.parallel import parallelize
    from torchbft.primitives.errors import ReceiptError
    from torchbft.pytorch.classes.prior import ClassPrior
    from torchbft.pytorch.joining.start_state import save_weights
    from torchbft.pytorch.judging import is_judging
    from torchbft.pytorch.links.base import RunOver
    from torchbft.pytorch.session import Swarm, join
    from torchbft.pytorch.task import Task
    from torchbft.pytorch.train import train

_LAZY = {
    "all_reduce": "distributed.process_group",
    "ClassPrior": "pytorch.classes.prior",
    "is_judging": "pytorch.judging",
    "join": "pytorch.session",
    "parallelize": "inference.tensor_parallel.parallel",
    "ReceiptError": "primitives.errors",
    "robust_hook": "distributed.comm_hook",
    "RunOver": "pytorch.links.base",
    "save_weights": "pytorch.joining.start_state",
    "Swarm": "pytorch.session",
    "Task": "pytorch.task",
    "train": "pytorch.train",
    "verify_receipt": "inference.receipts.client",
    "vote": "inference.redundant",
    "vote_among_ranks": "inference.redundant",
}


def _built_in_features() -> tuple[_features.Feature, ...]:
    from torchbft.features import BUILT_IN  # every ``import torch`` runs this file

    return BUILT_IN


_features.use_table(_built_in_features)


def __getattr__(name: str) -> Any:
    """Import the public API, and with it torch, on first use."""
    if name in ("errors", "rl", "robust"):
        return import_module(f"torchbft.{name}")
    if name not in _LAZY:
        raise AttributeError(f"module 'torchbft' has no attribute {name!r}")
    return getattr(import_module(f"torchbft.{_LAZY[name]}"), name)


def __dir__() -> list[str]:
    return sorted(__all__)


def register_backend() -> None:
    """Register the backend name ``"torchbft"`` with ``torch.distributed``.

    torch calls this through an entry point when it is imported. The backend itself is imported only
    when a process group is created.
    """
    distributed = import_module("torch.distributed")
    if not distributed.is_available():
        return

    def create(*given: Any) -> Any:
        return import_module("torchbft.distributed.process_group").create(*given)

    devices = ["cpu", "cuda"]
    distributed.Backend.register_backend("torchbft", create, extended_api=True, devices=devices)
