"""The terminal view of a run: progress, quorum, loss per peer and the peer × round matrix.

It only reads the run directory, so it works during a run, afterwards, or on a copy. No information
is conveyed by colour alone. If the output is not a terminal, it prints one line per round instead.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from pathlib import Path

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from torchbft.features.credit.view import describe_unpaid
from torchbft.features.gossip.view import gossip_line
from torchbft.node.telemetry.health import Health
from torchbft.node.telemetry.run_state import RunState
from torchbft.primitives.evidence import ContributionOutcome, Fault
from torchbft.primitives.printable import printable
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import NOT_JOINED, RoundEnded
from torchbft.primitives.wording import (
    format_estimate,
    format_percent,
    format_rounds,
    format_seconds,
)
from torchbft.report.accusations import Accusation, ledger_accusations, unverified_reports
from torchbft.report.chart import MAX_PLOTTED
from torchbft.report.consensus_stats import consensus_stats
from torchbft.report.contributions import Contribution, contributions
from torchbft.report.formatting import (
    DOWN_WEIGHTED,
    CellStyle,
    accusation_label,
    accusation_reason,
    cell_style,
    legend,
    without_countdown,
)
from torchbft.report.health import health_of
from torchbft.report.metrics import metrics_table
from torchbft.report.run_view import VOID, Matrix, RunFollower, RunView, median
from torchbft.report.throughput import measure_throughput
from torchbft.verify.findings import Verdict

REFRESH_SECONDS = 0.5
"""Rendering 7 peers and 200 rounds takes about 20 ms, so this costs 4 % of a core."""
TREND_ROUNDS = 12
MAX_FAULT_LINES = 8
"""Lines about accused and excluded peers. The HTML report lists all of them."""
CATCH_UP_SECONDS = 30.0
"""While a member catches up, its progress is printed at most this often."""
UNSIGNED_NOTE = "from unsigned traces; torchbft verify checks the ledger"
_COLOURS = {"ok": "green", "low": "yellow", "warn": "magenta", "bad": "bold red"}
_BARS = "▁▂▃▄▅▆▇█"
_ASCII_BARS = "_.-=*#"


class LiveView:
    """Follows a run directory and displays its progress.

    Use it as a context manager and call ``refresh`` periodically, or call ``run``.

    Args:
        run_dir: The run directory.
        total_rounds: The planned number of rounds; 0 takes it from the run file.
        console: Where to print. Defaults to stderr.
        history: In line mode, also print what happened before this view was created.
        run: Show only this run, and skip peer directories that still hold another one.
    """

    def __init__(
        self,
        run_dir: Path,
        total_rounds: int = 0,
        *,
        console: Console | None = None,
        history: bool = True,
        run: RunSpec | None = None,
    ) -> None:
        self._console = console or Console(stderr=True)
        self._follower = RunFollower(run_dir, run)
        self._total = total_rounds
        self._log = _LineLog(total_rounds)
        if not history:
            self._log.new_lines(self._follower.refresh(), final=True)
        self._live: Live | None = None

    @property
    def view(self) -> RunView:
        """The run as of the last refresh."""
        return self._follower.view

    @property
    def is_terminal(self) -> bool:
        """Whether the view is redrawn in place. It then shows no notices."""
        return self._console.is_terminal

    def __enter__(self) -> LiveView:
        if self._console.is_terminal:
            self._live = Live(console=self._console, auto_refresh=False, transient=False)
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.refresh(final=True)
        if self._live:
            self._live.stop()
            self._live = None

    def refresh(self, *, final: bool = False) -> RunView:
        """Read and display new records. If ``final``, do not wait for a round's evaluation."""
        view, console = self._follower.refresh(), self._console
        if self._live:
            width, ascii_only = console.width, console.options.ascii_only
            status = render_status(
                view, total=self._total, now=time.time(), width=width, ascii_only=ascii_only
            )
            self._live.update(status, refresh=True)
        else:
            for line in self._log.new_lines(view, final=final):
                console.print(printable(line), markup=False, highlight=False, soft_wrap=True)
        return view

    def run(self, until: Callable[[], bool], *, interval: float = REFRESH_SECONDS) -> RunView:
        """Refresh until ``until()`` is true, then once more, and return the final view."""
        with self:
            while not until():
                self.refresh()
                time.sleep(interval)
        return self.view


