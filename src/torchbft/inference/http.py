"""The side of a service that clients see: HTTP in the form of the OpenAI API.

Whoever asks has to trust the front, which reads the text and could answer anything: to depend on
nobody, run the front yourself (``serving.py``).
"""

from __future__ import annotations

import io
import queue
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from time import monotonic
from typing import Annotated, Any

import msgspec
from torch import Tensor

from torchbft.primitives.errors import HaltError

MAX_BODY_BYTES = 1 << 20
MAX_TEXTS = 256
"""Of one request. With 512 tokens each, hidden states of MiniLM take 200 MB."""

MAX_WRITTEN = 1024
"""Tokens that one request may have written: others wait meanwhile, minutes at most."""

WAITING = 64
"""Requests that wait for their turn; further ones are refused."""

MAX_CONNECTIONS = 4 * WAITING
"""Each has a thread and a file, and often 1024 files are allowed. Further ones are closed."""

CLIENT_SECONDS = 30.0
"""For a client to send its whole request, and to take each piece of the answer."""

EMBEDDINGS, COMPLETIONS = "/v1/embeddings", "/v1/completions"

Texts = list[str]


class Embeddings(msgspec.Struct):
    """Of the fields of the API those that matter here; others are ignored."""

    input: str | Annotated[Texts, msgspec.Meta(min_length=1, max_length=MAX_TEXTS)]


class Completion(msgspec.Struct):
    """The same. Always the most likely text is written."""

    prompt: Annotated[str, msgspec.Meta(min_length=1)]
    max_tokens: Annotated[int, msgspec.Meta(ge=1, le=MAX_WRITTEN)] = 16
    stream: bool = False


@dataclass(frozen=True)
class Answer:
    """embeddings (B, E), or a text; tokens: how many were read; excluded: ranks that lost their
    place or were outvoted, and why; risk: that only liars answered, if so few did."""

    found: Tensor | str
    tokens: int
    excluded: dict[int, str]
    risk: float = 0.0


@dataclass(frozen=True)
class Job:
    """A request on its way. ``length``: tokens to write after the one text; 0: embeddings.
    ``pieces``: of the text, as they are written; None at the end."""

    texts: Texts
    length: int = 0
    answer: Future[Answer] = field(default_factory=Future)
    pieces: queue.SimpleQueue[str | None] = field(default_factory=queue.SimpleQueue)

    def __post_init__(self) -> None:
        self.answer.add_done_callback(lambda _: self.pieces.put(None))

    def result(self) -> Answer:
        """Wait for the answer. Raises Refusal."""
        try:
            return self.answer.result()
        except HaltError as error:
            raise Refusal(503, str(error)) from None


class Refusal(Exception):
    """What a client is told instead of an answer."""

    def __init__(self, status: int, why: str) -> None:
        kind = "invalid_request_error" if status < 500 else "server_error"
        self.status, self.body = status, {"error": {"message": why, "type": kind}}


