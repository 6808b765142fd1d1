"""The log of a server's outliers, which ``torchbft status`` shows. It holds no request texts.

Rank 0 appends one JSON object per line. The log is unsigned, so it is a lead and not evidence.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from torchbft.primitives.nesting import decode_json
from torchbft.primitives.printable import printable
from torchbft.primitives.wording import first_few, format_time

FILE = "serving.jsonl"
MAX_BYTES = 8 << 20
"""A larger log is renamed to ``serving.jsonl.1``, which replaces the previous one."""
SHOWN = 20
"""The number of latest events in ``status``."""

_log = logging.getLogger(__name__)


class ServingEvent(msgspec.Struct, omit_defaults=True):
    """One line of the log.

    Attributes:
        event: ``outlier``: a rank was excluded or outvoted. ``returned``: it counts again.
            ``started`` and ``stopped`` concern the server.
        at: The Unix time.
        rank: The rank.
        member: Its name in the run file.
        detail: The reason, or the model and URL.
        mode: ``tensor_parallel``, ``redundant``, ``receipt``, or empty outside a request.
        requests: The ids of the requests that were being computed.
    """

    event: Literal["started", "outlier", "returned", "stopped"]
    at: Annotated[float, msgspec.Meta(ge=0, le=2**33)]
    rank: int | None = None
    member: str = ""
    detail: str = ""
    mode: str = ""
    requests: tuple[str, ...] = ()

    def __str__(self) -> str:
        who = "the server" if self.rank is None else f"rank {self.rank}"
        who += f" ({self.member})" if self.member else ""
        what = "is an outlier" if self.event == "outlier" else self.event
        return printable(f"{who} {what}" + (f": {self.detail}" if self.detail else ""))


class ServingLog:
    """Appends to the log in ``directory``. A failed write is reported, and serving continues.

    Args:
        directory: The directory of the log.
        names: The member name of each rank, if there is a run file.
    """

    def __init__(self, directory: Path, names: Sequence[str] = ()) -> None:
        self._path, self._names = directory / FILE, names

    def append(self, event: Any, rank: int | None = None, **fields: Any) -> None:
        """Record an event with the fields of ``ServingEvent``. One about a rank is also logged."""
        member = self._names[rank] if self._names and rank is not None else ""
        entry = ServingEvent(event, time.time(), rank, member, **fields)
        if rank is not None:
            _log.warning("%s", entry)
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            if self._path.exists() and self._path.stat().st_size > MAX_BYTES:
                self._path.replace(f"{self._path}.1")
            with self._path.open("a+b") as file:
                file.seek(max(0, file.tell() - 1))
                start = b"" if file.read(1) in (b"", b"\n") else b"\n"  # after a torn write
                file.write(start + msgspec.json.encode(entry) + b"\n")
        except OSError as error:
            _log.warning("cannot write %s (%s); see --log-dir", self._path, error.strerror)


def read_summary(directory: Path) -> dict[str, Any] | None:
    """Summarize a directory's log, or return None if there is none. Damaged lines are skipped."""
    if not (path := directory / FILE).is_file():
        return None
    events = []
    with path.open("rb") as file:
        for line in file.read(2 * MAX_BYTES).splitlines():
            with suppress(msgspec.DecodeError):
                events.append(decode_json(line, ServingEvent))
    outliers = [event for event in events if event.event == "outlier"]
    return {
        "log": str(path),
        "outliers_by_rank": Counter(str(event.rank) for event in outliers),
        "events": events[-SHOWN:],
    }


def describe_summary(summary: dict[str, Any]) -> str:
    """Format the result of ``read_summary`` for a terminal."""
    counts = [f"rank {rank}: {n}" for rank, n in sorted(summary["outliers_by_rank"].items())]
    lines = [f"a server's events, from the unsigned log {summary['log']}"]
    lines.append(f"outliers: {', '.join(counts) or 'none'}")
    for event in summary["events"]:
        request = f" [{event.mode}, {first_few(event.requests)}]" if event.requests else ""
        lines.append(f"  {format_time(event.at)}  {event}{request}")
    return "\n".join(lines)