def render_status(
    view: RunView,
    *,
    total: int = 0,
    now: float = 0.0,
    width: int = 100,
    ascii_only: bool = False,
    verdict: Verdict | None = None,
) -> RenderableType:
    """Return the full status display as a rich renderable.

    Args:
        view: The run.
        total: The planned number of rounds; 0 takes it from the run file.
        now: The current Unix time; 0 omits the timeout and the count of active peers.
        width: Terminal width in columns.
        ascii_only: Use ASCII glyphs.
        verdict: The verified ledger. Without it, no peer is accused.
    """
    matrix = view.matrix()
    health = health_of(view, verdict)
    faults = list(_fault_lines(view, matrix, verdict))[:MAX_FAULT_LINES]
    accused = [_accusation_line(item) for item in ledger_accusations(verdict)]
    return Group(
        _headline(view, health.run, total or view.total_rounds, now),
        *_health_lines(health),
        _quorum_line(view, now),
        *(Text(printable(f"vote   {count}"), "yellow") for count in view.votes),
        *_ledger_lines(view),
        *_partial_view_lines(view),
        *(Text(printable(f"pay    {line}")) for line in describe_unpaid(view)),
        Text(""),
        _matrix_table(view, matrix, contributions(view, health), width, ascii_only),
        _legend_line(matrix, ascii_only),
        *_metrics_lines(view),
        *([Text(""), *faults] if faults else []),
        Text(f"All of the above is {UNSIGNED_NOTE}", "dim"),
        *([Text(""), Text("From the verified ledger:", "bold"), *accused] if accused else []),
    )


def _headline(view: RunView, run: RunState, total: int, now: float) -> Text:
    done, void, end = view.rounds_used(), view.void_rounds, view.end
    phase, waiting_for, deadline = view.current_phase()
    if run.is_stuck:  # the finding says for whom it waits
        phase, waiting_for, deadline = run.state, (), None
    line = Text.assemble(("torchbft ", "bold cyan"), (printable(view.name), "bold"), "   ")
    line.append(f"{done}/{total or '?'} rounds" + (f" ({void} void)   " if void else "   "))
    line.append(printable(phase), "bold")
    if end and end.status == "finished" and end.reason:
        line.append(printable(f" ({end.reason})"))
    if waiting_for:
        line.append(printable(f", waiting for {', '.join(waiting_for)}"), "yellow")
    if deadline is not None and now:
        line.append(f" (timeout in {max(0.0, deadline - now):.0f} s)")
    if any(peer.started for peer in view.peers.values()):
        line.append(f"   {format_seconds(_elapsed(view, now))} elapsed")
    speed = measure_throughput(view, done) if run.state == "running" else None
    if speed and speed.seconds_left:
        line.append(f", about {format_estimate(speed.seconds_left)} left")
    return line


def _health_lines(health: Health) -> Iterator[Text]:
    for line in (f"run: {health.run.state if health.run.remedy else health.run}", *health.lines()):
        yield Text(printable(line), "bold yellow" if line.startswith("warning") else "")


def _elapsed(view: RunView, now: float) -> float:
    """Return the seconds from the first peer's start until now, or until the run ended."""
    starts = [peer.started.at for peer in view.peers.values() if peer.started]
    starts += [record.at for peer in view.peers.values() for record in peer.gossip.values()]
    last = max((peer.last_at for peer in view.peers.values()), default=0.0)
    return max(0.0, (last if view.end or view.is_dead else now) - min(starts)) if starts else 0.0


def _quorum_line(view: RunView, now: float) -> Text:
    line, ended = Text(), view.agreed(view.last_round)
    faults = view.faults_of(ended)
    if view.spec and view.spec.is_gossip:
        line.append(printable(gossip_line(view)))
        faults = faults if ended and ended.members else None
        line.append("\nclosing round: " if faults else "")
    if faults and (threshold := view.threshold):
        present = threshold.contributor_faults
        line.append(f"quorum {present.quorum} of {present.n}, {threshold}")
    if ended and faults:
        margin = len(ended.accepted) - faults.quorum
        line.append("   last round: ")
        accepted = f"{len(ended.accepted)} accepted, margin {margin:+d} over the quorum"
        if dropped := len(ended.screened_out or ()):
            accepted += f"; screening dropped {dropped if dropped < len(ended.accepted) else 'all'}"
        line.append("void" if ended.void else accepted, "bold red" if margin < 0 else "")
    members = view.members_of(ended)
    if now and not view.end and view.peers and view.peers.keys() >= {*members}:  # all are local
        line.append(f"   active {view.active_peers(now)}/{len(members)}")
    if (cost := view.cost(view.last_round)) and not cost.void and cost.consensus is not None:
        label = view.overhead_label
        if cost.judging:
            line.append(f"   judging {format_seconds(cost.judging)}")
        line.append(f"   {label} {format_seconds(cost.consensus)} ({format_percent(cost.share)})")
    return line


