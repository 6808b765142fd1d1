"""Follow a run directory with bounded memory, and turn it into what the dashboard shows."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from html import escape
from pathlib import Path

from torchbft.primitives.errors import INPUT_ERRORS
from torchbft.primitives.telemetry import (
    SEAT_ENDED,
    VOTED_OUT,
    Evaluated,
    RosterChanged,
    RoundEnded,
    TraceRecord,
)
from torchbft.primitives.wording import format_count, format_estimate
from torchbft.report.dashboard.history import RunHistory
from torchbft.report.dashboard.members import lacks_steps, member_table
from torchbft.report.health import health_of, state_of
from torchbft.report.html import render
from torchbft.report.rehearsal import SUMMARY_FILE
from torchbft.report.run_view import RunFollower
from torchbft.report.throughput import measure_throughput

READ_BYTES = 4 * 1024 * 1024
"""Read per trace and step, before old rounds leave the view."""
WINDOW_CELLS, MIN_WINDOW, MAX_WINDOW = 12_800, 50, 400
"""The view keeps as many rounds as give this many updates, within the two limits."""
TRACE_CELLS, MIN_TRACES = 2048, 8
"""Every trace records every member, so with n members only 2048 / n traces are read."""
MAX_ROUND = 2**40
REFRESH_SECONDS = 0.5
IDLE_FACTOR = 4
"""A refresh is followed by a pause this many times as long, which leaves the CPU to training."""
LOADING_SECONDS = 2.0
"""How often the page is updated while old rounds are read."""

_FAILURE = (
    '<div id="notes"><p class="banner">A trace has a value that cannot be shown: {}</p></div>'
)
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PanelSnapshot:
    """The panels at one moment.

    Attributes:
        version: Grows with every change.
        panels: HTML, in which all text from peers is escaped.
        deadline: Unix time at which the current wait times out.
        written_at: Unix time of the newest record or status, or None if none is to be expected.
        run: Changes when another run takes the directory.
    """

    version: int = 0
    panels: str = ""
    deadline: float | None = None
    written_at: float | None = None
    run: str = ""


class _BoundedFollower(RunFollower):
    """Reads some traces a piece at a time, and notes which rounds they mention."""

    read_bytes = READ_BYTES

    def __init__(self, run_dir: Path) -> None:
        super().__init__(run_dir)
        self.touched: set[int] = set()
        self.sizes: dict[str, int] = {}
        self.rosters: dict[str, RosterChanged] = {}
        self.directories = 0

    @property
    def members(self) -> int:
        """The number of members in the latest round, or of local directories if that is more."""
        latest = self.view.members_of(self.view.agreed(self.view.last_round))
        return max(len(latest), self.directories, 1)

    def peer_directories(self) -> list[Path]:
        """Return the directories read so far and, if there is room, those with the most records."""
        found = super().peer_directories()
        self.directories = len(found)
        kept = [path for path in found if path.name in self.view.peers]
        if (room := max(TRACE_CELLS // self.members, MIN_TRACES) - len(kept)) <= 0:
            return kept
        others = sorted({*found} - {*kept}, key=lambda path: (-_size(path / "trace.jsonl"), path))
        return sorted(kept + others[:room])

    def new_records(self, name: str, path: Path) -> Iterable[TraceRecord]:
        for record in super().new_records(name, path) if path.is_file() else ():
            if isinstance(record, RoundEnded | Evaluated):
                if not 0 <= record.round < MAX_ROUND:
                    continue
                self.touched.add(record.round)
            elif isinstance(record, RosterChanged):
                self.rosters[name] = record
            yield record
        self.sizes[name] = _size(path)  # afterwards, or a trace that grew would seem truncated


def _size(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0


def _departed(follower: _BoundedFollower) -> list[str]:
    """Return the local members whose nodes ended, if the run may be continuing without them."""
    view, end = follower.view, follower.view.end
    if end is None or end.status == "finished":
        return []
    if end.reason not in (VOTED_OUT, SEAT_ENDED) and follower.directories >= follower.members:
        return []
    return sorted(n for n, p in view.peers.items() if p.ended and p.ended.status == end.status)


class RunMonitor:
    """Keeps ``snapshot`` and ``history`` up to date. It reads each byte of a trace once.

    Attributes:
        lock: Hold it to read ``history`` while another thread refreshes.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir, self.snapshot, self.lock = run_dir, PanelSnapshot(), threading.Lock()
        self._restart()

    def _restart(self) -> None:
        self._follower, self.history = _BoundedFollower(self._run_dir), RunHistory()
        self._run_file, self._shown = self._run_file_stamp(), object()

    def _run_file_stamp(self) -> tuple[int, int]:
        with suppress(OSError):
            status = (self._run_dir / "run.toml").stat()
            return status.st_mtime_ns, status.st_size
        return 0, 0

    def follow(self, stop: threading.Event) -> None:
        """Refresh until ``stop`` is set. A failure is shown in place of the text panels."""
        failure = ""
        while not stop.is_set():
            began, is_loading = time.thread_time(), False
            try:
                is_loading = self.refresh()
            except (OSError, *INPUT_ERRORS) as error:
                if failure != repr(error):
                    _log.warning("warning: cannot show the traces: %s", failure := repr(error))
                panels = _FAILURE.format(escape(failure[:300]))
                self.snapshot = PanelSnapshot(self.snapshot.version + 1, panels)
            pause = max(REFRESH_SECONDS, IDLE_FACTOR * (time.thread_time() - began))
            stop.wait(0 if is_loading else pause)

    def refresh(self) -> bool:
        """Read for up to ``LOADING_SECONDS``, publish, and return whether more is waiting."""
        follower = self._follower
        is_truncated = any(follower.sizes[name] < at for name, at in follower.offsets.items())
        if is_truncated or self._run_file != self._run_file_stamp():  # another run took its place
            self._restart()
        end = time.monotonic() + LOADING_SECONDS
        while (is_loading := self._read()) and time.monotonic() < end:
            pass
        self._publish(is_loading)
        return is_loading

    @property
    def _window(self) -> int:
        return min(max(WINDOW_CELLS // self._follower.members, MIN_WINDOW), MAX_WINDOW)

    def _read(self) -> bool:
        """Move one piece of each trace into the history, and return whether more is waiting."""
        follower, before = self._follower, dict(self._follower.offsets)
        metrics_before = sum(reader.offset for reader in follower.metrics.values())
        view = follower.refresh()
        with self.lock:
            if sum(reader.offset for reader in follower.metrics.values()) > metrics_before:
                self.history.record_metrics(view)
            self.history.add_members(view.members_of(None))
            for number in follower.touched:
                with suppress(*INPUT_ERRORS):  # such as a forged count that overflows a float
                    self.history.record(view, number)
        follower.touched.clear()
        view.keep_latest(self._window)
        return any(
            before.get(name, 0) < at
            and follower.sizes[name] - before.get(name, 0) > follower.read_bytes
            for name, at in follower.offsets.items()
        )

    def _publish(self, is_loading: bool) -> None:
        follower, view, history = self._follower, self._follower.view, self.history
        statuses = [peer.status for peer in view.peers.values() if peer.status]
        metrics = [reader.offset for reader in follower.metrics.values()]
        running = [(peer.is_running, peer.damage) for peer in view.peers.values()]
        has_summary = (view.run_dir / SUMMARY_FILE).exists()
        files = dict(follower.offsets), metrics, has_summary
        state = state_of(view)  # a run stalls without any change to its files
        shown = files, running, statuses, view.spec_problem, is_loading, state
        if shown == self._shown:
            return
        self._shown = shown
        phase, waiting_for, deadline = view.current_phase()
        last = history.numbers[-1] if history.numbers else -1
        used = last + 1
        if view.spec is not None:
            used = view.spec.format.rounds_used(used, used - history.void_rounds)
        used = min(used, view.total_rounds or used)
        total = sum(follower.sizes.values()) or 1
        panels = render(
            view,
            template="dashboard.html",
            phase=phase,
            waiting_for=waiting_for,
            current_round=max((status.round for status in statuses), default=last + 1),
            rounds_used=used,
            samples=history.samples,
            has_all_rounds=len(history.numbers) > last,
            is_upper_bound=any(lacks_steps(view, ended) for ended in view.rounds()),
            speed=measure_throughput(view, used),
            format_count=format_count,
            format_estimate=format_estimate,
            members=member_table(view, health_of(view), follower.rosters),
            departed=_departed(follower),
            void_rounds=history.void_rounds,
            all_rounds=len(history.numbers),
            directories=follower.directories,
            loaded=sum(follower.offsets.values()) / total if is_loading else None,
        )
        written_at = None if view.end or is_loading else max(self._write_times(), default=None)
        deadline = None if state.is_stuck else deadline
        run = f"{view.spec.run_id.hex() if view.spec else ''}/{self._run_file[0]}"
        self.snapshot = PanelSnapshot(self.snapshot.version + 1, panels, deadline, written_at, run)

    def _write_times(self) -> Iterator[float]:
        for peer in self._follower.view.peers.values():
            yield from filter(None, (peer.last_at, peer.status.at if peer.status else 0.0))
