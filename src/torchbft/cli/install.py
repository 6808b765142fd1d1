"""``torchbft install``: install a program that runs need."""

from __future__ import annotations

from typing import Annotated

import typer

from torchbft.cli.options import Json
from torchbft.cli.output import print_result
from torchbft.primitives.console import print_status
from torchbft.primitives.spelling import check_choice


def install(
    program: Annotated[str, typer.Argument(help="What to install: cometbft.")] = "cometbft",
    as_json: Json = False,
) -> None:
    """Install CometBFT, the consensus engine between sites.

    Builds the supported version into ~/.local/share/torchbft (or $XDG_DATA_HOME/torchbft), where
    nodes find it. It needs no root and no checkout. Without a recent Go, it downloads one for the
    build. Everything comes from the Go module proxy ($GOPROXY) and is checked against hashes.

    Example: torchbft install cometbft
    """
    from torchbft.cometbft.binary import COMETBFT_VERSION, find_binary
    from torchbft.cometbft.install import install_cometbft

    check_choice("PROGRAM", program, ("cometbft",))
    path = install_cometbft(print_status)
    print_status(f"CometBFT {COMETBFT_VERSION} is installed")
    if (used := find_binary()) != path:
        print_status(f"note: nodes will use {used}, which comes first")
    data = {"program": program, "version": COMETBFT_VERSION, "path": str(path)}
    print_result(data, as_json=as_json, text=str(path))
