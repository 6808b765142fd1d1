"""``torchbft join``: start this member's node and train a task until the run ends."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.leave import interruptible_start
from torchbft.cli.member_files import find_member
from torchbft.cli.options import DEFAULT_RUN_FILE, Json, MemberName, RunFile
from torchbft.cli.output import ExitCode, print_result, print_status, report_if_slow
from torchbft.cli.user_code import user_code_errors
from torchbft.net.ports import bind_host, check_port, parse_address
from torchbft.node.launch import PeerKeys
from torchbft.primitives.errors import ConfigError, StorageError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.pytorch.runnable import builtin_task, check_runnable
from torchbft.storage.keystore import member_entry
from torchbft.storage.lock import DirectoryLock

if TYPE_CHECKING:
    from torchbft.report.run_view import RunView

QUIET_SECONDS, MAX_QUIET_SECONDS = 10.0, 300.0
"""A round that takes longer is reported. The interval then doubles, up to the limit."""


def join(
    run_file: RunFile = DEFAULT_RUN_FILE,
    task: Annotated[
        str, typer.Option(help="Your copy of the task, as file.py:Class. Not needed if built in.")
    ] = "",
    data: Annotated[
        Path | None,
        typer.Option(help="This member's private data: a safetensors file with tensors x and y."),
    ] = None,
    listen: Annotated[
        str, typer.Option(help="HOST:PORT to listen on. Default: the address in the run file.")
    ] = "",
    head: Annotated[
        str,
        typer.Option(help="HEIGHT:HASH of a trusted CometBFT block, to start from a snapshot."),
    ] = "",
    metrics: Annotated[
        int,
        typer.Option(
            help="Serve Prometheus metrics on this loopback port, and CometBFT's on the next one;"
            " 0 disables them.",
            min=0,
            max=65_534,
        ),
    ] = 0,
    name: MemberName = "",
    threads: Annotated[int, typer.Option(help="PyTorch threads for training.", min=1)] = 1,
    as_json: Json = False,
) -> None:
    """Start this member's node and train until the run ends.

    Peers never send code to each other. Unless the task is built in, pass your own copy with
    --task; its SHA-256 must match the run file. A member that was stopped resumes from its saved
    state. Press Ctrl-C to leave cleanly.

    Example: torchbft join run.toml --task task.py:Digits --listen [::]:7700
    """
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    if head:
        from torchbft.cometbft.sync.state_sync import parse_head

        parse_head(head)
    spec = task or _builtin_task(run)
    if (data is not None) != (run.data.mode == "private"):
        raise ConfigError(
            f"the run's data mode is {run.data.mode!r}",
            code="data-mode-mismatch",
            where="--data",
            hint="--data is required for a run with private data, and not allowed otherwise",
        )
    # Checked last, because taking the lock stops a node that is still running without a trainer.
    _check_node_can_start(run, me, directory, listen, metrics)
    with ExitStack() as starting:
        starting.enter_context(interruptible_start(directory))
        with report_if_slow("loading PyTorch and the task"):
            from torchbft.pytorch.links.connect import connect
            from torchbft.pytorch.links.ipc import NODE_ENDED
            from torchbft.pytorch.task import load_task
            from torchbft.pytorch.train import check_task, train_with

            with user_code_errors(spec):
                loaded = load_task(spec, run.task.digest)
            check_task(loaded, run)
        with report_if_slow("loading the data"):
            shard = _load_shard(data) if data is not None else None
        log, run_dir = directory / "node.log", run_file.parent
        print_status(f"joining {run.name} as {me}; node log: {log}")
        with _live_progress(run_dir, run, me):
            link = connect(run_file, directory, listen, head, metrics)
            starting.close()
            over = train_with(
                loaded, link, run, peer=me, train_set=shard, threads=threads, folder=directory
            )
    root = over.state.root().hex()
    result = {"name": me, "status": over.status, "reason": over.reason, "root": root}
    text = f"{over.status}{': ' + over.reason if over.reason else ''}; model root {root[:16]}…"
    print_result(result, as_json=as_json, text=text)
    if over.status == "finished":
        print_status(f"checkpoints are in {directory / 'checkpoints'}")
        print_status(f"next: torchbft report {run_dir}, or torchbft export {run_dir}")
    if over.status == "stopped":
        print_status(f"see {log} for details; run torchbft join again to resume")
    if over.reason == NODE_ENDED:
        raise typer.Exit(ExitCode.CHECK_FAILED)
    if over.status == "halted":
        raise typer.Exit(ExitCode.STORAGE if over.code == StorageError.code else ExitCode.HALTED)


def _check_node_can_start(
    run: RunSpec, me: PeerId, directory: Path, listen: str, metrics: int
) -> None:
    """Raise the node's startup errors here, before slow imports and not only in its log."""
    run.check_signed()
    with report_if_slow("checking the run file"):
        check_runnable(run)
    member = member_entry(run, directory, me)
    PeerKeys.load(directory).check(run, me, directory)
    with report_if_slow("waiting for the previous node to stop"):
        DirectoryLock(directory).release()
    host, port = parse_address(listen) if listen else (bind_host(member.host), member.port)
    check_port(host, port)
    if metrics:
        check_port("127.0.0.1", metrics)
        if run.ledger.kind == "cometbft":
            check_port("127.0.0.1", metrics + 1)


