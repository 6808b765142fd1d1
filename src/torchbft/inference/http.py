"""The HTTP server of ``torchbft serve``, with routes in the format of the OpenAI API.

Clients must trust this server: it reads their requests and could return anything. The answers come
from ``serving.ServingRank``.
"""

from __future__ import annotations

import io
import queue
import socket
import sys
import threading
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
"""Texts per request. At 512 tokens each, MiniLM's hidden states take 200 MB."""

MAX_NEW_TOKENS = 1024
"""Tokens to generate per request, which bounds how long other requests wait."""

MAX_QUEUED = 64
"""Requests that may wait in the queue. Further ones get status 503."""

MAX_CONNECTIONS = 4 * MAX_QUEUED
"""Each takes a thread and a file descriptor, of which 1024 is a common limit."""

CLIENT_SECONDS = 30.0
"""Time for a client to send its whole request, and to accept each piece of the response."""

EMBEDDINGS, COMPLETIONS = "/v1/embeddings", "/v1/completions"

Texts = list[str]


class EmbeddingsRequest(msgspec.Struct):
    """The body of an embeddings request. Other fields of the OpenAI API are ignored.

    ``prompt_name`` extends that API. It selects a prompt of a sentence-transformers model.
    """

    input: str | Annotated[Texts, msgspec.Meta(min_length=1, max_length=MAX_TEXTS)]
    prompt_name: str | None = None


class CompletionRequest(msgspec.Struct):
    """The body of a completions request. Other fields are ignored: decoding is always greedy."""

    prompt: Annotated[str, msgspec.Meta(min_length=1)]
    max_tokens: Annotated[int, msgspec.Meta(ge=1, le=MAX_NEW_TOKENS)] = 16
    stream: bool = False


@dataclass(frozen=True)
class InferenceResult:
    """The result of a job.

    Attributes:
        output: The embeddings, of shape (texts, width), or the generated text.
        tokens: The number of input tokens.
        excluded: The reason for each rank that was excluded or outvoted.
        risk: The probability that only Byzantine ranks answered; 0 with a full committee.
    """

    output: Tensor | str
    tokens: int
    excluded: dict[int, str]
    risk: float = 0.0


@dataclass(frozen=True)
class Job:
    """A queued request.

    Attributes:
        texts: The texts to embed, or one prompt.
        length: The number of tokens to generate, or 0 for embeddings.
        answer: Set by the serving rank.
        pieces: The text as it is generated, followed by None.
        prompt_name: The model's prompt for the texts to embed, or None for its default.
    """

    texts: Texts
    length: int = 0
    answer: Future[InferenceResult] = field(default_factory=Future)
    pieces: queue.SimpleQueue[str | None] = field(default_factory=queue.SimpleQueue)
    prompt_name: str | None = None

    def __post_init__(self) -> None:
        self.answer.add_done_callback(lambda _: self.pieces.put(None))

    def result(self) -> InferenceResult:
        """Wait for the answer. Raises RequestError if there is none."""
        try:
            return self.answer.result()
        except HaltError as error:
            raise RequestError(503, str(error)) from None


class RequestError(Exception):
    """An HTTP error status with a body in OpenAI's format."""

    def __init__(self, status: int, reason: str) -> None:
        kind = "invalid_request_error" if status < 500 else "server_error"
        self.status, self.body = status, {"error": {"message": reason, "type": kind}}


