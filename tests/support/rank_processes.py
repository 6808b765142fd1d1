"""Run a function on several gloo ranks, each in a forked process."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import sys
import tempfile
import traceback
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # which each rank would otherwise import for its optimizer
import torch.distributed as dist

PATIENCE_SECONDS = 300


def run_ranks(
    count: int, function: Callable[[int], Any], timeout: float = PATIENCE_SECONDS
) -> list[Any]:
    """Return ``function(rank)`` of each rank, or None for one that exited by itself."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)

        def main(rank: int) -> None:
            torch.set_num_threads(1)
            if sys.platform == "linux":
                # With more ranks than cores, preemption on every wakeup makes gloo much slower.
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            store, limit = f"file://{directory}/store", timedelta(seconds=PATIENCE_SECONDS)
            try:
                dist.init_process_group("gloo", store, limit, count, rank)
                dist.group.WORLD._get_backend(torch.device("cpu"))._set_default_timeout(
                    timedelta(seconds=timeout)
                )
                result = (function(rank), "")
            except BaseException:  # noqa: BLE001
                result = (None, traceback.format_exc())
            (directory / str(rank)).write_bytes(pickle.dumps(result))
            os._exit(0)

        context = multiprocessing.get_context("fork")
        processes = [context.Process(target=main, args=(rank,)) for rank in range(count)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(PATIENCE_SECONDS)
        hanging = [rank for rank, process in enumerate(processes) if process.is_alive()]
        for process in processes:
            process.kill()
            process.join()
        paths = [directory / str(rank) for rank in range(count)]
        results = [pickle.loads(p.read_bytes()) if p.exists() else (None, "") for p in paths]
    assert not (failures := [failure for _, failure in results if failure]), "\n".join(failures)
    assert not hanging
    return [value for value, _ in results]
