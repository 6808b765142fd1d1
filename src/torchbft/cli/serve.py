"""``torchbft serve``: serve a model over HTTP, computed jointly by several peers."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft.cli.options import Json
from torchbft.cli.output import print_result
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError


def serve(
    model: Annotated[
        Path, typer.Argument(help="Directory of a sentence encoder, or a checkpoint of a run.")
    ],
    peers: Annotated[int, typer.Option(help="Number of peers.", min=1, max=64)] = 4,
    port: Annotated[int, typer.Option(help="HTTP port; 0 picks one.", min=0, max=65535)] = 8000,
    host: Annotated[str, typer.Option(help="Address to serve HTTP on.")] = "127.0.0.1",
    redundancy: Annotated[
        int,
        typer.Option(help="Peers that compute and vote on each answer; 0 means tensor-parallel."),
    ] = 0,
    task: Annotated[
        str, typer.Option(help="Text generation task that the checkpoint was trained on: kjv.")
    ] = "",
    rank: Annotated[
        int, typer.Option(help="Run only the peer of this rank; -1 runs all of them.", min=-1)
    ] = -1,
    meet: Annotated[
        str, typer.Option(help="Rendezvous address, HOST:PORT on rank 0. Required with --rank.")
    ] = "",
    as_json: Json = False,
) -> None:
    """Serve a model over HTTP, computed jointly by several peers.

    Answers are correct as long as fewer than a third of the peers are Byzantine. The endpoints
    POST /v1/embeddings and POST /v1/completions (with optional streaming) follow the OpenAI API.
    A sentence-transformers model keeps its pooling, layers, length limit and prompts.
    Without --rank, all peers run on this machine. Press Ctrl-C to stop.

    Example: torchbft serve ./all-MiniLM-L6-v2 --peers 4
    """
    from torch.multiprocessing import get_context

    from torchbft.inference import serving
    from torchbft.inference.http import InferenceServer

    if rank >= peers or (rank >= 0) != bool(meet):
        raise ConfigError(
            f"--rank (0 to {peers - 1}) and --meet must be used together, got --rank {rank} and"
            f" --meet {meet!r}",
            code="invalid-rank",
            hint="pass both to run one peer, or neither to run all peers on this machine",
        )
    if not task:
        serving.check_model_directory(model)
    group = (peers, meet or f"127.0.0.1:{free_ports(1)[0]}", redundancy)
    if rank > 0:
        serving.serve_rank(_load_model(model, task), rank, *group)
        return
    children = [
        get_context("spawn").Process(target=_run_child, args=(model, task, r, *group), daemon=True)
        for r in range(1, peers if rank < 0 else 1)
    ]
    for child in children:
        child.start()
    served = _load_model(model, task)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    server = InferenceServer(host, port, task or model.name, served.path)
    url = f"http://{host}:{server.server_port}{served.path}"
    text = f"serving {url} with {peers} peers"
    print_result({"url": url, "peers": peers}, as_json=as_json, text=text)
    serving.serve_rank(served, 0, *group, server)
    for child in children:
        child.join()


def _load_model(model: Path, task: str) -> Any:
    from torchbft.inference.serving import TextEncoder, TextGenerator

    return TextGenerator.load(model, task) if task else TextEncoder.load(model)


def _run_child(model: Path, task: str, rank: int, peers: int, meet: str, redundancy: int) -> None:
    # Ctrl-C reaches the whole process group, but rank 0 coordinates the shutdown.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    from torchbft.inference.serving import serve_rank

    serve_rank(_load_model(model, task), rank, peers, meet, redundancy)
