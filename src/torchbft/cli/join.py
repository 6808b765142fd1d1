"""``torchbft join``: use a token if given, then start this member's node and train a task."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft.cli.leave import interruptible_start
from torchbft.cli.membership_view import has_given_up_seat
from torchbft.cli.options import Json, MemberName, Role, run_file_in
from torchbft.cli.output import ExitCode, print_result
from torchbft.net.listening import ListenSetting
from torchbft.net.ports import check_port
from torchbft.node.invitations.token import PublicToken, Token, is_token, parse_token
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, UnfinishedError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import Member, RunSpec, load_run
from torchbft.primitives.telemetry import SEAT_ENDED, VOTED_OUT
from torchbft.primitives.trusted_head import parse_head
from torchbft.primitives.user_code import user_code_errors
from torchbft.pytorch.reporting.contribution import describe_contribution
from torchbft.report.formatting import without_countdown
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import RunView
from torchbft.runfile.builtin_tasks import DOWNLOADS
from torchbft.runfile.runnable import (
    builtin_task,
    check_runnable,
    check_trains,
    is_open_to_stake,
    serve_command,
    task_class,
)
from torchbft.signing.engines import install_missing_engine
from torchbft.signing.invitation.application import apply_with_token
from torchbft.signing.invitation.enrolment import GuestOptions, enrol
from torchbft.signing.member_entry import check_role
from torchbft.signing.member_files import DEFAULT_RUN_FILE, find_member
from torchbft.signing.prompts import DeclinedError
from torchbft.signing.task_pin import check_pinned_task
from torchbft.storage.keystore import member_entry
from torchbft.storage.lock import DirectoryLock, is_in_use
from torchbft.storage.peer_keys import PeerKeys

QUIET_SECONDS, MAX_QUIET_SECONDS = 10.0, 300.0
"""A round that takes longer is reported. The interval then doubles, up to the limit."""

TaskFile = Annotated[
    str, typer.Option(help="Your copy of the task, as file.py:Class. Not needed if built in.")
]
PrivateData = Annotated[
    Path | None,
    typer.Option(help="This member's private data: a safetensors file with tensors x and y."),
]
ListenAddress = Annotated[
    str,
    typer.Option(
        help="HOST:PORT to bind, and after a comma CometBFT's. Default: TORCHBFT_LISTEN, or else"
        " the member's ports on all interfaces, unless its host is loopback."
    ),
]
MetricsPort = Annotated[
    int,
    typer.Option(
        "--metrics-port",
        "--metrics",
        help="Serve Prometheus metrics on this loopback port, and CometBFT's on the next one;"
        " 0 disables them.",
        min=0,
        max=65_534,
    ),
]
TokenRest = Annotated[
    list[str] | None,
    typer.Argument(hidden=True, help="The rest of a token that was wrapped."),
]
Threads = Annotated[int, typer.Option(help="PyTorch threads for training.", min=1)]
Train = Annotated[
    bool, typer.Option(help="With --no-train, stop once an invitation has produced the run file.")
]


@dataclass(frozen=True)
class TrainingOptions:
    """The options of ``join`` and ``invite`` that say how this member trains."""

    task: str
    data: Path | None
    listen: str
    head: str
    metrics: int
    threads: int
    train: bool
    wait_for_node: bool = False

    def is_training(self, run: RunSpec) -> bool:
        """Return whether an invitation is followed by training, and not by the user's script."""
        return self.train and bool(self.task or run.task.name)

    def address(self, member: Member) -> tuple[str, int] | None:
        """Return the address that the member's node binds, if any."""
        return ListenSetting.parse(self.listen).of_node(member)

    def check_port(self, member: Member) -> None:
        """Raise ConfigError if the member's node could not bind its address."""
        if address := self.address(member):
            check_port(*address)

    def check(self, run: RunSpec) -> None:
        """Raise ConfigError if an invitation to ``run`` could not be followed by training."""
        if self.is_training(run):
            check_trains(run)
            _task_to_train(run, self)
            if self.data is not None:
                _load_shard(self.data)


