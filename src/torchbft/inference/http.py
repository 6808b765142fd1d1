"""The routes of ``torchbft serve``: authentication, limits, and streaming.

It reads the clients' requests, and could return anything to one that checks no receipt. It puts
jobs into a queue, from which rank 0 takes them (``serving``).
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from torchbft.inference import openai_api as api
from torchbft.inference.jobs import Job, RequestError, RequestQueue, TextPiece
from torchbft.inference.openai_api import MAX_BODY_BYTES
from torchbft.net.origins import cross_site_error

MAX_QUEUED = 64
"""Requests that may wait or be computed. Further ones get status 429."""

RETRY_SECONDS = 2

EMBEDDINGS, COMPLETIONS = "/v1/embeddings", "/v1/completions"
CHAT, MODELS = "/v1/chat/completions", "/v1/models"

_Events = asyncio.Queue[TextPiece | RequestError | None]
_log = logging.getLogger(__name__)


def _json(body: object, status: int = 200) -> Response:
    extra = {401: {"WWW-Authenticate": "Bearer"}, 429: {"Retry-After": str(RETRY_SECONDS)}}
    return Response(msgspec.json.encode(body), status, extra.get(status), "application/json")


class _EventStream(StreamingResponse):
    """Server-sent events. ``on_close`` is called however the response ends."""

    def __init__(self, events: AsyncIterator[bytes], on_close: Callable[[], None]) -> None:
        super().__init__(events, 200, {"Content-Type": "text/event-stream"})
        self._on_close = on_close

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:  # under later versions of ASGI, Starlette would not listen for a disconnect
            await super().__call__({**scope, "asgi": {"spec_version": "2.3"}}, receive, send)
        finally:
            self._on_close()


class InferenceApp:
    """The ASGI application.

    Args:
        offering: The model and the modes.
        jobs: Receives the requests.
        api_key: The bearer token that every route requires. If None, other web sites are rejected.
        is_exposed: It listens beyond loopback. Without a key, only embeddings and completions are
            then served, with a warning.
        submit: Takes each job with its request and body, in place of ``jobs``.
    """

    def __init__(
        self,
        offering: api.Offering,
        jobs: RequestQueue,
        api_key: str | None = None,
        *,
        is_exposed: bool = False,
        submit: Callable[[Job, api.ApiRequest, bytes], None] | None = None,
    ) -> None:
        self._submit = submit or (lambda job, request, body: jobs.put(job))
        self._offering, self._jobs, self._key = offering, jobs, api_key
        self._is_open, self._active = is_exposed and api_key is None, 0
        self._created = int(time.time())
        self._tokenizer_thread = ThreadPoolExecutor(1)  # tokenizers are not thread-safe
        served = offering.served
        posts: list[tuple[str, type[api.ApiRequest], object]] = [
            (EMBEDDINGS, api.EmbeddingsRequest, served.encoder),
            (COMPLETIONS, api.CompletionRequest, served.generator),
            (CHAT, api.ChatRequest, served.generator),
        ]
        self._paths = [path for path, _, able in posts if able]
        routes = [
            Route(p, partial(self._post, k), methods=["POST"]) for p, k, able in posts if able
        ]
        routes += [Route(MODELS, self._models), Route(MODELS + "/{name:path}", self._models)]
        handlers = dict.fromkeys((RequestError, HTTPException, Exception), self._on_error)
        self._app = Starlette(routes=routes, exception_handlers=handlers)
        if self._is_open:
            _log.warning(
                "warning: anyone who can reach this machine can use %s; pass --api-key, which also"
                " enables %s and %s",
                " and ".join(path for path in self._paths if path != CHAT),
                CHAT,
                MODELS,
            )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Check access before anything is routed or read."""
        error = self._access_error(scope)
        await (_json(error.body, error.status) if error else self._app)(scope, receive, send)

    def _access_error(self, scope: Scope) -> RequestError | None:
        if self._is_open and scope["path"] not in (EMBEDDINGS, COMPLETIONS):
            message = "beyond loopback, this route is off unless the server has an --api-key"
            return RequestError(403, "api_key_required", message)
        if self._key is None:
            error = cross_site_error(scope["headers"], only_posts=self._is_open)
            return RequestError(403, "cross_site_request", error) if error else None
        scheme, _, token = Headers(scope=scope).get("authorization", "").partition(" ")
        matches = secrets.compare_digest(token.encode("latin-1"), self._key.encode())
        if matches and scheme.lower() == "bearer":
            return None
        problem = "the API key is incorrect" if token else "the API key is missing"
        message = f"{problem}; send the server's --api-key as 'Authorization: Bearer KEY'"
        return RequestError(401, "invalid_api_key", message)

    async def _on_error(self, request: Request, error: Any) -> Response:
        if isinstance(error, HTTPException):
            message = f"this model has only POST {', POST '.join(self._paths)} and GET {MODELS}"
            if not request.url.path.startswith("/v1/"):
                message = f"the client's base_url must end in /v1: {message}"
            error = RequestError(error.status_code, "unknown_url", message)
        elif not isinstance(error, RequestError):
            error = RequestError(500, "internal_error", "see the server's log")
        return _json(error.body, error.status)

    async def _models(self, request: Request) -> Response:
        model = {"id": self._offering.name, "object": "model", "created": self._created}
        model["owned_by"] = "torchbft"
        self._offering.check_name(name := request.path_params.get("name") or None)
        return _json(model if name else {"object": "list", "data": [model]})

    async def _post(self, kind: type[api.ApiRequest], http: Request) -> Response:
        request, loop = api.parse(body := await _read_body(http), kind), asyncio.get_running_loop()
        if self._active >= MAX_QUEUED:
            message = f"{MAX_QUEUED} requests are in progress; retry in {RETRY_SECONDS} seconds"
            raise RequestError(429, "rate_limit_exceeded", message)
        self._active += 1
        job, is_streaming, events = None, False, _Events()
        try:
            job = await loop.run_in_executor(self._tokenizer_thread, request.job, self._offering)
            job.emit = lambda event: loop.call_soon_threadsafe(events.put_nowait, event)
            self._submit(job, request, body)
            streams = isinstance(request, api.TextRequest) and request.stream
            first = await _wait_for_event(http, events, skip_pieces=not streams)
            if not (isinstance(request, api.TextRequest) and streams):
                return _json(await asyncio.to_thread(request.response, job, self._offering))
            is_streaming, chunks = True, api.ChunkWriter(request, job, self._offering)
            return _EventStream(_stream(chunks, first, events), partial(self._release, job))
        finally:
            if not is_streaming:
                self._release(job)

    def _release(self, job: Job | None) -> None:
        self._active -= 1
        if job is not None:
            self._jobs.cancel(job)


