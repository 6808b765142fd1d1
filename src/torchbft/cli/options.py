"""Arguments and options shared by several commands. This module must not import torch."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, cast, get_args

import typer

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import MAX_MEMBERS, EngineName
from torchbft.primitives.spelling import choices_hint
from torchbft.runfile.builtin_tasks import names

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
    *("float32", "bfloat16", "int8", "topk:CHUNK:K[:float32|bfloat16|int8]"),
    *("mask[:KEY=VALUE,...]", "sparseloco[:KEY=VALUE,...]"),
)

ENGINES: tuple[str, ...] = get_args(EngineName)
TASK_CHOICES = f"{', '.join(names())}, or your own as file.py:Class"
DEFAULT_RULE, DEFAULT_CODEC = "norm_scaling+min_covariance", "float32"
DEFAULT_RUN_FILE = Path("run.toml")

Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON on stdout.")]
RunFile = Annotated[Path, typer.Argument(metavar="RUN.TOML", help="The run file.")]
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
TaskName = Annotated[str, typer.Option(help=f"Task to train: {TASK_CHOICES}.")]
Overlap = Annotated[
    bool, typer.Option("--overlap", help="Keep training while the previous round is agreed.")
]
AdaptiveSteps = Annotated[
    bool, typer.Option("--adaptive-steps", help="Assign fewer steps to slower members.")
]
LocalTensors = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATTERN",
        help="Tensors or modules that each member keeps to itself, such as head or '*.running_*'."
        " Repeat the option for several.",
    ),
]
Peers = Annotated[int, typer.Option(help="Number of peers.", min=1, max=MAX_MEMBERS)]
Rounds = Annotated[int, typer.Option(help="Number of training rounds.", min=1)]
InnerSteps = Annotated[int, typer.Option(help="Local optimizer steps per round (H).", min=1)]
Seed = Annotated[int, typer.Option(help="Seed for all randomness except keys.", min=0)]
Jobs = Annotated[int, typer.Option(help="Worker processes; 0 means one per core.", min=0)]
RuleName = Annotated[
    str,
    typer.Option(
        help=f"Aggregation rule: {', '.join(RULES)}. Prefix it with pre-aggregation stages, joined"
        f" by '+': {', '.join(STAGES)}.",
    ),
]
CodecName = Annotated[str, typer.Option(help=f"Codec for updates: {', '.join(CODECS)}.")]
WithCredit = Annotated[
    bool, typer.Option("--credit", help="Score how much each member's updates lower the loss.")
]
WithStake = Annotated[
    bool, typer.Option("--stake", help="Also bond stake, pay by credit, and slash proven faults.")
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