def join(
    run_file: Annotated[
        Path,
        typer.Argument(metavar="RUN.TOML|TOKEN", help="The run file, or a token from an inviter."),
    ] = DEFAULT_RUN_FILE,
    rest: TokenRest = None,
    task: TaskFile = "",
    data: PrivateData = None,
    listen: ListenAddress = "",
    head: Annotated[
        str,
        typer.Option(help="HEIGHT:HASH of a trusted CometBFT block, to start from a snapshot."),
    ] = "",
    metrics: MetricsPort = 0,
    name: MemberName = "",
    threads: Threads = 1,
    as_json: Json = False,
    host: Annotated[
        str | None,
        typer.Option(help="With a token: the address at which others reach this member."),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            help="With a token: the node's TCP port. Default: 7700, or any free one if the inviter"
            " is on loopback and there is no --host.",
            min=1,
            max=65_535,
        ),
    ] = None,
    ledger_port: Annotated[
        int | None,
        typer.Option(help="With a token: CometBFT's port. Default: --port + 1.", min=0, max=65_535),
    ] = None,
    vote: Annotated[
        bool | None, typer.Option(help="With a token: be a validator (the default), or not.")
    ] = None,
    behind_nat: Annotated[
        bool,
        typer.Option(
            "--behind-nat",
            help="With a token: open no port. Only a run with relays then gives a vote.",
        ),
    ] = False,
    directory: Annotated[
        Path | None,
        typer.Option("--dir", help="With a token: where run.toml and peers/ go. Default: here."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="With a token: sign without asking.")] = False,
    train: Train = True,
    role: Role = None,
    wait_for_node: Annotated[
        bool,
        typer.Option(
            "--wait-for-node",
            help="After the run, wait until the node has served the final model to slower members."
            " Use it in a container or batch job, whose end would kill the node.",
        ),
    ] = False,
) -> None:
    """Join a run, and train until it ends.

    With a token from torchbft invite, this first creates your keys, shows the run file, asks
    whether to sign it, and saves it as run.toml. If the run has no task, it stops there, and you
    run your own script. A public token applies for a seat instead, and needs no other option.
    If the run needs CometBFT and it is missing, this builds it, which takes several minutes.

    Members never send code to each other. Unless the task is built in, pass your own copy with
    --task; its SHA-256 must match the run file. A member that was stopped resumes from its saved
    state. Press Ctrl-C to leave cleanly. Exits with 0 only if the run has finished.

    Example: torchbft join TOKEN --host b.example.org --task task.py:Digits
    """
    options = TrainingOptions(task, data, listen, head, metrics, threads, train, wait_for_node)
    guest = GuestOptions(name, directory, host, port, ledger_port, vote, behind_nat, yes, role)
    if head:
        parse_head(head)
    if token := _pasted_token(run_file, rest or []):
        check = partial(_check_invited_run, options)
        check_agreed = partial(_check_invited_task, options, is_agreed=True)
        try:
            if isinstance(token, PublicToken):
                run_file, name = apply_with_token(token, guest, check, check_agreed)
            else:
                run_file, name = enrol(token, guest, check, check_agreed)
        except DeclinedError:
            print_status("declined; to reconsider, run the same command again")
            raise typer.Exit(ExitCode.CHECK_FAILED) from None
        return train_or_explain(run_file, name, options, as_json=as_json)
    if guest != GuestOptions(name, yes=yes) or not train:
        raise ConfigError(
            "the options for a new member, such as --host, --dir and --no-train, need a token",
            code="conflicting-options",
            hint="omit them; the run file already has this member's settings",
        )
    _train(run_file_in(run_file), name, options, as_json=as_json)


def _pasted_token(first: Path, rest: list[str]) -> Token | PublicToken | None:
    """Return the token that the arguments spell, or None if there is only a run file."""
    if is_token(text := " ".join([str(first), *rest])):
        return parse_token(text)
    if rest:
        what = f"expected one run file or token, got {len(rest) + 1} arguments"
        raise ConfigError(what, code="usage", hint="see torchbft join --help-all")
    return None


