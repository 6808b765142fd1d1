"""Real members, each with its node, in a run that ``torchbft init`` has written."""

from __future__ import annotations

import io
import os
from contextlib import chdir, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path

import psutil
from support.measuring import scratch_directory

import torchbft
from parts.arena.workloads import Workload, loss
from parts.finetuning.sites import SITES, Case, Row, Site, in_processes, mean_rows
from parts.finetuning.workloads import JOBS
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives.telemetry import RoundEnded, read_trace
from torchbft.pytorch.links.jobs import JobRunner

OPTIONS = {
    "torchbft": (),
    "unscreened": ("--no-screening",),
    **{codec: ("--codec", codec) for codec in ("float32", "bfloat16", "int8", "mask")},
}
NAMES = [f"site-{index}" for index in range(SITES)]


def train(case: Case, work: Workload) -> list[Row]:
    """Return the members' mean rows."""
    with scratch_directory() as directory, chdir(directory):
        _create_run(case, work)
        found = in_processes([partial(_member, case, work, index) for index in range(SITES)])
        traces = (read_trace(Path("peers", name, "trace.jsonl")) for name in NAMES)
        rounds = [record for trace in traces for record in trace if isinstance(record, RoundEnded)]
    curves, roots = zip(*found, strict=True)
    if len({*roots}) > 1:
        raise RuntimeError("the members have ended with different models")
    sent = sum(each.sent_payload + each.sent_control for each in rounds) / SITES / 1e6
    rows = mean_rows(curves)
    for index, row in enumerate(rows):
        row["sent_mb"] = sent * (index + 1) / len(rows)
    return rows


def _command(*words: object) -> None:
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as errors:
        status = main([*map(str, words)])
    if status:
        raise RuntimeError(errors.getvalue())


def _create_run(case: Case, work: Workload) -> None:
    founder, *others = NAMES
    ports = dict(zip(NAMES, free_ports(SITES), strict=True))
    settings = ["--rounds", work.rounds, "--inner-steps", work.inner_steps]
    if case.workload in JOBS:
        settings = ["--steps", work.rounds * work.inner_steps, *JOBS[case.workload]]
    settings += ["--private", "--batch-size", work.batch_size, *OPTIONS[case.method]]
    _command("init", "--name", founder, "--port", ports[founder], *settings)
    for name in others:
        _command("init", "--name", name, "--port", ports[name])
        _command("request", "--name", name)
    _command("admit", "run.toml", *(f"{name}.request.toml" for name in others), "--name", founder)
    for name in others:
        _command("admit", "--name", name)


def _member(case: Case, work: Workload, index: int) -> tuple[list[Row], bytes]:
    os.setsid()
    site = Site(case, work, index)
    JobRunner._run_kind = site.timed("judging")(JobRunner._run_kind)  # the run has no other job
    swarm = torchbft.join("run.toml", site.model, site.optimizer, name=NAMES[index], private=True)
    swarm.score_with(loss, site.data)
    trainer = psutil.Process()
    (node,) = trainer.children()

    def record(number: int) -> None:
        """A planned run has more rounds, but is evaluated only as often as the others."""
        if (number + 1) * work.rounds < (len(site.rows) + 1) * swarm.run.training.rounds:
            return
        times = node.cpu_times()
        written = trainer.io_counters().write_bytes + node.io_counters().write_bytes
        site.record(index, node=times.user + times.system, written_mb=written / 1e6)

    swarm.on_round(record)
    for batch in swarm.batches(site.batches(), batched=True):
        site.step(batch)
    psutil.wait_procs([node], timeout=60)
    return site.rows, swarm.state.root()