class _DeadlineReader(io.RawIOBase):
    """Reads from a socket, with one deadline for all reads, so a trickle cannot hold it open."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self.deadline = connection, 0.0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        left = self.deadline - monotonic()
        if left <= 0:
            raise TimeoutError
        self._connection.settimeout(left)
        try:
            return self._connection.recv_into(buffer)
        finally:
            self._connection.settimeout(CLIENT_SECONDS)


class _Handler(BaseHTTPRequestHandler):
    """Handles one client connection."""

    protocol_version, timeout = "HTTP/1.1", CLIENT_SECONDS
    server: InferenceServer

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self._reader = _DeadlineReader(self.connection)
        self.rfile = io.BufferedReader(self._reader)

    def handle_one_request(self) -> None:
        self._reader.deadline = monotonic() + CLIENT_SECONDS
        super().handle_one_request()

    def do_POST(self) -> None:
        try:
            request = self._read()
            if isinstance(request, EmbeddingsRequest):
                texts = [request.input] if isinstance(request.input, str) else request.input
                job = self.server.submit(Job(texts, prompt_name=request.prompt_name))
                self._reply(200, self._embeddings(job.result()))
                return
            job = self.server.submit(Job([request.prompt], request.max_tokens))
            if request.stream:
                self._stream(job)
            else:
                answer = job.result()
                self._reply(200, self._completion(str(answer.output), answer))
        except RequestError as error:
            self.close_connection = True  # the rest of the request may be unread
            self._reply(error.status, error.body)

    def _read(self) -> EmbeddingsRequest | CompletionRequest:
        if self.path != self.server.route:
            raise RequestError(404, f"only {self.server.route} is served")
        header = self.headers.get("Content-Length", "")
        length = int(header) if header.isdecimal() and len(header) < 19 else MAX_BODY_BYTES + 1
        if length > MAX_BODY_BYTES:
            raise RequestError(413, f"a Content-Length of at most {MAX_BODY_BYTES} is required")
        kind: Any = EmbeddingsRequest if self.path == EMBEDDINGS else CompletionRequest
        try:
            return msgspec.json.decode(self.rfile.read(length), type=kind)  # type: ignore[no-any-return]
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise RequestError(400, str(error)) from None

    def _reply(self, status: int, body: dict[str, Any]) -> None:
        data = msgspec.json.encode(body)
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _stream(self, job: Job) -> None:
        """Send each piece as a server-sent event, as soon as the ranks agree on it."""
        self.close_connection = True
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        try:
            for piece in iter(job.pieces.get, None):
                self._event(self._completion(piece))
            self._event(self._completion("", job.result()))
        except RequestError as error:
            self._event(error.body)
        self.wfile.write(b"data: [DONE]\n\n")

    def _event(self, body: dict[str, Any]) -> None:
        self.wfile.write(b"data: " + msgspec.json.encode(body) + b"\n\n")

    def _completion(self, text: str, answer: InferenceResult | None = None) -> dict[str, Any]:
        """Build a completions response, or without ``answer`` one chunk of a stream."""
        choice = {"index": 0, "text": text, "finish_reason": "length" if answer else None}
        body = {"object": "text_completion", "model": self.server.model, "choices": [choice]}
        return body | _common_fields(answer) if answer else body

    def _embeddings(self, answer: InferenceResult) -> dict[str, Any]:
        assert isinstance(answer.output, Tensor)
        rows = enumerate(answer.output.tolist())
        data = [{"object": "embedding", "index": i, "embedding": row} for i, row in rows]
        return {"object": "list", "data": data, "model": self.server.model} | _common_fields(answer)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, to keep requests private."""


def _common_fields(answer: InferenceResult) -> dict[str, Any]:
    """Return the fields common to all responses. ``excluded`` and ``risk`` extend the API."""
    return {
        "usage": {"prompt_tokens": answer.tokens, "total_tokens": answer.tokens},
        "excluded": {str(rank): reason for rank, reason in answer.excluded.items()},
        "risk": answer.risk,
    }


class InferenceServer(ThreadingHTTPServer):
    """Accepts HTTP requests in background threads, and queues them for ``ServingRank.lead``.

    Args:
        host: The address to listen on.
        port: The port, or 0 for any free one.
        model: The model's name in responses.
        route: The only path that is served.

    Attributes:
        jobs: The queue of requests. Put None into it to stop the serving ranks.
    """

    daemon_threads = True

    def __init__(self, host: str, port: int, model: str, route: str = EMBEDDINGS) -> None:
        super().__init__((host, port), _Handler)
        self.model, self.route = model, route
        self.jobs: queue.Queue[Job | None] = queue.Queue(MAX_QUEUED)
        self._open: set[Any] = set()
        threading.Thread(target=self.serve_forever, name="http", daemon=True).start()

    def get_request(self) -> tuple[Any, Any]:
        """Accept a connection and count it."""
        connection, address = super().get_request()
        self._open.add(connection)
        return connection, address

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Reject connections beyond ``MAX_CONNECTIONS``."""
        return len(self._open) <= MAX_CONNECTIONS

    def shutdown_request(self, request: Any) -> None:
        """Close a connection and stop counting it."""
        self._open.discard(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that disconnect, and report any other error."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)

    def submit(self, job: Job) -> Job:
        """Queue a job and return it. Raises RequestError if the queue is full."""
        try:
            self.jobs.put_nowait(job)
        except queue.Full:
            raise RequestError(503, "too many requests are waiting") from None
        return job