def _builtin_task(run: RunSpec) -> str:
    """Return the run's task if it is built in. Any other must be named with ``--task``."""
    if builtin := builtin_task(run):
        return builtin
    name = run.task.name
    if not name:
        what = "the run file does not specify a task"
        hint = "run the script that calls torchbft.join, or pass --task file.py:Class"
    else:
        digest = f" (SHA-256 {run.task.digest[:16]}…)" if run.task.digest else ""
        what = f"the run's task {name!r}{digest} is not built in"
        hint = f"review your copy of its source, then pass --task file.py:{name.rpartition(':')[2]}"
    raise ConfigError(what, code="task-required", where="--task", hint=hint)


@contextmanager
def _live_progress(run_dir: Path, run: RunSpec, me: str) -> Iterator[None]:
    """Show the live view from a background thread while the block runs."""
    from torchbft.report.terminal import REFRESH_SECONDS, LiveView

    done = threading.Event()
    live = LiveView(run_dir, run.training.rounds, history=False, run=run)
    waits = _WaitReporter(me, time.monotonic())

    def follow() -> None:
        with live:
            while not done.wait(REFRESH_SECONDS):
                if line := waits.new_line(live.refresh(), time.monotonic()):
                    print_status(line)

    thread = threading.Thread(target=follow, daemon=True, name="live-view")
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class _WaitReporter:
    """Says what the node is doing whenever no round has ended for a while."""

    def __init__(self, me: str, now: float) -> None:
        self._me, self._round = me, -1
        self._since, self._due, self._interval = now, now + QUIET_SECONDS, QUIET_SECONDS

    def new_line(self, view: RunView, now: float) -> str:
        """Return the line to print at time ``now``, or ``""`` if none is due."""
        if view.last_round != self._round:
            self._round, self._since, self._due = view.last_round, now, now + self._interval
        if now < self._due:
            return ""
        self._interval = min(2 * self._interval, MAX_QUIET_SECONDS)
        self._due = now + self._interval
        phase, waiting_for, _ = view.current_phase()
        line = f"no round has ended for {now - self._since:.0f} s; phase: {phase}"
        if waiting_for:
            line += f"; waiting for {', '.join(waiting_for)}"
        if (peer := view.peers.get(self._me)) is None:
            return line
        if peer.status is not None and len(view.members) > 1:
            line += f"; connected to {', '.join(peer.status.connected) or 'no other member'}"
        ended_at = max((ended.at for ended in peer.rounds.values()), default=0.0)
        notices = [notice.text for notice in peer.notices if notice.at > ended_at]
        # The terminal view shows no notices, and the one about a missing state comes only once.
        cause = next((text for text in reversed(notices) if "fetching" in text), "")
        return f"{line}; {cause or notices[-1]}" if notices else line


def _load_shard(path: Path) -> Any:
    from safetensors import SafetensorError
    from safetensors.torch import load_file
    from torch.utils.data import TensorDataset

    try:
        tensors = load_file(path)
        return TensorDataset(tensors["x"], tensors["y"])
    except (OSError, KeyError, SafetensorError, AssertionError) as error:
        what, hint = f"cannot load the data: {error}", "save tensors x and y in a safetensors file"
        raise ConfigError(what, code="invalid-shard", where=str(path), hint=hint) from None