def _check_invited_run(options: TrainingOptions, run: RunSpec, member: Member) -> bool:
    """Raise what would keep this member from training, and return whether it trains next."""
    options.check(run)
    check_role(run, member)
    if run.is_serving and member.is_behind_nat:
        what, hint = "every operator of a server needs an address", "pass --host, not --behind-nat"
        raise ConfigError(what, code="no-address", hint=hint)
    options.check_port(member)
    _check_invited_task(options, run, is_agreed=False)
    return options.is_training(run)


def _check_invited_task(options: TrainingOptions, run: RunSpec, *, is_agreed: bool) -> None:
    """Check the task before the question, or after it if loading it may download something."""
    spec = options.task or builtin_task(run)
    may_download = spec in DOWNLOADS or ".py:" in spec
    if run.task.digest and spec and may_download == is_agreed:
        with report_if_slow("loading PyTorch and the task"):
            check_pinned_task(run, spec)


def train_or_explain(run_file: Path, name: str, options: TrainingOptions, *, as_json: bool) -> None:
    """After an invitation, train the run's task, or else print the next step."""
    run = load_run(run_file)
    if options.is_training(run):
        return _train(run_file, name, options, as_json=as_json)
    private = ", private=True" if run.data.mode == "private" else ""
    call = f'torchbft.join("{run_file}", model, optimizer{private})'
    script = f"run your script, which calls {call} or has a SwarmCallback"
    files = {"--task": options.task, "--data": options.data}
    flags = "".join(f" {flag} {shell_path(value)}" for flag, value in files.items() if value)
    command = f"torchbft join {shell_path(run_file)}{flags}"
    if run.is_serving:
        print_status(f"next: {serve_command(run_file)}, with the same MODEL at every operator")
    else:
        print_status(f"next: {command if run.task.name else script}")
    result = {"name": name, "run_file": str(run_file), "run_id": run.run_id.hex()}
    print_result(result, as_json=as_json)


def _task_to_train(run: RunSpec, options: TrainingOptions) -> str:
    spec = options.task or _builtin_task(run)
    if (options.data is not None) != (run.data.mode == "private"):
        raise ConfigError(
            f"the run's data mode is {run.data.mode!r}",
            code="data-mode-mismatch",
            where="--data",
            hint="--data is required for a run with private data, and not allowed otherwise",
        )
    return spec


def _train(run_file: Path, name: str, options: TrainingOptions, *, as_json: bool) -> None:
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    check_trains(run)
    spec, data, threads = _task_to_train(run, options), options.data, options.threads
    # Checked last, because taking the lock stops a node that is still running without a trainer.
    _check_node_can_start(run, me, directory, options)
    failure = None
    with ExitStack() as starting:
        starting.enter_context(interruptible_start(directory))
        with report_if_slow("loading PyTorch and the task"):
            from torchbft.pytorch.links.connect import connect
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
            link = connect(run_file, directory, options.listen, options.head, options.metrics)
            starting.close()
            try:
                over = train_with(
                    loaded, link, run, peer=me, train_set=shard, threads=threads, folder=directory
                )
            except UnfinishedError as error:  # the result is printed first
                failure, over = error, error.over
    root = over.state.root().hex()
    result = {"name": me, "status": over.status, "reason": over.reason, "root": root}
    text = f"{over.status}{': ' + over.reason if over.reason else ''}; model root {root[:16]}…"
    print_result(result, as_json=as_json, text=text)
    if contribution := describe_contribution(directory, run):
        print_status(contribution)
    if over.status == "finished":
        print_status(f"checkpoints are in {directory / 'checkpoints'}")
        quoted = shell_path(run_dir)
        print_status(f"next: torchbft report {quoted}, or torchbft export {quoted}")
        if options.wait_for_node:
            print_status("waiting for the node, which serves the final model to slower members")
            while is_in_use(directory):
                time.sleep(0.5)
    if failure is not None:
        if over.status == "stopped":
            advice = _how_to_return(run, directory, over.reason)
            failure.hint = "; ".join(filter(None, (f"see {log} for details", advice)))
        raise failure


