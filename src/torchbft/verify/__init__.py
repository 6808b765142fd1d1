"""Offline verification of a run directory. The entry point is ``verify``."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torchbft.verify.run import (
        CheckedModel,
        LedgerFault,
        MemberResult,
        Problem,
        Verdict,
        VerifiedRound,
        verify,
    )

__all__ = [
    "CheckedModel",
    "LedgerFault",
    "MemberResult",
    "Problem",
    "Verdict",
    "VerifiedRound",
    "verify",
]


def __getattr__(name: str) -> Any:
    # Imported on first use: commands that only need ``run_directory`` must not load torch.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("torchbft.verify.run"), name)
