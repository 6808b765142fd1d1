"""A node's figures for Prometheus: ``GET /metrics`` on loopback, when the operator asks for it.

Its text format, version 0.0.4: https://prometheus.io/docs/instrumenting/exposition_formats. The
figures follow from the records of the trace and from the meter; no name of a peer is among them.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from torchbft.net.metering import Meter, Plane
from torchbft.net.ports import listening_sockets
from torchbft.primitives import telemetry as trace

LOOPBACK = "127.0.0.1"
MAX_HEAD_BYTES = 16 * 1024
"""Of a request; Prometheus sends a few hundred."""
ANSWER_SECONDS = 5.0
"""For a whole exchange on loopback; who takes longer is cut off."""
MAX_AT_ONCE = 8
"""Exchanges; who comes when there are so many is sent away."""

METRICS = {
    "height": ("gauge", "Height of the last finalized block"),
    "round": ("gauge", "Number of the last round that ended"),
    "rounds_total": ("counter", "Rounds that ended, by whether they counted or were void"),
    "blocks_total": ("counter", "Finalized blocks that hold transactions"),
    "block_seconds_total": ("counter", "Time from something to order to its block, all blocks"),
    "consensus_seconds_total": ("counter", "Time of rounds but training and evaluation"),
    "train_seconds_total": ("counter", "Time of training"),
    "proposer_failures_total": ("counter", "Leaders that failed before a block was finalized"),
    "accusations_total": ("counter", "Faults of other peers, with evidence or only suspected"),
    "sent_bytes_total": ("counter", "Bytes sent, by plane"),
    "received_bytes_total": ("counter", "Bytes received, by plane"),
}
"""Type and help of each, without the prefix ``torchbft_``."""


class Metrics:
    """Counts since the node's start. ``add`` takes each record of the trace; ``text`` tells."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._values: defaultdict[tuple[str, str], float] = defaultdict(float)

    def add(self, record: trace.Record) -> None:
        """Count what a record says; most say nothing that is counted."""
        values = self._values
        match record:
            case trace.BlockFinalized():
                values["height", ""] = record.height
                values["proposer_failures_total", ""] += record.view
                if record.txs:
                    values["blocks_total", ""] += 1
                    values["block_seconds_total", ""] += record.seconds
            case trace.Certified():
                values["proposer_failures_total", ""] += record.view
            case trace.RoundEnded():
                values["round", ""] = record.round
                values["rounds_total", f'outcome="{"void" if record.void else "counted"}"'] += 1
                values["consensus_seconds_total", ""] += record.consensus_seconds or 0.0
                values["train_seconds_total", ""] += record.train_seconds or 0.0
            case trace.Accused():
                values["accusations_total", f'evidence="{str(record.named).lower()}"'] += 1

    def text(self) -> str:
        """All that was counted, as Prometheus reads it."""
        values = dict(self._values)
        for plane in Plane:
            total = self._meter.total(plane)
            values["sent_bytes_total", f'plane="{plane}"'] = total.sent
            values["received_bytes_total", f'plane="{plane}"'] = total.received
        lines = []
        for name, (kind, words) in METRICS.items():
            lines += [f"# HELP torchbft_{name} {words}", f"# TYPE torchbft_{name} {kind}"]
            lines += [
                f"torchbft_{name}{{{labels}}} {value}" if labels else f"torchbft_{name} {value}"
                for (of, labels), value in sorted(values.items())
                if of == name
            ]
        return "\n".join(lines) + "\n"


class MetricsServer:
    """Answers ``GET /metrics`` at a port of loopback, from ``open`` to ``close``."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._servers: list[asyncio.Server] = []
        self._open = 0

    async def open(self, port: int) -> None:
        """Raises ConfigError if the port is in use."""
        for sock in await listening_sockets(LOOPBACK, port):
            self._servers.append(
                await asyncio.start_server(self._serve, sock=sock, limit=MAX_HEAD_BYTES)
            )

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open += 1
        try:
            async with asyncio.timeout(ANSWER_SECONDS if self._open <= MAX_AT_ONCE else 0):
                head = await reader.readuntil(b"\r\n\r\n")
                writer.write(self._answer(head))
                await writer.drain()
        except (OSError, EOFError, TimeoutError, asyncio.LimitOverrunError):
            pass  # a client that misbehaves gets no answer
        finally:
            self._open -= 1
            writer.close()

    def _answer(self, head: bytes) -> bytes:
        found = head.startswith((b"GET /metrics ", b"GET /metrics?"))
        status, body = ("200 OK", self._metrics.text()) if found else ("404 Not Found", "")
        return (
            f"HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}"
        ).encode("ascii")

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        self._servers = []