def _how_to_return(run: RunSpec, directory: Path, reason: str) -> str:
    """Return what a stopped member has to run, or nothing if it needs the others' votes."""
    if reason == VOTED_OUT:
        return ""
    if reason != SEAT_ENDED and not has_given_up_seat(run, directory):
        return "run torchbft join again to resume"
    if run.stake and run.stake.grants:
        return "the seat has ended, so to apply again, run torchbft join TOKEN"
    return ""


def _check_node_can_start(
    run: RunSpec, me: PeerId, directory: Path, options: TrainingOptions
) -> None:
    """Raise the node's startup errors here, before slow imports and not only in its log."""
    run.check_signed()
    with report_if_slow("checking the run file"):
        check_runnable(run)
    member = member_entry(run, directory, me)
    PeerKeys.load(directory).check(run, me, directory)
    install_missing_engine(run, member)
    with report_if_slow("waiting for the previous node to stop"):
        DirectoryLock(directory).release()
    if options.head and not (run.ledger.kind == "cometbft" and member.validator):
        print_status("warning: --head has no effect, because this member does not run CometBFT")
    options.check_port(member)
    if metrics := options.metrics:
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
        hint = f"review your copy of its source, then pass --task file.py:{task_class(run)}"
    raise ConfigError(what, code="task-required", where="--task", hint=hint)


@contextmanager
def _live_progress(run_dir: Path, run: RunSpec, me: str) -> Iterator[None]:
    """Show the live view from a background thread while the block runs."""
    from torchbft.report.terminal import REFRESH_SECONDS, LiveView

    done = threading.Event()
    live = LiveView(run_dir, run.training.rounds, history=False, run=run)
    waits = _WaitReporter(me, time.monotonic(), has_notices=not live.is_terminal)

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
    """Says what the node is doing when no round has ended for a while, unless that is known.

    Args:
        me: This member's name.
        now: The current time.
        has_notices: The node's notices are printed anyway.
    """

    def __init__(self, me: str, now: float, *, has_notices: bool = False) -> None:
        self._me, self._round, self._has_notices = me, -1, has_notices
        self._since, self._due, self._interval = now, now + QUIET_SECONDS, QUIET_SECONDS
        self._shown, self._shown_at = "", now

    def new_line(self, view: RunView, now: float) -> str:
        """Return the line to print at time ``now``, or ``""`` if none is due."""
        if view.last_round != self._round:
            self._round, self._since, self._due = view.last_round, now, now + self._interval
            self._shown, self._shown_at = "", now
        if now < self._due:
            return ""
        state = self._describe(view)
        if state in ("", self._shown) and now - self._shown_at < MAX_QUIET_SECONDS:
            return ""
        self._interval = min(2 * self._interval, MAX_QUIET_SECONDS)
        self._shown, self._shown_at, self._due = state, now, now + self._interval
        return f"no round has ended for {now - self._since:.0f} s; {state or 'still waiting'}"

    def _describe(self, view: RunView) -> str:
        """Return what the node waits for, or ``""`` if a printed notice has said it."""
        peer = view.peers.get(self._me) or PeerView(self._me)
        is_alone = not (peer.status and peer.status.connected) and len(view.members) > 1
        if is_alone and self._me not in view.members:
            awaited = (
                "for a seat" if view.spec and is_open_to_stake(view.spec) else "to be voted in"
            )
            return f"{self._me} is waiting {awaited}, or cannot reach any member"
        ended_at = max((ended.at for ended in peer.rounds.values()), default=0.0)
        notices = [notice for notice in peer.notices if notice.at > ended_at]
        # The notice about a missing state comes only once, and explains the later ones.
        causes = [n for n in notices if "fetching" in n.text] or [
            n for n in notices if n.waiting_for
        ]
        if causes:
            return "" if self._has_notices else without_countdown(causes[-1].text)
        phase, waiting_for, _ = view.current_phase()
        line = f"phase: {phase}" + (
            f"; waiting for {', '.join(waiting_for)}" if waiting_for else ""
        )
        return f"{line}; connected to no other member" if is_alone and peer.status else line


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