def _ledger_lines(view: RunView) -> Iterator[Text]:
    """Yield the block statistics, once there is a block."""
    stats = consensus_stats(view)
    if stats.blocks:
        line = f"ledger {stats.engine}   {stats.blocks} blocks"
        if stats.blocks_per_round is not None:
            line += f", {stats.blocks_per_round:g} per round"
        if stats.seconds_per_block:
            line += f", {format_seconds(stats.seconds_per_block)} each"
        if stats.proposer_failures:
            line += f"   failed block proposals: {stats.proposer_failures}"
        yield Text(printable(line))


def _partial_view_lines(view: RunView) -> Iterator[Text]:
    """Yield a note if only some members' traces are present, as in a multi-machine run."""
    local = [name for name in view.members if (peer := view.peers.get(name)) and peer.started]
    if local and len(local) < len(view.members):
        statuses = [status for name in local if (status := view.peers[name].status)]
        connected = sorted({name for status in statuses for name in status.connected} - set(local))
        line = f"local traces only: {', '.join(local)}"
        line += (
            "" if view.end or view.is_dead else f"; connected to {', '.join(connected) or 'none'}"
        )
        yield Text(printable(line), "dim")


def _glyphs(style: CellStyle, ascii_only: bool, count: int = 1) -> tuple[str, str]:
    """Return a style's glyph, repeated ``count`` times, and its colour."""
    glyph = style.ascii_glyph if ascii_only else style.glyph
    return glyph * count, _COLOURS.get(style.tone, "dim")


def _matrix_table(
    view: RunView, matrix: Matrix, members: Mapping[str, Contribution], width: int, ascii_only: bool
) -> Table:
    names = view.members
    shares = {name: one.share_text for name, one in members.items()}
    records = {x: f"{one.track_record:+.2f}" for x, one in members.items() if one.track_record}
    own = {
        title: cells
        for title, cells in (("share", shares), ("record", records))
        if any(cells.values())
    }
    columns = max(10, width - max(map(len, names), default=4) - TREND_ROUNDS - 24 - 8 * len(own))
    rounds = range(max(0, view.last_round + 1 - columns), view.last_round + 1)
    table = Table(box=None, pad_edge=False, padding=(0, 1))
    losses = {name: _loss_columns(view, name, ascii_only) for name in names}
    shown = [index for index in range(3) if any(row[index] for row in losses.values())]
    metric = "reward" if view.has_rewards else "loss"
    measured = ((metric, "acc.", "trend")[index] for index in shown)
    for title in ("member", *own, *measured, _ruler(rounds)):
        is_number = title in (*own, metric, "acc.")
        table.add_column(title, justify="right" if is_number else "left", no_wrap=True)
    for name in names:
        styles = groupby(cell_style(matrix.get(name, {}).get(number)) for number in rounds)
        row = Text.assemble(*(_glyphs(style, ascii_only, len(list(run))) for style, run in styles))
        figures = [cells.get(name, "") for cells in own.values()]
        table.add_row(Text(printable(name)), *figures, *(losses[name][i] for i in shown), row)
    return table


def _metrics_lines(view: RunView) -> Iterator[RenderableType]:
    """Yield the sites' latest metrics. Other members choose the names, so they are never markup."""
    if (metrics := metrics_table(view)) is None:
        return
    yield Text(f"\nmetrics after round {metrics.round}", "bold")
    table = Table(box=None, pad_edge=False, padding=(0, 1))
    for index, title in enumerate(metrics.header):
        table.add_column(
            Text(printable(title)), justify="right" if index else "left", overflow="fold"
        )
    for row in metrics.rows:
        table.add_row(*map(Text, row))
    yield table
    if metrics.note:
        yield Text(metrics.note, "dim")


def _ruler(rounds: range) -> str:
    """Return a header such as ``0         10        20`` that labels every tenth round."""
    line = ""
    for number in rounds:
        if number % 10 == 0 and len(line) <= number - rounds.start:
            line = line.ljust(number - rounds.start) + str(number)
    return line or "rounds"


