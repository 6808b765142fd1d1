"""``torchbft serve``: serve a model over HTTP, computed jointly by several ranks."""

from __future__ import annotations

import secrets
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.cli.options import Json, MemberName
from torchbft.cli.serve_ranks import local_ranks, run_front, run_local_rank, run_worker
from torchbft.net.ports import check_port, free_ports, is_loopback, parse_address
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.keys import load_key
from torchbft.primitives.runspec import load_run
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.signing.member_files import find_member
from torchbft.storage.peer_keys import KEY_FILES

if TYPE_CHECKING:
    from torchbft.inference.rendezvous import RankIdentity

DEFAULT_PEERS = 4
NO_SECRET = bytes(32)
"""The secret of ranks that meet without a run file, and so are not authenticated."""


class ServingDtype(StrEnum):
    """The dtype of the weights in memory."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"


def serve(
    model: Annotated[
        str,
        typer.Argument(help="Hub name or directory of a model, or with --task a checkpoint."),
    ],
    peers: Annotated[
        int | None,
        typer.Option(help="Number of ranks. Default: 4, or the run's members.", min=1, max=64),
    ] = None,
    port: Annotated[int, typer.Option(help="HTTP port; 0 picks one.", min=0, max=65535)] = 8000,
    host: Annotated[str, typer.Option(help="Address to serve HTTP on.")] = "127.0.0.1",
    redundancy: Annotated[
        int,
        typer.Option(
            help="Ranks that compute and vote on each answer; 0 means tensor-parallel. A request"
            " can choose another value."
        ),
    ] = 0,
    task: Annotated[
        str, typer.Option(help="Text generation task that the checkpoint was trained on: kjv.")
    ] = "",
    rank: Annotated[
        int, typer.Option(help="Run only this rank; -1 runs all of them.", min=-1)
    ] = -1,
    meet: Annotated[
        str, typer.Option(help="Rendezvous address, HOST:PORT on rank 0. Required with --rank.")
    ] = "",
    as_json: Json = False,
    api_key: Annotated[
        str | None,
        typer.Option(
            help="Bearer token that all routes but /health require.", envvar="TORCHBFT_API_KEY"
        ),
    ] = None,
    no_api_key: Annotated[
        bool, typer.Option("--no-api-key", help="Let anyone who reaches --host use the server.")
    ] = False,
    tokenizer: Annotated[
        str, typer.Option(help="Hub name or directory of the tokenizer, if the model has none.")
    ] = "",
    run: Annotated[
        Path | None,
        typer.Option(help="Signed run file whose members are the ranks. Runs only this member."),
    ] = None,
    name: MemberName = "",
    front: Annotated[
        str, typer.Option(help="With --run, the member that serves HTTP. Default: the first.")
    ] = "",
    timeout: Annotated[
        float, typer.Option(help="Seconds after which a silent rank is excluded.", min=1, max=3600)
    ] = 30.0,
    shards_only: Annotated[
        bool,
        typer.Option("--shards-only", help="Never hold the whole model; reject redundancy."),
    ] = False,
    log_dir: Annotated[
        Path | None,
        typer.Option(help="Directory for the server's files. Default: that of --run, or this."),
    ] = None,
    dtype: Annotated[
        ServingDtype,
        typer.Option(help="Dtype of the weights and of votes. All but float32 need --redundancy."),
    ] = ServingDtype.FLOAT32,
    device: Annotated[str, typer.Option(help="Device to compute on, as in cuda:0.")] = "cpu",
    draft: Annotated[
        str,
        typer.Option(
            help="Smaller model with the same tokenizer, with which rank 0 drafts tokens for tensor"
            " parallelism. Default: the served one in 8 bits, unless --shards-only."
        ),
    ] = "",
) -> None:
    """Serve a model over HTTP, computed jointly by several ranks.

    With the default --redundancy, answers are correct as long as fewer than a third of the ranks
    are Byzantine, and rank 0, which talks to the clients, is not. A client that sends
    "receipt": true need not trust rank 0 either; see torchbft verify-receipt. The routes
    for chat, responses, completions, embeddings and models follow the OpenAI API.
    Without --run or --rank, all ranks run on this machine. torchbft status shows the ranks that
    were excluded or outvoted. Press Ctrl-C to stop.

    Example: torchbft serve HuggingFaceTB/SmolLM2-135M-Instruct --peers 4
    """
    secret = secrets.token_bytes(32) if run is None and rank < 0 else NO_SECRET
    seat = _find_seat(secret, peers, rank, meet, run, name, front)
    peers = len(seat.publics)
    _check_options(peers, redundancy, shards_only, api_key, timeout)
    if (dtype, device) != ("float32", "cpu"):
        _check_placement(dtype, device, redundancy)
    if task and tokenizer:
        raise _conflict("--task brings its own alphabet, so it takes no --tokenizer")
    if seat.rank == 0:
        _check_access(host, api_key, no_api_key)
        _check_http_port(host, port)
    with sigterm_interrupts(), ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="torchbft-serve-")))
        with report_if_slow(f"fetching and hashing {model}"):
            from torchbft.inference.checkpoint import find_model

            files = find_model(model, scratch, tokenizer, task)
        files = replace(files, dtype=str(dtype), device=device)
        if seat.rank:
            run_worker(files, seat, shards_only)
            return
        if secret != NO_SECRET:
            child = partial(
                run_local_rank, files, files.stamps(), secret, peers, seat.meet, shards_only
            )
            stack.enter_context(local_ranks(child, peers, uses_transformers=not task))
        log_dir = log_dir or (run.parent if run else Path())
        modes = {"redundancy": redundancy, "shards_only": shards_only}
        run_front(
            files,
            seat,
            modes,
            timeout,
            log_dir,
            (host, port),
            api_key,
            draft=draft,
            as_json=as_json,
        )


def _conflict(what: str) -> ConfigError:
    return ConfigError(what, where="serve", hint="see torchbft serve --help", code="bad-option")


def _find_seat(
    secret: bytes, peers: int | None, rank: int, meet: str, run: Path | None, name: str, front: str
) -> RankIdentity:
    if run is None:
        peers = peers or DEFAULT_PEERS
        if name or front:
            raise _conflict("--name and --front name members of a run file, so they need --run")
        if rank >= peers or (rank >= 0) != bool(meet):
            raise ConfigError(
                f"--rank (0 to {peers - 1}) and --meet must be used together, got --rank {rank} and"
                f" --meet {meet!r}",
                code="invalid-rank",
                hint="pass both to run one peer, or neither to run all peers on this machine",
            )
    address = parse_address(meet) if meet else None
    from torchbft.inference.rendezvous import RankIdentity

    if run is None:
        if address and not is_loopback(address[0]):
            print_status("warning: anyone who reaches --meet can pose as a rank; use --run instead")
        address = address or ("127.0.0.1", free_ports(1)[0])
        return RankIdentity.from_secret(secret, max(rank, 0), peers or DEFAULT_PEERS, address)
    spec, (me, directory) = load_run(run), find_member(run, name)
    if rank >= 0 or peers not in (None, len(spec.members)):
        raise _conflict(f"the {len(spec.members)} members of {run} replace --rank and --peers")
    spec.member(me)
    return RankIdentity.from_run(spec, me, load_key(directory / KEY_FILES[0]), front, address)


def _check_options(
    peers: int, redundancy: int, shards_only: bool, api_key: str | None, timeout: float
) -> None:
    if not 0 <= redundancy <= (limit := 2 * FaultModel(peers).f + 1):
        raise ConfigError(
            f"--redundancy must be between 0 and {limit} (2f+1 for {peers} peers),"
            f" got {redundancy}",
            code="bad-redundancy",
        )
    if redundancy and shards_only:
        raise _conflict("--redundancy needs the whole model on a peer, which --shards-only forbids")
    if api_key is not None and not (api_key and all("!" <= letter <= "~" for letter in api_key)):
        raise _conflict("--api-key must be one or more printable ASCII characters, without spaces")
    if timeout != timeout:
        raise _conflict("--timeout must be a number, got nan")


def _check_placement(dtype: str, device: str, redundancy: int) -> None:
    if dtype != "float32" and not redundancy:
        raise _conflict(f"--dtype {dtype} needs --redundancy; shards are computed in float32")
    import torch

    try:
        torch.ones(1, dtype=getattr(torch, dtype), device=device).cpu()
    except Exception as error:  # each backend raises its own type
        reason = str(error).partition("\n")[0][:200]
        raise _conflict(f"--device {device} is not available for {dtype}: {reason}") from None


def _check_access(host: str, api_key: str | None, no_api_key: bool) -> None:
    if no_api_key and api_key is not None:
        raise _conflict("--no-api-key contradicts --api-key or TORCHBFT_API_KEY")
    if api_key is None and not no_api_key and not is_loopback(host):
        raise ConfigError(
            f"without a key, anyone who reaches {host} could use the server",
            where="--host",
            hint="set TORCHBFT_API_KEY, or pass --no-api-key if a proxy checks the clients",
            code="api-key-required",
        )


def _check_http_port(host: str, port: int) -> None:
    try:
        check_port(host, port)
    except ConfigError as error:
        hint = "choose another --host or --port"
        raise ConfigError(error.what, where=error.where, hint=hint, code=error.code) from None
