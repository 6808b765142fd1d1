"""Settle a run's stakes on an EVM chain. The specification is ``docs/protocol/chain.md``.

The modules of this package need web3.py, an optional dependency. Call ``require_web3`` before
importing one.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec

from torchbft.primitives.errors import ConfigError


def require_web3() -> None:
    """Raise ConfigError unless web3.py is installed."""
    if find_spec("web3") is None:
        raise ConfigError(
            "settling on a chain needs web3.py, which is not installed",
            code="web3-missing",
            hint="pip install 'torchbft[chain]'",
        )


def _keep_recursion_limit() -> None:
    """Import py_ecc before web3.py does, and undo its recursion limit of 100,000.

    Under that limit, deeply nested JSON from a peer overflows the C stack and kills the process.
    """
    limit = sys.getrecursionlimit()
    with suppress(ImportError):
        import_module("py_ecc")
    sys.setrecursionlimit(limit)


_keep_recursion_limit()
