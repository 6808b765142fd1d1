"""``torchbft serve``: answer requests with a model that several peers compute."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft.cli.output import Json, emit
from torchbft.primitives.errors import ConfigError


def serve(
    model: Annotated[
        Path, typer.Argument(help="Folder of a sentence encoder, or file of an agreed model.")
    ],
    peers: Annotated[int, typer.Option(help="How many compute together.", min=1, max=64)] = 4,
    port: Annotated[int, typer.Option(help="For HTTP.", min=0, max=65535)] = 8000,
    host: Annotated[str, typer.Option(help="Where HTTP is served.")] = "127.0.0.1",
    redundancy: Annotated[
        int, typer.Option(help="Let so many peers vote on each answer; 0: compute it in parts.")
    ] = 0,
    task: Annotated[
        str, typer.Option(help="What the agreed model was trained for, if it writes text: kjv.")
    ] = "",
    rank: Annotated[
        int, typer.Option(help="Be only this peer, with others on other machines.", min=-1)
    ] = -1,
    meet: Annotated[
        str, typer.Option(help="HOST:PORT of peer 0, where the peers of several machines meet.")
    ] = "",
    as_json: Json = False,
) -> None:
    """Serve embeddings or texts over HTTP, right although fewer than a third of the peers lie.

    Without --rank all peers run on this machine. POST /v1/embeddings, or /v1/completions with
    "stream" if you like, takes and gives what the OpenAI API does. Control-C ends it.

    Example: torchbft serve ./all-MiniLM-L6-v2 --peers 4
    """
    from torchbft.inference.serving import check_model_directory
    from torchbft.net.ports import free_ports

    if rank >= peers or (rank >= 0) != bool(meet):
        raise ConfigError("--rank 0 to PEERS-1 and --meet HOST:PORT go together", where="serve")
    if not task:
        check_model_directory(model)
    place = meet or f"127.0.0.1:{free_ports(1)[0]}"
    others = [] if rank >= 0 else range(1, peers)
    given = (model, peers, place, redundancy, task)
    if not others:
        run(max(rank, 0), *given, host, port, as_json=as_json)
        return
    from torch.multiprocessing import get_context

    start = get_context("spawn").Process
    children = [start(target=follow, args=(other, *given), daemon=True) for other in others]
    for child in children:
        child.start()
    run(0, *given, host, port, as_json=as_json)
    for child in children:
        child.join()


def follow(rank: int, *given: Any) -> None:
    """One of the peers that the front started. A terminal interrupts all of them."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the front says when it is over
    run(rank, *given)


def run(
    rank: int,
    model: Path,
    peers: int,
    place: str,
    redundancy: int,
    task: str,
    host: str = "",
    port: int = 0,
    *,
    as_json: bool = False,
) -> None:
    """One peer, until the front stops."""
    from torchbft.inference import serving
    from torchbft.inference.http import InferenceServer

    served = serving.TextGenerator.load(model, task) if task else serving.TextEncoder.load(model)
    if rank:
        serving.serve_rank(served, rank, peers, place, redundancy)
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    front = InferenceServer(host, port, task or model.name, served.path)
    url = f"http://{host}:{front.server_port}{served.path}"
    emit({"url": url, "peers": peers}, as_json=as_json, text=f"{url} is served by {peers} peers")
    serving.serve_rank(served, rank, peers, place, redundancy, front)
