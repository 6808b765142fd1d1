"""Prometheus metrics: their values, text format and HTTP route."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence

import pytest
from prometheus_client import generate_latest

from torchbft.net.http import HttpServer
from torchbft.net.metering import Meter
from torchbft.node.telemetry.prometheus import METRICS, NodeCollector
from torchbft.primitives import telemetry

RECORDS: Sequence[telemetry.Record] = (
    telemetry.BlockFinalized(at=0, height=6, view=2, txs=4, bytes=9, seconds=0.25),
    telemetry.BlockFinalized(at=0, height=7, view=0, txs=4, bytes=9, seconds=0.5),
    telemetry.BlockFinalized(at=0, height=8, view=0, txs=0, bytes=0, seconds=0.0),
    telemetry.Certified(at=0, height=7, view=1),
    telemetry.RoundEnded(at=0, round=3, void=False, train_seconds=2.0, consensus_seconds=0.5),
    telemetry.RoundEnded(at=0, round=4, void=True, reason="too few"),
    telemetry.Accused(at=0, peer="peer-c", fault="late", round=3, named=False, reason="late"),
    telemetry.Notice(at=0, text="counts for nothing"),
)
EXPECTED = {
    "torchbft_height": 8,
    "torchbft_round": 4,
    'torchbft_rounds_total{outcome="counted"}': 1,
    'torchbft_rounds_total{outcome="void"}': 1,
    "torchbft_blocks_total": 2,
    "torchbft_block_seconds_total": 0.75,
    "torchbft_consensus_seconds_total": 0.5,
    "torchbft_train_seconds_total": 2,
    "torchbft_proposer_failures_total": 3,
    'torchbft_accusations_total{evidence="false"}': 1,
}
SAMPLE = re.compile(r'([a-z_]+)(\{[a-z]+="[a-z]+"\})? ([0-9.e+-]+)')


def counted() -> NodeCollector:
    metrics = NodeCollector(Meter())
    for record in RECORDS:
        metrics.add(record)
    return metrics


def samples(text: str) -> dict[str, float]:
    """Parse the text format strictly, and return the values by name and labels."""
    found: dict[str, float] = {}
    assert text.endswith("\n")
    for line in text.splitlines():
        if line.startswith("# "):
            assert re.fullmatch(r"# (HELP [a-z_]+ .+|TYPE [a-z_]+ (counter|gauge))", line), line
            continue
        match = SAMPLE.fullmatch(line)
        assert match, line
        found[match[1] + (match[2] or "")] = float(match[3])
    return found


def test_records_are_counted() -> None:
    found = samples(generate_latest(counted()).decode())
    assert {name: value for name, value in found.items() if "bytes" not in name} == EXPECTED
    assert found['torchbft_sent_bytes_total{plane="control"}'] == 0


def test_every_metric_is_described_once_before_its_samples() -> None:
    lines = generate_latest(counted()).decode().splitlines()
    for name in METRICS:
        of = [line for line in lines if re.search(rf"\btorchbft_{name}\b", line)]
        assert [line.split()[1] for line in of[:2]] == ["HELP", "TYPE"]
        assert not any(line.startswith("#") for line in of[2:])


@pytest.mark.parametrize(
    ("request_line", "status"),
    [("GET /metrics", 200), ("GET /metrics?x=1", 200), ("GET /", 404), ("POST /metrics", 404)],
)
def test_only_get_metrics_is_served(request_line: str, status: int) -> None:
    async def fetch() -> bytes:
        server = HttpServer(counted().respond)
        reader, writer = await asyncio.open_connection("127.0.0.1", await server.open())
        writer.write(f"{request_line} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
        await server.close()
        return response

    head, body = asyncio.run(fetch()).split(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 %d" % status)
    assert b"Content-Type: text/plain; version=0.0.4" in head
    if status == 200:
        assert samples(body.decode()).items() >= EXPECTED.items()
    else:
        assert body == b""
