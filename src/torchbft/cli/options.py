"""Arguments and options shared by several commands. This module must not import torch."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, cast, get_args

import typer
from msgspec import UNSET

from torchbft.net.ports import is_wildcard
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import HOST, MAX_MEMBERS, EngineName, Member, RunSpec
from torchbft.primitives.spelling import choices_hint
from torchbft.runfile.builtin_tasks import names
from torchbft.runfile.new_run import needs_rl_error

# These three lists repeat the registries in ``tensors`` so that ``--help`` need not load torch.
# Tests keep them in sync.
RULES = (
    *("mean", "median", "trimmed_mean", "krum", "multi_krum", "geometric_median"),
    *("centred_clipping", "meamed", "bulyan", "mda", "smea", "cge", "caf", "faba", "dnc"),
    *("sign_majority", "weighted_mean", "min_covariance"),
)
"""Aggregation rules that need no input besides the updates."""
STAGES = ("nnm", "arc", "norm_clipping", "static_clipping", "norm_scaling", "bucketing")
CODECS = (
    *("compact", "float32", "bfloat16", "int8", "topk:CHUNK:K[:float32|bfloat16|int8]"),
    *("mask[:KEY=VALUE,...]", "sparseloco[:KEY=VALUE,...]"),
)

ENGINES: tuple[str, ...] = get_args(EngineName)
TASK_CHOICES = f"{', '.join(names())}, or your own as file.py:Class"
DEFAULT_RUN_FILE = Path("run.toml")
ROLES: Mapping[str, Mapping[str, bool]] = {
    "both": {},
    "learner": {"rollouts": False},
    "worker": {"contributor": False},
}
"""The fields of a ``Member`` for each value of ``--role``."""


def run_file_in(path: Path) -> Path:
    """Return the run file that an argument names, which may be its directory."""
    return path / DEFAULT_RUN_FILE if os.path.isdir(path) else path


Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON on stdout.")]
RunFile = Annotated[
    Path,
    typer.Argument(
        metavar="RUN.TOML", help="The run file, or its directory.", callback=run_file_in
    ),
]
RunDirectory = Annotated[
    Path,
    typer.Argument(
        metavar="DIR",
        help="The run directory, or the run file in it.",
        callback=lambda path: path.parent if path.is_file() else path,
    ),
]
MemberName = Annotated[
    str, typer.Option(help="Member to act as. Needed only if peers/ has keys of several members.")
]
Peers = Annotated[int, typer.Option(help="Number of members.", min=1, max=MAX_MEMBERS)]
Seed = Annotated[int, typer.Option(help="Seed for all randomness except keys.", min=0)]
Jobs = Annotated[int, typer.Option(help="Worker processes; 0 means one per core.", min=0)]
Role = Annotated[
    str | None,
    typer.Option(help="In reinforcement learning: learner, worker, or both (the default)."),
]
Workers = Annotated[
    int | None,
    typer.Option(
        help="In reinforcement learning: how many members only generate rollouts, and open no"
        " port. The others learn and generate. Default: 0, or all but 4 in a demo of an attack by"
        " workers.",
        min=0,
    ),
]
LocalPatterns = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATTERN",
        help="Tensors or modules that each member keeps to itself, such as head or"
        " '*.running_*'. Repeat the option for several.",
    ),
]
NewRunDirectory = Annotated[
    Path | None, typer.Option(help="Run directory. Default: a new one in runs/.")
]
LedgerName = Annotated[
    str, typer.Option(help="Consensus engine: embedded (the built-in PBFT) or cometbft.")
]


def check_choice(option: str, value: str, choices: tuple[str, ...]) -> None:
    """Raise ConfigError unless ``value`` is one of ``choices``."""
    if value not in choices:
        raise ConfigError(
            f"invalid value {value[:40]!r}",
            code="invalid-choice",
            where=option,
            hint=choices_hint(value, choices),
        )


def check_dialable(host: str) -> None:
    """Raise ConfigError unless ``--host`` is an address that other members could dial."""
    if is_wildcard(host):
        raise ConfigError(
            f"{host} means all interfaces, so the other members cannot dial it",
            code="wildcard-host",
            where="--host",
            hint="pass the name or IP address at which they reach this machine; the node then"
            " binds all interfaces, unless you give torchbft join or invite --listen HOST:PORT",
        )
    if not host or re.match(HOST, host) is None:
        what, hint = f"invalid host {host[:60]!r}", "use an ASCII name or an IP address"
        raise ConfigError(what, code="invalid-host", where="--host", hint=hint)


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


def role_fields(role: str | None) -> Mapping[str, bool]:
    """Return the fields of a member entry for ``--role``. Raises ConfigError if it is unknown."""
    check_choice("--role", role or "both", tuple(ROLES))
    return ROLES[role or "both"]


def check_role(run: RunSpec, member: Member) -> None:
    """Raise ConfigError if a member has a role that only reinforcement learning knows."""
    if run.rl is UNSET and (member.rollouts is False or not member.contributor):
        raise needs_rl_error("--role")
