"""The sending side of a payload connection, on a socket whose far end reads on demand."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from torchbft.net.aead import TrafficKey, encrypted_size
from torchbft.net.framing import HEADER, FrameDecoder
from torchbft.net.link import MeteredLink
from torchbft.net.messages import (
    DATA,
    DONE,
    REFUSE,
    SEGMENT_BYTES,
    START,
    Done,
    Refuse,
    Start,
    frame_limits,
)
from torchbft.net.metering import Meter, Plane
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.upload import (
    MAX_QUEUED_MESSAGES,
    MAX_QUEUED_UPLOADS,
    Upload,
    UploadQueue,
)
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import decode

LENGTH = 2 * SEGMENT_BYTES + 12_345
LIMITS = frame_limits(LENGTH)


class Pipe(MeteredLink):
    """A real transport over a socket pair, with an upload queue."""

    def __init__(self, key: bytes | None) -> None:
        super().__init__(PeerId("peer"), Meter(), Plane.PAYLOAD)
        self._key = TrafficKey(key) if key else None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(high=0, low=0)
        self.uploads = UploadQueue(self, BufferPool(), self._key)

    def pause_writing(self) -> None:
        self.uploads.writable = False

    def resume_writing(self) -> None:
        self.uploads.writable = True
        self.uploads.wake()


class Rig:
    def __init__(self, pipe: Pipe, far: socket.socket, key: bytes | None) -> None:
        self.pipe, self.far = pipe, far
        self._key, self._wire, self._header = TrafficKey(key) if key else None, b"", b""
        self.decoder = FrameDecoder(LIMITS)
        self.frames: list[tuple[int, bytes]] = []

    async def read_until(self, count: int) -> list[tuple[int, bytes]]:
        loop = asyncio.get_running_loop()
        while len(self.frames) < count:
            arrived = await loop.sock_recv(self.far, 100_000)
            self.frames += self.decoder.feed(
                arrived if self._key is None else self._decrypt(arrived)
            )
        return self.frames

    def _decrypt(self, arrived: bytes) -> bytes:
        """Return the plaintext of all complete headers and bodies."""
        self._wire += arrived
        plaintext = b""
        while True:
            size = HEADER.unpack(self._header)[1] if self._header else HEADER.size
            if len(self._wire) < encrypted_size(size):
                return plaintext
            assert self._key is not None
            cipher, buffer = self._key.reserve(size), memoryview(bytearray(size))
            part = bytes(cipher.decrypt(memoryview(self._wire)[: encrypted_size(size)], buffer))
            self._wire = self._wire[encrypted_size(size) :]
            self._header = b"" if self._header else part
            plaintext += part


def with_rig(key: bytes | None, scenario: Callable[[Rig], Coroutine[Any, Any, None]]) -> None:
    async def run() -> None:
        near, far = socket.socketpair()
        far.setblocking(False)
        near.setblocking(False)
        pipe = Pipe(key)
        await asyncio.get_running_loop().create_connection(lambda: pipe, sock=near)
        async with asyncio.timeout(20):
            await scenario(Rig(pipe, far, key))
        pipe.uploads.close()
        pipe.transport.abort()
        far.close()

    asyncio.run(run())


def upload(directory: Path, root: bytes, length: int = LENGTH, offset: int = 0) -> Upload:
    path = directory / root.hex()
    path.write_bytes(root * (length // len(root) + 1))
    with path.open("rb+") as file:
        file.truncate(length)
    return Upload(root, path, length, offset, [bytes(32)])


both = pytest.mark.parametrize("key", [None, b"k" * 32], ids=["plaintext", "encrypted"])
A, B = b"a" * 32, b"b" * 32


@both
def test_an_upload_is_a_start_frame_followed_by_segments(tmp_path: Path, key: bytes | None) -> None:
    async def scenario(rig: Rig) -> None:
        job = upload(tmp_path, A)
        rig.pipe.uploads.submit(job)
        frames = await rig.read_until(4)
        assert [kind for kind, _ in frames] == [START, DATA, DATA, DATA]
        assert decode(frames[0][1], Start, limit=LIMITS[START]).length == LENGTH
        assert b"".join(body for _, body in frames[1:]) == job.path.read_bytes()
        while job.descriptor >= 0:
            await asyncio.sleep(0)
        on_wire = encrypted_size if key else lambda size: size
        sizes = [size for _, body in frames for size in (HEADER.size, len(body))]
        assert rig.pipe.bytes_written == sum(on_wire(size) for size in sizes)

    with_rig(key, scenario)


@both
def test_uploads_are_sequential_and_start_at_their_offsets(
    tmp_path: Path, key: bytes | None
) -> None:
    async def scenario(rig: Rig) -> None:
        rig.pipe.uploads.submit(upload(tmp_path, A, offset=2 * SEGMENT_BYTES))
        rig.pipe.uploads.submit(upload(tmp_path, B, length=10))
        rig.pipe.uploads.submit(upload(tmp_path, b"c" * 32, length=0))
        frames = await rig.read_until(5)
        assert [kind for kind, _ in frames] == [START, DATA, START, DATA, START]
        assert [len(body) for kind, body in frames if kind == DATA] == [12_345, 10]

    with_rig(key, scenario)


@both
def test_messages_are_sent_between_segments(tmp_path: Path, key: bytes | None) -> None:
    """A reply does not wait for the end of a large payload."""

    async def scenario(rig: Rig) -> None:
        rig.pipe.uploads.submit(upload(tmp_path, A))
        await rig.read_until(1)
        rig.pipe.uploads.send(Done(B))
        kinds = [kind for kind, _ in await rig.read_until(5)]
        assert sorted(kinds) == sorted([START, DATA, DATA, DATA, DONE])
        assert kinds[-1] == DATA

    with_rig(key, scenario)


@both
def test_a_stopped_upload_ends_after_its_current_segment(tmp_path: Path, key: bytes | None) -> None:
    async def scenario(rig: Rig) -> None:
        job = upload(tmp_path, A)
        rig.pipe.uploads.submit(job)
        while rig.pipe.uploads._active is not job or job.offset == 0:
            await asyncio.sleep(0)
        rig.pipe.uploads.stop(A)
        rig.pipe.uploads.submit(upload(tmp_path, B, length=5))
        frames = await rig.read_until(4)
        assert [kind for kind, _ in frames] == [START, DATA, START, DATA]
        assert frames[3][1] == b"b" * 5

    with_rig(key, scenario)


@both
def test_a_missing_file_is_declined_and_the_next_upload_proceeds(
    tmp_path: Path, key: bytes | None
) -> None:
    async def scenario(rig: Rig) -> None:
        gone = upload(tmp_path, A)
        gone.path.unlink()
        rig.pipe.uploads.submit(gone)
        rig.pipe.uploads.submit(upload(tmp_path, B, length=5))
        frames = await rig.read_until(3)
        assert [kind for kind, _ in frames] == [REFUSE, START, DATA]
        assert decode(frames[0][1], Refuse).root == A

    with_rig(key, scenario)


@both
def test_a_file_truncated_within_a_segment_aborts_the_connection(
    tmp_path: Path, key: bytes | None
) -> None:
    """The segment's length was already sent, so the stream cannot be resynchronized."""

    async def scenario(rig: Rig) -> None:
        short = upload(tmp_path, A, length=100)
        short.path.write_bytes(b"x" * 60)
        rig.pipe.uploads.submit(short)
        while not rig.pipe.reason:
            await asyncio.sleep(0)
        assert not rig.pipe.is_open

    with_rig(key, scenario)