def _client_gone() -> RequestError:
    return RequestError(400, "client_disconnected", "the client closed the connection")


async def _read_body(http: Request) -> bytes:
    too_large = RequestError(413, "request_too_large", f"the limit is {MAX_BODY_BYTES} bytes")
    if int(http.headers.get("content-length", 0)) > MAX_BODY_BYTES:
        raise too_large
    body = bytearray()
    try:
        async for part in http.stream():
            body += part
            if len(body) > MAX_BODY_BYTES:
                raise too_large
    except ClientDisconnect:
        raise _client_gone() from None
    return bytes(body)


async def _wait_for_event(http: Request, events: _Events, *, skip_pieces: bool) -> TextPiece | None:
    """Return a job's next event. Raises RequestError if it fails or its client disconnects."""

    async def watch() -> None:
        await http.receive()  # after the body, only a disconnect can arrive
        events.put_nowait(_client_gone())

    watcher = asyncio.create_task(watch())
    try:
        while isinstance(event := await events.get(), TextPiece) and skip_pieces:
            pass
    finally:
        watcher.cancel()
    if isinstance(event, RequestError):
        raise event
    return event


async def _stream(
    chunks: api.ChunkWriter, event: TextPiece | RequestError | None, events: _Events
) -> AsyncIterator[bytes]:
    for body in chunks.first_chunks():
        yield b"data: %b\n\n" % msgspec.json.encode(body)
    while isinstance(event, TextPiece):
        yield b"data: %b\n\n" % msgspec.json.encode(chunks.chunk(*event))
        event = await events.get()
    for body in await asyncio.to_thread(chunks.last_chunks) if event is None else [event.body]:
        yield b"data: %b\n\n" % msgspec.json.encode(body)
    yield b"data: [DONE]\n\n"