def _loss_columns(view: RunView, name: str, ascii_only: bool) -> tuple[str, str, str]:
    peer = view.peers.get(name)
    if peer and not (peer.evaluations or view.has_rewards) and peer.last_train_loss is not None:
        trained = [x.train_loss for _, x in sorted(peer.rounds.items()) if x.train_loss is not None]
        trend = sparkline(trained[-TREND_ROUNDS:], ascii_only=ascii_only)
        return f"train {trained[-1]:.4f}", "", trend
    if peer is None or (last := peer.last_evaluation) is None:
        return "", "", ""
    accuracy = f"{100 * last.accuracy:.1f}" if last.accuracy is not None else ""
    losses = [peer.evaluations[number].loss for number in sorted(peer.evaluations)[-TREND_ROUNDS:]]
    values = [0 - loss for loss in losses] if view.has_rewards else losses
    return f"{values[-1]:.4f}", accuracy, sparkline(values, ascii_only=ascii_only)


def sparkline(values: list[float], *, ascii_only: bool = False) -> str:
    """Draw one bar per value, or ``!`` for a value that is NaN, Inf or too large to plot.

    Example:
        >>> sparkline([1.0, 2.0, float("nan"), 3.0])
        '▁▅!█'
    """
    bars = _ASCII_BARS if ascii_only else _BARS
    finite = [value for value in values if abs(value) <= MAX_PLOTTED] or [0.0]
    low, spread = min(finite), (max(finite) - min(finite)) or 1.0
    return "".join(
        bars[round((value - low) / spread * (len(bars) - 1))] if abs(value) <= MAX_PLOTTED else "!"
        for value in values
    )


def _legend_line(matrix: Matrix, ascii_only: bool) -> Text:
    line, styles = Text(), legend(matrix)
    for style in styles:
        line.append(*_glyphs(style, ascii_only))
        line.append(f" {style.label}  ", "dim")
    if DOWN_WEIGHTED in styles:
        line.append(f"\n{_glyphs(DOWN_WEIGHTED, ascii_only)[0]} {DOWN_WEIGHTED.meaning}", "dim")
    return line


def _describe_fault(item: Accusation) -> str:
    return accusation_reason(item) if item.absent else f"{item.fault}, {item.reason}"


def _accusation_line(item: Accusation) -> Text:
    colour = "bold red" if item.named else "dim" if item.absent else "yellow"
    when = f" (round {format_rounds(item.rounds)})" if item.rounds else ""
    detail = printable(f"{item.peer}: {_describe_fault(item)}{when}")
    return Text.assemble((f"{accusation_label(item)} ", colour), detail)


def _fault_lines(view: RunView, matrix: Matrix, verdict: Verdict | None) -> Iterator[Text]:
    """Yield a line for each unverified report, then for each peer and reason of an exclusion."""
    yield from map(_accusation_line, unverified_reports(view, verdict))
    excluded: dict[str, list[int]] = {}
    for name, row in matrix.items():
        for number, cell in row.items():
            if not cell.accepted and cell.outcome != VOID and cell.reason != NOT_JOINED:
                why = ", ".join(dict.fromkeys(filter(None, (cell_style(cell).label, cell.reason))))
                excluded.setdefault(f"{name}: {why}", []).append(number)
    for what, rounds in excluded.items():
        detail = printable(f"{what} (round {format_rounds(rounds)})")
        yield Text.assemble(("not counted ", "magenta"), detail)