def test_queued_uploads_and_messages_are_bounded(tmp_path: Path) -> None:
    async def scenario(rig: Rig) -> None:
        uploads, closed = rig.pipe.uploads, list[int]()
        uploads.writable = False
        for _ in range(MAX_QUEUED_UPLOADS + 1):
            assert not closed
            job = upload(tmp_path, A, length=1)
            job.on_close = closed.append
            uploads.submit(job)
        assert closed == [1]
        assert [data[0] for data in uploads._messages] == [REFUSE]
        for _ in range(MAX_QUEUED_MESSAGES):
            assert rig.pipe.is_open
            uploads.send(Done(A))
        assert not rig.pipe.is_open

    with_rig(None, scenario)


@both
def test_unsent_bytes_are_reported_once(tmp_path: Path, key: bytes | None) -> None:
    async def scenario(rig: Rig) -> None:
        unsent: list[int] = []
        whole, cut, waiting = (upload(tmp_path, root) for root in (A, B, b"c" * 32))
        for job in (whole, cut, waiting):
            job.on_close = unsent.append
            rig.pipe.uploads.submit(job)
        await rig.read_until(4)
        while not unsent:
            await asyncio.sleep(0)
        assert unsent == [0]
        await rig.read_until(5)
        rig.pipe.uploads.stop(B)
        rig.pipe.uploads.close()
        assert sorted(unsent) == [0, LENGTH - cut.offset, LENGTH]
        assert cut.offset < LENGTH
        late = upload(tmp_path, A)
        late.on_close = unsent.append
        rig.pipe.uploads.submit(late)
        assert unsent[3:] == [LENGTH], "a closed connection accepts no upload"

    with_rig(key, scenario)
