"""``metrics.jsonl``: the evaluations that a member has made or received, one JSON object per line.

It is not synced to disk. The other members supply recent shared reports again after a crash.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from torchbft.primitives.nesting import decode_json
from torchbft.primitives.site_metrics import MetricRecord, RoundMetrics, add_record

METRICS_FILE = "metrics.jsonl"
MAX_LINE_BYTES = 32 * 1024


def append_record(folder: Path, record: MetricRecord) -> None:
    """Append a record in one write. A failure is ignored, since training does not need it."""
    with suppress(OSError), (folder / METRICS_FILE).open("a+b", buffering=0) as file:
        size = file.tell()
        is_torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        file.write(b"\n" * is_torn + msgspec.json.encode(record) + b"\n")


class MetricsReader:
    """Follows the file of one member's directory, and reads each byte once.

    Attributes:
        rounds: What ``refresh`` has read, by round.
        offset: The bytes read so far.
    """

    def __init__(self) -> None:
        self.rounds: dict[int, RoundMetrics] = {}
        self.offset = 0

    def new_records(self, folder: Path) -> Iterator[MetricRecord]:
        """Yield the valid records that have been appended since the last call."""
        path = folder / METRICS_FILE
        if not path.is_file():
            return
        with suppress(OSError), path.open("rb") as file:
            file.seek(self.offset)
            while line := file.readline(MAX_LINE_BYTES):
                if not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES:
                    return  # it is still being written
                self.offset += len(line)
                with suppress(msgspec.DecodeError):
                    yield decode_json(line, MetricRecord)

    def refresh(self, folder: Path) -> dict[int, RoundMetrics]:
        """Add the new records to ``rounds``, and return it."""
        for record in self.new_records(folder):
            add_record(self.rounds, record)
        return self.rounds
