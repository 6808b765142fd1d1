"""Settle a run's stakes on an EVM chain. The specification is ``docs/protocol/chain.md``.

Most modules of this package need web3.py, an optional dependency. Call ``require_web3`` before
importing one.
"""

from __future__ import annotations

from importlib.util import find_spec

import msgspec
from msgspec import UNSET

from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.features import Feature
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import RunSpec, invalid_setting

MIN_ANCHORS_PER_TIMEOUT = 4
"""So that a few checkpoints that fail do not close the contract."""


def require_web3() -> None:
    """Raise ConfigError unless web3.py is installed."""
    if find_spec("web3") is None:
        raise ConfigError(
            "settling on a chain needs web3.py, which is not installed",
            code="web3-missing",
            hint="in a checkout of torchbft: pip install '.[chain]'",
        )


def check_chain(run: RunSpec) -> None:
    """Raise ConfigError if a run's ``[chain]`` and ``[stake]`` tables do not fit together."""
    if (what := _chain_error(run.chain, run.stake)) is not None:
        raise invalid_setting(what, "correct it", code="chain-settings")


def _chain_error(chain: Chain | msgspec.UnsetType, stake: Stake | msgspec.UnsetType) -> str | None:
    on_chain = stake is not UNSET and stake.on_chain
    if chain is UNSET:
        return "stake.on_chain = true needs a [chain] table with a chain_id" if on_chain else None
    if stake is UNSET or not on_chain:
        return "[chain] needs a [stake] table with on_chain = true"
    if any(int(address, 16) == 0 for address in stake.addresses.values()):
        return "stake.addresses has the zero address; torchbft chain key prints a member's address"
    if chain.timeout < MIN_ANCHORS_PER_TIMEOUT * chain.anchor_interval:
        return (
            f"chain.timeout must be at least {MIN_ANCHORS_PER_TIMEOUT} times"
            f" chain.anchor_interval ({chain.anchor_interval}), got {chain.timeout}"
        )
    return None


CHAIN = Feature(
    "chain",
    "[chain]",
    lambda run: run.chain is not UNSET or bool(run.stake and run.stake.on_chain),
    check=check_chain,
    parts={
        "node": f"{__name__}.node.service:open_bridge",
    },
)
