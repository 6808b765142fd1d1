"""Helpers that several benchmarks share: temporary directories, run files and worker processes."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from torchbft.primitives.telemetry import BlockFinalized, read_trace


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a temporary directory. Nodes that are still exiting cannot make its removal fail."""
    with tempfile.TemporaryDirectory(prefix="torchbft-bench-", ignore_cleanup_errors=True) as name:
        yield Path(name)


def read_status(peer_directory: Path) -> dict[str, Any]:
    """Return a peer's status file, or an empty dict if it is missing or unreadable."""
    try:
        return json.loads((peer_directory / "status.json").read_bytes())
    except OSError, ValueError:
        return {}


def traced_blocks(peer_directory: Path) -> list[BlockFinalized]:
    """Return the finalized blocks in a peer's trace."""
    records = read_trace(peer_directory / "trace.jsonl")
    return [record for record in records if isinstance(record, BlockFinalized)]


def run_ranks(method: str, worker: Callable[..., Any], ranks: int, *arguments: Any) -> list[Any]:
    """Call ``worker(rank, ranks, init_method, *arguments)`` in one process per rank.

    Args:
        method: The ``multiprocessing`` start method.
        worker: Gets a ``torch.distributed`` init method and returns a JSON-serializable result.
        ranks: The number of processes.
        *arguments: Further arguments for ``worker``.

    Returns:
        The results in order of rank.
    """
    with scratch_directory() as directory:
        jobs = [(directory, worker, rank, ranks, *arguments) for rank in range(ranks)]
        processes = [get_context(method).Process(target=_run_rank, args=job) for job in jobs]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        return [json.loads((directory / str(rank)).read_text()) for rank in range(ranks)]


def _run_rank(
    directory: Path, worker: Callable[..., Any], rank: int, ranks: int, *rest: Any
) -> None:
    result = worker(rank, ranks, f"file://{directory}/store", *rest)
    (directory / str(rank)).write_text(json.dumps(result))