class _LineLog:
    """Output for pipes and log files: one line for each round, notice and report of a fault.

    Rounds that were only caught up on share one line. A wait is reported when it changes.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._next_round = 0
        self._printed: Counter[str] = Counter()
        self._missed: list[RoundEnded] = []
        self._unpaid: list[str] = []
        self._missed_at, self._last_wait, self._is_behind = 0.0, "", False

    def new_lines(self, view: RunView, *, final: bool) -> list[str]:
        """Return the lines that have not been returned before."""
        shown, self._unpaid = self._unpaid, describe_unpaid(view)
        lines = [*self._new_notices(view), *(line for line in self._unpaid if line not in shown)]
        for ended in view.rounds():
            if ended.round < self._next_round:
                continue
            if not (final or _is_complete(view, ended)):
                break
            self._next_round = ended.round + 1
            if _was_missed(view, ended):
                self._missed_at = self._missed_at if self._missed else time.monotonic()
                self._missed.append(ended)
            else:
                self._is_behind = False
                lines += self._catch_up_lines(view)
                lines.append(round_line(view, ended, self._total or view.total_rounds))
        if final or time.monotonic() - self._missed_at >= CATCH_UP_SECONDS:
            lines += self._catch_up_lines(view)
        return lines

    def _catch_up_lines(self, view: RunView) -> list[str]:
        """Return at most one line, for the missed rounds that have not been printed."""
        missed, self._missed, total = self._missed, [], self._total or view.total_rounds
        if len(missed) < 2:
            return [round_line(view, ended, total) for ended in missed]
        first, last, void = missed[0].round, missed[-1].round, sum(r.void for r in missed)
        line = f"caught up on rounds {first} to {last} ({view.rounds_used(last)}/{total or '?'})"
        return [f"{line}, {void} void" if void else line]

    def _new_notices(self, view: RunView) -> list[str]:
        """Return new notices. One that several peers wrote is printed once per repetition."""
        counts: Counter[str] = Counter()
        for peer in view.peers.values():
            counts |= Counter(notice.text for notice in peer.notices)
        counts |= Counter(
            f"{accusation_label(item)}: {item.peer}, {_describe_fault(item)}"
            for item in unverified_reports(view)
            if item.fault != Fault.FAILED_AUDIT  # the conviction has a notice of its own
        )
        new, self._printed = counts - self._printed, counts
        waits = {n.text for peer in view.peers.values() for n in peer.notices if n.waiting_for}
        lines = []
        for text in new:
            if text.startswith("this peer is behind"):  # once, however many states it fetches
                lines += [] if self._is_behind else [text]
                self._is_behind = True
                continue
            before = self._last_wait
            self._last_wait = without_countdown(text) if text in waits else before
            if text not in waits or self._last_wait != before:
                lines.append(text)
        return lines


def _was_missed(view: RunView, ended: RoundEnded) -> bool:
    """Return whether no local peer took part in a round, as when it is replayed from the ledger."""
    is_timed = any(r.consensus_seconds is not None for r in view.round_records(ended.round))
    return not is_timed and all(ended.round not in p.evaluations for p in view.peers.values())


def _is_complete(view: RunView, ended: RoundEnded) -> bool:
    """Return whether a round has been evaluated, or no evaluation is worth waiting for."""
    is_evaluated = any(ended.round in peer.evaluations for peer in view.peers.values())
    return ended.void or is_evaluated or ended.round < view.last_round or view.end is not None


def round_line(view: RunView, ended: RoundEnded, total: int) -> str:
    """Summarize a round in one line."""
    number, faults = ended.round, view.faults_of(ended)
    n = faults.n if faults else len(view.members)
    parts = [f"round {number} ({view.rounds_used(number)}/{total or '?'})"]
    dropped = ended.screened_out or ()
    counted = len(ended.accepted) - len(dropped)
    parts.append(f"void: {ended.reason}" if ended.void else f"counted {counted}/{n}")
    if dropped:
        parts.append(f"dropped {', '.join(dropped)}" if counted else "model unchanged")
    evaluations = [p.evaluations[number] for p in view.peers.values() if number in p.evaluations]
    if (loss := median(evaluation.loss for evaluation in evaluations)) is not None:
        parts.append(f"reward {0 - loss:.4f}" if view.has_rewards else f"loss {loss:.4f}")
    if (accuracy := median(evaluation.accuracy for evaluation in evaluations)) is not None:
        parts.append(f"accuracy {format_percent(accuracy)}")
    if (cost := view.cost(number)) and cost.consensus is not None:
        parts += [f"judging {format_seconds(cost.judging)}"] if cost.judging else []
        parts.append(f"{view.overhead_label} {format_seconds(cost.consensus)}")
    without_update = (ContributionOutcome.ABSENT, ContributionOutcome.ABSTAINED)
    rejected = [f"{r.peer} {r.outcome}" for r in ended.refusals if r.outcome not in without_update]
    parts += [f"rejected {', '.join(rejected)}"] if rejected else []
    for outcome in without_update:
        names = [r.peer for r in ended.refusals if r.outcome == outcome and r.reason != NOT_JOINED]
        parts += [f"{outcome} {', '.join(names)}"] if names else []
    return "  ".join(parts)
