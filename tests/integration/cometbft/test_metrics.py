"""A CometBFT run counts failed proposers and serves both Prometheus endpoints."""

from __future__ import annotations

import asyncio
import urllib.request
from itertools import pairwise
from pathlib import Path

import pytest
from comet_swarm import needs_cometbft

from node_swarm import LocalSwarm, run_swarm
from torchbft.net.ports import free_ports
from torchbft.node import shutdown
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")
SECONDS = 240.0
"""Timeout in seconds. An idle machine needs about fifteen."""
ROUNDS = 10_000
"""More than will run: the test stops the run itself."""


def page(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=SECONDS) as answer:
        return str(answer.read().decode())


def metric(text: str, name: str) -> float:
    (line,) = (line for line in text.splitlines() if line.split("{")[0].split(" ")[0] == name)
    return float(line.rpartition(" ")[2])


def test_failed_proposers_are_counted_and_both_endpoints_are_served(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    port = next(one for one, other in pairwise(free_ports(20)) if other == one + 1)
    pages: list[str] = []

    async def scenario(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = SECONDS
        for name in swarm.names:
            swarm.up(name, metrics_port=port if name == A else 0)
        await swarm.until(lambda: 0 in swarm.rounds(A))
        await swarm.down(B)
        await swarm.until(lambda: all(any(swarm.records(n, telemetry.Certified)) for n in (A, C)))
        pages.extend([await asyncio.to_thread(page, one) for one in (port, port + 1)])

    run_swarm(swarm, scenario)
    ours, engines = pages
    assert metric(ours, "torchbft_proposer_failures_total") >= 1
    assert metric(ours, "torchbft_height") >= 3
    assert metric(engines, "cometbft_consensus_height") >= 3
    decided = {record.height: record.view for record in swarm.records(A, telemetry.Certified)}
    other = {record.height: record.view for record in swarm.records(C, telemetry.Certified)}
    both = decided.keys() & other.keys()
    assert both
    assert all(decided[height] == other[height] >= 1 for height in both)
