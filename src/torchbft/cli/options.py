"""Arguments and options shared by several commands. This module must not import torch."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from torchbft.primitives.runspec import MAX_MEMBERS
from torchbft.runfile.builtin_tasks import names
from torchbft.signing.member_files import DEFAULT_RUN_FILE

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

TASK_CHOICES = f"{', '.join(names())}, or your own as file.py:Class"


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


RoundNumber = Annotated[
    int | None,
    typer.Option(
        "--round",
        metavar="N",
        help="Take the model after this round, as torchbft status numbers it. Default: the last.",
        min=0,
    ),
]
Best = Annotated[bool, typer.Option("--best", help="Take the round with the best metric.")]
BestMetric = Annotated[
    str,
    typer.Option(
        "--metric",
        metavar="[min:|max:]NAME",
        help="With --best: the metric. Default: that of torchbft keep, or else the loss.",
    ),
]
