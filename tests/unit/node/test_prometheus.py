"""Figures for Prometheus: what is counted, how it reads, and who asks in vain."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence

import pytest

from torchbft.net.metering import Meter
from torchbft.net.ports import free_ports
from torchbft.node.telemetry.prometheus import MAX_HEAD_BYTES, METRICS, Metrics, MetricsServer
from torchbft.primitives import telemetry as trace
from torchbft.primitives.errors import ConfigError

RECORDS: Sequence[trace.Record] = (
    trace.BlockFinalized(at=0, height=6, view=2, txs=4, bytes=9, seconds=0.25),
    trace.BlockFinalized(at=0, height=7, view=0, txs=4, bytes=9, seconds=0.5),
    trace.BlockFinalized(at=0, height=8, view=0, txs=0, bytes=0, seconds=0.0),
    trace.Certified(at=0, height=7, view=1),
    trace.RoundEnded(at=0, round=3, void=False, train_seconds=2.0, consensus_seconds=0.5),
    trace.RoundEnded(at=0, round=4, void=True, reason="too few"),
    trace.Accused(at=0, peer="peer-c", fault="late", round=3, named=False, reason="late"),
    trace.Notice(at=0, text="counts for nothing"),
)
TOLD = {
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


def counted() -> Metrics:
    metrics = Metrics(Meter())
    for record in RECORDS:
        metrics.add(record)
    return metrics


def samples(text: str) -> dict[str, float]:
    """Values by name and labels; every line must be one of the format's."""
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
    found = samples(counted().text())
    assert {name: value for name, value in found.items() if "bytes" not in name} == TOLD
    assert found['torchbft_sent_bytes_total{plane="control"}'] == 0


def test_every_figure_is_described_once_and_before_its_values() -> None:
    lines = counted().text().splitlines()
    for name in METRICS:
        of = [line for line in lines if re.search(rf"\btorchbft_{name}\b", line)]
        assert [line.split()[1] for line in of[:2]] == ["HELP", "TYPE"]
        assert not any(line.startswith("#") for line in of[2:])


async def ask(port: int, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


def test_it_is_served_to_who_asks_properly_whatever_others_do() -> None:
    async def story() -> None:
        (port,) = free_ports(1)
        server = MetricsServer(counted())
        await server.open(port)
        with pytest.raises(ConfigError, match="the port is in use"):
            await MetricsServer(counted()).open(port)
        assert await ask(port, b"GET / HTTP/1.1\r\n\r\n") == await ask(port, b"\x16\x03\r\n\r\n")
        assert await ask(port, b"GET /metrics " + bytes(2 * MAX_HEAD_BYTES)) == b""
        answer = await ask(port, b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        head, body = answer.split(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4")
        assert samples(body.decode()).items() >= TOLD.items()
        await server.close()
        with pytest.raises(ConnectionRefusedError):
            await ask(port, b"GET /metrics HTTP/1.1\r\n\r\n")

    asyncio.run(story())