class _Arriving(io.RawIOBase):
    """What a client sends. Raises TimeoutError once it is ``due``, however often a byte comes."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self.due = connection, 0.0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        left = self.due - monotonic()
        if left <= 0:
            raise TimeoutError
        self._connection.settimeout(left)
        try:
            return self._connection.recv_into(buffer)
        finally:
            self._connection.settimeout(CLIENT_SECONDS)


class _Handler(BaseHTTPRequestHandler):
    """One connection of a client."""

    protocol_version, timeout = "HTTP/1.1", CLIENT_SECONDS
    server: InferenceServer

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self._arriving = _Arriving(self.connection)
        self.rfile = io.BufferedReader(self._arriving)

    def handle_one_request(self) -> None:
        self._arriving.due = monotonic() + CLIENT_SECONDS
        super().handle_one_request()

    def do_POST(self) -> None:
        try:
            asked = self._read()
            if isinstance(asked, Embeddings):
                texts = [asked.input] if isinstance(asked.input, str) else asked.input
                self._reply(200, self._embeddings(self.server.ask(Job(texts))))
            elif asked.stream:
                self._stream(Job([asked.prompt], asked.max_tokens))
            else:
                job = Job([asked.prompt], asked.max_tokens)
                answer = self.server.ask(job)
                self._reply(200, self._written(str(answer.found), answer))
        except Refusal as refusal:
            self.close_connection = True  # what is left of the request is not read
            self._reply(refusal.status, refusal.body)

    def _read(self) -> Embeddings | Completion:
        if self.path != self.server.serves:
            raise Refusal(404, f"only {self.server.serves} is served")
        given = self.headers.get("Content-Length", "")
        length = int(given) if given.isdecimal() and len(given) < 19 else MAX_BODY_BYTES + 1
        if length > MAX_BODY_BYTES:
            raise Refusal(413, f"a request has a Content-Length of at most {MAX_BODY_BYTES} bytes")
        kind: Any = Embeddings if self.path == EMBEDDINGS else Completion
        try:
            return msgspec.json.decode(self.rfile.read(length), type=kind)  # type: ignore[no-any-return]
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Refusal(400, str(error)) from None

    def _reply(self, status: int, body: dict[str, Any]) -> None:
        data = msgspec.json.encode(body)
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _stream(self, job: Job) -> None:
        """Server-sent events: each piece once the ranks agree on it."""
        pieces = self.server.written(job)
        self.close_connection = True
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        try:
            for piece in pieces:
                self._event(self._written(piece))
            self._event(self._written("", job.result()))
        except Refusal as refusal:
            self._event(refusal.body)
        self.wfile.write(b"data: [DONE]\n\n")

    def _event(self, body: dict[str, Any]) -> None:
        self.wfile.write(b"data: " + msgspec.json.encode(body) + b"\n\n")

    def _written(self, text: str, answer: Answer | None = None) -> dict[str, Any]:
        """A text, or a piece of one that is not over."""
        choice = {"index": 0, "text": text, "finish_reason": "length" if answer else None}
        head = {"object": "text_completion", "model": self.server.model, "choices": [choice]}
        return {**head, **(_told(answer) if answer else {})}

    def _embeddings(self, answer: Answer) -> dict[str, Any]:
        assert isinstance(answer.found, Tensor)
        rows = enumerate(answer.found.tolist())
        data = [{"object": "embedding", "index": i, "embedding": row} for i, row in rows]
        return {"object": "list", "data": data, "model": self.server.model, **_told(answer)}

    def log_message(self, format: str, *args: Any) -> None:
        """Requests are nobody else's business."""


def _told(answer: Answer) -> dict[str, Any]:
    """What every answer says beside itself; the last two are ours."""
    return {
        "usage": {"prompt_tokens": answer.tokens, "total_tokens": answer.tokens},
        "excluded": {str(rank): why for rank, why in answer.excluded.items()},
        "risk": answer.risk,
    }


class InferenceServer(ThreadingHTTPServer):
    """Listens, and puts requests into ``asked`` for ``Ranks.lead``. ``serves``: the one path."""

    daemon_threads = True

    def __init__(self, host: str, port: int, model: str, serves: str = EMBEDDINGS) -> None:
        super().__init__((host, port), _Handler)
        self.model, self.serves = model, serves
        self.asked: queue.Queue[Job | None] = queue.Queue(WAITING)
        self._open: set[Any] = set()
        threading.Thread(target=self.serve_forever, name="front", daemon=True).start()

    def get_request(self) -> tuple[Any, Any]:
        connection, address = super().get_request()
        self._open.add(connection)
        return connection, address

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return len(self._open) <= MAX_CONNECTIONS

    def shutdown_request(self, request: Any) -> None:
        self._open.discard(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Clients may leave at any time; all else is ours."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)

    def ask(self, job: Job) -> Answer:
        """Wait for the answer. Raises Refusal."""
        self._put(job)
        return job.result()

    def written(self, job: Job) -> Iterator[str]:
        """The pieces of a text as they come. Raises Refusal at once, or never."""
        self._put(job)
        return iter(job.pieces.get, None)

    def _put(self, job: Job) -> None:
        try:
            self.asked.put_nowait(job)
        except queue.Full:
            raise Refusal(503, "too many requests wait") from None
