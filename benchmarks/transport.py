"""The payload path against a raw asyncio transfer of the same bytes, between two processes.

    python benchmarks/transport.py --json [--megabytes 256] [--repeats 5] [--congestion cubic]

A holder process serves; this process receives. Variants are interleaved, and each ratio is taken
within one repeat, because the machine's speed drifts. What each row times, from the request on a
warm connection:

- raw: the same bytes from memory, until the last one, into one reused buffer, nothing done with
  them (best of two sizes);
- raw_cached: the same few bytes again and again, which never leave the processor's cache;
- hash, seal: no transfer at all, as many bytes hashed or encrypted by one thread;
- disk: no transfer at all, the same bytes written from memory and made durable: what bounds the
  stored variants, together with memory that is fresh to the system;
- clear, encrypted: our data plane, from the holder's file, until every chunk is checked against
  its blake3 digest; the bytes then go nowhere, so this is the path without the disk;
- clear_stored, encrypted_stored: the same, until the payload is durable under its root.

``ratio_to_raw`` is the median over the repeats, of elapsed times: it needs a quiet machine with two
free cores. ``ratio_of_best`` compares the fastest of each. The processor time of both processes
together stands beside them. ``limit`` is the ratio that a raw transfer and the hashing, encrypted
also sealing and opening, reach together if they keep all cores of this machine busy without a gap.

``small`` is a round of 7 peers in one process: each pushes 150 kB to the 6 others, until all 42 are
durable. Median processor time and elapsed time for each payload, in microseconds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import socket
import ssl
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from host import Host

from torchbft.net.aead import ENCRYPTED_CHUNK_BYTES, KEY_BYTES, TrafficKey
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.messages import SEGMENT_BYTES
from torchbft.net.metering import Meter, Plane, get_congestion_control, set_congestion_control
from torchbft.net.payloads import plane as data
from torchbft.net.payloads.plane import DataPlane
from torchbft.primitives.digests import CHUNK_BYTES, chunk_digests, payload_root
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.storage.payloads import IncomingPayload, PayloadStore

HOLDER, RECEIVER = PeerId("holder"), PeerId("receiver")
RAW_SIZES = (256 * 1024, 1024 * 1024)
ROUND = Round(1)
SMALL_BYTES, SMALL_PEERS, SMALL_ROUNDS = 150_000, 7, 20
PARTS = ("raw", "raw_cached", "hash", "seal", "disk")
VARIANTS = ("clear", "encrypted", "clear_stored", "encrypted_stored")


def key_of(name: PeerId) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


# Raw: the fastest that asyncio does without us.


class RawSender(asyncio.Protocol):
    """Answers a request of 4 + 1 bytes (piece, whether from the cache) with the payload's bytes, or
    with as many of its first piece."""

    def __init__(self, payload: memoryview, congestion: str | None) -> None:
        self._payload, self._congestion = payload, congestion
        self._at, self._writable = len(payload), True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.set_write_buffer_limits(high=0)
        if self._congestion:
            set_congestion_control(transport.get_extra_info("socket"), self._congestion)

    def data_received(self, request: bytes) -> None:
        self._piece, self._cached = int.from_bytes(request[:4], "big"), bool(request[4])
        self._at = 0
        self._pump()

    def _pump(self) -> None:
        while self._writable and self._at < len(self._payload):
            size = min(self._piece, len(self._payload) - self._at)
            start = 0 if self._cached else self._at
            self._at += size
            self._transport.write(self._payload[start : start + size])

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self._pump()


class RawReceiver(asyncio.BufferedProtocol):
    def __init__(self, total: int, size: int) -> None:
        self._buffer, self._left = memoryview(bytearray(size)), total
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._left -= nbytes
        if self._left <= 0 and not self.done.done():
            self.done.set_result(None)


async def time_raw(
    port: int, total: int, size: int, congestion: str | None, *, cached: bool
) -> float:
    loop = asyncio.get_running_loop()
    transport, receiver = await loop.create_connection(
        lambda: RawReceiver(total, size), "127.0.0.1", port
    )
    if congestion:
        set_congestion_control(transport.get_extra_info("socket"), congestion)
    began = time.perf_counter()
    transport.write(size.to_bytes(4, "big") + bytes([cached]))
    await receiver.done
    seconds = time.perf_counter() - began
    transport.close()
    return seconds


# Ours


class _Nowhere(IncomingPayload):
    """A payload file that keeps nothing: what remains is transfer and verification."""

    def __init__(self) -> None:
        pass

    def write(self, offset: int, data: bytes | memoryview) -> None:
        pass

    def flush(self) -> None:
        pass

    def finish(self, round: Round, chunks: list[bytes], *, passing: bool = False) -> None:
        pass

    def drop(self) -> None:
        pass


class ForgetfulStore(PayloadStore):
    def receive(self, root: bytes, length: int) -> IncomingPayload:
        return _Nowhere()


class Receiver:
    """One data plane that fetches the same payload again and again."""

    def __init__(self, endpoint: Endpoint, store: PayloadStore, encrypt: bool, length: int) -> None:
        self._store, self._length = store, length
        self._arrived = asyncio.Event()
        self.plane = DataPlane(
            endpoint,
            store,
            encrypt=encrypt,
            max_payload=length,
            on_stored=lambda peer, root: self._arrived.set(),
        )

    async def seconds(self, root: bytes) -> float:
        self._arrived.clear()
        self._store.release(Round(ROUND + 1))
        began = time.perf_counter()
        self.plane.fetch(root, self._length, [HOLDER], (ROUND, HOLDER))
        await self._arrived.wait()
        return time.perf_counter() - began


def time_hash(total: int) -> float:
    """Seconds in which one thread hashes so many bytes."""
    block = memoryview(os.urandom(SEGMENT_BYTES))
    began = time.perf_counter()
    for _ in range(0, total, len(block)):
        chunk_digests(block)
    return time.perf_counter() - began


def time_seal(total: int) -> float:
    """Seconds in which one thread encrypts so many bytes; opening them takes as long."""
    block, room = os.urandom(CHUNK_BYTES), memoryview(bytearray(ENCRYPTED_CHUNK_BYTES))
    seal = TrafficKey(bytes(KEY_BYTES)).reserve(total)
    began = time.perf_counter()
    for number in range(total // len(block)):
        seal.encrypt_into(number, block, room)
    return time.perf_counter() - began


def time_disk(folder: Path, total: int) -> float:
    """Seconds to write so many bytes from memory and make them durable."""
    block = memoryview(os.urandom(RAW_SIZES[1]))
    path = folder / "disk"
    path.unlink(missing_ok=True)
    began = time.perf_counter()
    with path.open("wb", buffering=0) as file:
        for at in range(0, total, len(block)):
            file.write(block[: total - at])
        os.fdatasync(file.fileno())
    return time.perf_counter() - began


def endpoint_for(me: PeerId, port: int, congestion: str | None) -> Endpoint:
    roster = {
        HOLDER: Contact("127.0.0.1", port, key_of(HOLDER).public),
        RECEIVER: Contact("", 0, key_of(RECEIVER).public),
    }
    return Endpoint(me, key_of(me), roster, run_id=bytes(32), meter=Meter(), congestion=congestion)


async def hold(folder: Path, congestion: str | None) -> None:
    """The holder process: raw bytes on one port, the payload on two, clear and encrypted."""
    data.SERVES_PER_PAYLOAD = sys.maxsize  # a benchmark asks for one payload more often than a peer
    loop = asyncio.get_running_loop()
    store = PayloadStore(folder)
    payload = memoryview(store.get(*store.roots()))
    server = await loop.create_server(lambda: RawSender(payload, congestion), "127.0.0.1", 0)
    ports = [server.sockets[0].getsockname()[1]]
    for encrypt in (False, True):
        endpoint = endpoint_for(HOLDER, 0, congestion)
        DataPlane(
            endpoint,
            store,
            encrypt=encrypt,
            max_payload=2**40,
            on_stored=lambda peer, root: None,
        )
        ports.append(await endpoint.listen("127.0.0.1", 0))
    print(json.dumps(ports), flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


@contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="torchbft-bench-") as folder:
        yield Path(folder)


async def measure(total: int, repeats: int, congestion: str | None) -> dict[str, object]:
    with scratch() as folder:
        payload = os.urandom(total)
        root = PayloadStore(folder / "holder").put(payload, ROUND)
        assert root == payload_root(payload)
        del payload
        holder = await asyncio.create_subprocess_exec(
            sys.executable,
            __file__,
            *("--hold", str(folder / "holder")),
            *(("--congestion", congestion) if congestion else ()),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert holder.stdout is not None
        raw, clear, encrypted = json.loads(await holder.stdout.readline())
        try:
            ports: dict[str | bool, int] = {"raw": raw, False: clear, True: encrypted}
            return await compare(folder, root, total, repeats, congestion, ports, holder.pid)
        finally:
            holder.kill()
            await holder.wait()


async def compare(
    folder: Path,
    root: bytes,
    total: int,
    repeats: int,
    congestion: str | None,
    ports: dict[str | bool, int],
    holder: int,
) -> dict[str, object]:
    receivers, endpoints = {}, {}
    for variant in VARIANTS:
        encrypt, stored = variant.startswith("encrypted"), variant.endswith("stored")
        endpoints[variant] = endpoint_for(RECEIVER, ports[encrypt], congestion)
        store = (PayloadStore if stored else ForgetfulStore)(folder / variant)
        receivers[variant] = Receiver(endpoints[variant], store, encrypt, total)
    times: dict[str, list[float]] = {name: [] for name in (*PARTS, *VARIANTS)}
    work: dict[str, list[float]] = {name: [] for name in times}
    for repeat in range(repeats + 1):
        for name in times:
            before = cpu_seconds(os.getpid()), cpu_seconds(holder)
            if name.startswith("raw"):
                cached = name == "raw_cached"
                tries = [
                    await time_raw(ports["raw"], total, size, congestion, cached=cached)
                    for size in RAW_SIZES
                ]
                seconds, share = min(tries), 1 / len(tries)
            elif name == "hash":
                seconds, share = time_hash(total), 1.0
            elif name == "seal":
                seconds, share = time_seal(total), 1.0
            elif name == "disk":
                seconds, share = time_disk(folder, total), 1.0
            else:
                seconds, share = await receivers[name].seconds(root), 1.0
            after = cpu_seconds(os.getpid()), cpu_seconds(holder)
            if repeat:  # the first warms connections, caches and the send buffers' autotuning
                times[name].append(seconds)
                work[name].append(share * sum(b - a for a, b in zip(before, after, strict=True)))
    wire = {
        variant: endpoints[variant].meter.total(Plane.PAYLOAD).received / (repeats + 1) / total
        for variant in VARIANTS
    }
    for receiver in receivers.values():
        await receiver.plane.close()
    return report(total, times, work, wire)


# Small payloads


class Round7:
    """Seven data planes on one loop that push to each other."""

    def __init__(self, folder: Path, encrypt: bool) -> None:
        self._arrived, self._left = asyncio.Event(), 0
        names = [PeerId(f"peer-{number}") for number in range(SMALL_PEERS)]
        self._roster = {name: Contact("", 0, key_of(name).public) for name in names}
        self._endpoints = {
            name: Endpoint(name, key_of(name), self._roster, run_id=bytes(32), meter=Meter())
            for name in names
        }
        self._planes = {
            name: DataPlane(
                self._endpoints[name],
                PayloadStore(folder / name),
                encrypt=encrypt,
                max_payload=SMALL_BYTES,
                on_stored=self._stored,
            )
            for name in names
        }

    def _stored(self, peer: PeerId | None, root: bytes) -> None:
        self._left -= 1
        if not self._left:
            self._arrived.set()

    async def listen(self) -> None:
        for name, endpoint in self._endpoints.items():
            port = await endpoint.listen("127.0.0.1", 0)
            self._roster[name] = Contact("127.0.0.1", port, key_of(name).public)
        for endpoint in self._endpoints.values():
            endpoint.update_roster(self._roster)

    async def run(self, round: Round) -> tuple[float, float]:
        """Processor and elapsed seconds for each payload that arrived."""
        roots = {
            name: await asyncio.to_thread(plane._store.put, os.urandom(SMALL_BYTES), round)
            for name, plane in self._planes.items()
        }
        count = self._left = SMALL_PEERS * (SMALL_PEERS - 1)
        self._arrived.clear()
        work, began = time.process_time(), time.perf_counter()
        for name, plane in self._planes.items():
            plane.push(roots[name], self._planes, (round, name))
        await self._arrived.wait()
        return (time.process_time() - work) / count, (time.perf_counter() - began) / count

    async def close(self) -> None:
        for name, plane in self._planes.items():
            await plane.close()
            await self._endpoints[name].close()


async def measure_small() -> dict[str, dict[str, int]]:
    found = {}
    for name, encrypt in (("clear", False), ("encrypted", True)):
        with scratch() as folder:
            peers = Round7(folder, encrypt)
            await peers.listen()
            rounds = [await peers.run(Round(number)) for number in range(SMALL_ROUNDS)]
            await peers.close()
        work, elapsed = (statistics.median(each) for each in zip(*rounds[2:], strict=True))
        found[name] = {"processor_us": round(work * 1e6), "elapsed_us": round(elapsed * 1e6)}
    return found


def cpu_seconds(process: int) -> float:
    """Processor time of a process and all its threads so far; 0 where the system does not tell."""
    tasks = Path(f"/proc/{process}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def report(
    total: int,
    times: dict[str, list[float]],
    work: dict[str, list[float]],
    wire: dict[str, float],
) -> dict[str, object]:
    probe = socket.socket()
    result: dict[str, object] = {
        "bytes": total,
        "repeats": len(times["raw"]),
        "congestion_default": get_congestion_control(probe),
        "gigabytes_per_second": {
            name: round(total / statistics.median(seconds) / 1e9, 3)
            for name, seconds in times.items()
        },
        "ratio_to_raw": {
            name: round(
                statistics.median(r / s for r, s in zip(times["raw"], mine, strict=True)), 3
            )
            for name, mine in times.items()
        },
        "ratio_of_best": {
            name: round(min(times["raw"]) / min(mine), 3) for name, mine in times.items()
        },
        "limit": {
            "clear": limit(times["raw"], work["raw"], work["hash"]),
            "encrypted": limit(times["raw"], work["raw"], work["hash"], work["seal"], work["seal"]),
        },
        "processor_seconds_per_gigabyte": {
            name: round(statistics.median(mine) / total * 1e9, 3) for name, mine in work.items()
        },
        "wire_bytes_per_payload_byte": {name: round(value, 5) for name, value in wire.items()},
        "system": platform.platform(),
        "versions": {"python": platform.python_version(), "openssl": ssl.OPENSSL_VERSION},
    }
    probe.close()
    return result


def limit(raw: list[float], raw_work: list[float], *steps: list[float]) -> float:
    """Ratio to raw of a transfer with further steps, each on one thread, that keeps every core
    busy: the median over the repeats."""
    cores = os.cpu_count() or 1
    return round(
        statistics.median(
            whole / max(whole, *more, (work + sum(more)) / cores)
            for whole, work, *more in zip(raw, raw_work, *steps, strict=True)
        ),
        3,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=256)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--congestion", help="TCP_CONGESTION of every socket; default: system's")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--hold", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.hold is not None:
        asyncio.run(hold(options.hold, options.congestion))
        return
    total, host = options.megabytes * 1024 * 1024, Host()
    result = asyncio.run(measure(total, options.repeats, options.congestion))
    result["small"] = asyncio.run(measure_small())
    result["congestion"] = options.congestion or result["congestion_default"]
    result |= host.report()
    if options.json:
        print(json.dumps(result))
        return
    for name, ratio in result["ratio_to_raw"].items():  # type: ignore[attr-defined]
        speed = result["gigabytes_per_second"][name]  # type: ignore[index]
        print(f"{name:17} {speed:7.3f} GB/s   {ratio:6.3f} of raw")
    print(f"with nothing but these steps, on all cores without a gap: {result['limit']} of raw")
    print(f"a payload of {SMALL_BYTES} bytes among {SMALL_PEERS} peers: {result['small']}")
    print(f"congestion control {result['congestion']}; {result['versions']}")
    print(f"{result['machine']}, {result['processor']}; stolen: {result['stolen']}")


if __name__ == "__main__":
    main()
