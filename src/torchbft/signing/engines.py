"""Check that the consensus engine of a run is installed, or install it."""

from __future__ import annotations

from typing import cast, get_args

from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import EngineName, Member, RunSpec
from torchbft.primitives.spelling import check_choice

ENGINES: tuple[str, ...] = get_args(EngineName)


def parse_engine(name: str) -> EngineName:
    """Return the consensus engine that ``--ledger`` names. Raises ConfigError if it is unknown."""
    check_choice("--ledger", name, ENGINES)
    return cast(EngineName, name)


def installed_engine(name: str) -> EngineName:
    """Like ``parse_engine``, but also raise ConfigError if the engine is not installed."""
    if name == "cometbft":
        from torchbft.cometbft.binary import find_binary

        find_binary()
    return parse_engine(name)


def is_engine_missing(run: RunSpec, member: Member) -> bool:
    """Return whether a member needs CometBFT and has none. Raises ConfigError for a wrong one."""
    try:
        installed_engine(run.ledger.kind if member.validator else "embedded")
    except ConfigError as error:
        if error.code != "cometbft-missing":
            raise
        return True
    return False


def install_missing_engine(run: RunSpec, member: Member) -> None:
    """Build CometBFT if a member needs it and has none. Raises ConfigError if that fails."""
    if is_engine_missing(run, member):
        from torchbft.cometbft.install import install_cometbft

        print_status("this run needs CometBFT, which is not installed")
        print_status(f"installed {install_cometbft(print_status)}")
