"""The routes of ``torchbft serve``: authentication, limits, and streaming.

It reads the clients' requests, and could return anything to one that checks no receipt. It puts
jobs into a queue, from which rank 0 takes them (``serving``).
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from torchbft.inference import openai_api as api
from torchbft.inference.chat_api import ChatRequest
from torchbft.inference.jobs import Job, RequestError, RequestQueue, TextPiece
from torchbft.inference.monitoring import Health, ServerMetrics
from torchbft.inference.openai_api import MAX_BODY_BYTES
from torchbft.inference.responses_api import ResponsesRequest
from torchbft.net.origins import cross_site_error

MAX_QUEUED = 64
"""Requests that may wait or be computed. Further ones get status 429."""

RETRY_SECONDS = 2

EMBEDDINGS, COMPLETIONS = "/v1/embeddings", "/v1/completions"
CHAT, RESPONSES, MODELS = "/v1/chat/completions", "/v1/responses", "/v1/models"
HEALTH, METRICS = "/health", "/metrics"
CLIENT_GONE = 499
"""The status under which a request counts if its client has disconnected."""

_Events = asyncio.Queue[TextPiece | RequestError | None]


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


@dataclass
class _Exchange:
    """One request, as the metrics count it."""

    route: str
    began: float
    status: int = 500
    job: Job | None = None


class InferenceApp:
    """The ASGI application.

    Args:
        offering: The model and the modes.
        jobs: Receives the requests.
        health: Returns the server's health.
        api_key: The bearer token that every route but ``/health`` requires. If None, other web
            sites are rejected.
        is_exposed: It listens beyond loopback, so any host name may be its own.
        submit: Takes each job with its request and body, in place of ``jobs``.
    """

    def __init__(
        self,
        offering: api.Offering,
        jobs: RequestQueue,
        health: Callable[[], Health],
        api_key: str | None = None,
        *,
        is_exposed: bool = False,
        submit: Callable[[Job, api.ApiRequest, bytes], None] | None = None,
    ) -> None:
        self._submit = submit or (lambda job, request, body: jobs.put(job))
        self._offering, self._jobs, self._key = offering, jobs, api_key
        self._is_exposed, self._health, self._active = is_exposed, health, 0
        self._metrics = ServerMetrics(offering.peers, health, lambda: self._active)
        self._created = int(time.time())
        self._tokenizer_thread = ThreadPoolExecutor(1)  # tokenizers are not thread-safe
        served = offering.served
        posts: list[tuple[str, type[api.ApiRequest], object]] = [
            (EMBEDDINGS, api.EmbeddingsRequest, served.encoder),
            (COMPLETIONS, api.CompletionRequest, served.generator),
            (CHAT, ChatRequest, served.generator),
            (RESPONSES, ResponsesRequest, served.generator),
        ]
        self._paths = [path for path, _, able in posts if able]
        routes = [
            Route(p, partial(self._post, k), methods=["POST"]) for p, k, able in posts if able
        ]
        routes += [Route(MODELS, self._models), Route(MODELS + "/{name:path}", self._models)]
        routes += [Route(HEALTH, self._report_health), Route(METRICS, self._report_metrics)]
        handlers = dict.fromkeys((RequestError, HTTPException, Exception), self._on_error)
        self._app = Starlette(routes=routes, exception_handlers=handlers)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Check access before anything is routed or read."""
        error = self._access_error(scope)
        await (_json(error.body, error.status) if error else self._app)(scope, receive, send)

    def _access_error(self, scope: Scope) -> RequestError | None:
        if scope["path"] == HEALTH:
            return None
        if self._key is None:
            error = cross_site_error(scope["headers"], only_posts=self._is_exposed)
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

    async def _report_health(self, request: Request) -> Response:
        is_ready, up = self._health()
        body = {"status": "ok" if is_ready else "unavailable", "ranks_up": up}
        return _json(body | {"ranks": self._offering.peers}, 200 if is_ready else 503)

    async def _report_metrics(self, request: Request) -> Response:
        return Response(self._metrics.render(), headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _post(self, kind: type[api.ApiRequest], http: Request) -> Response:
        exchange = _Exchange(http.scope["path"], time.monotonic())
        with ExitStack() as at_end:
            at_end.callback(self._record, exchange)
            try:
                return await self._answer(kind, http, exchange, at_end)
            except RequestError as error:
                exchange.status = error.status
                raise

    async def _answer(
        self, kind: type[api.ApiRequest], http: Request, exchange: _Exchange, at_end: ExitStack
    ) -> Response:
        request, loop = api.parse(body := await _read_body(http), kind), asyncio.get_running_loop()
        if self._active >= MAX_QUEUED:
            message = f"{MAX_QUEUED} requests are in progress; retry in {RETRY_SECONDS} seconds"
            raise RequestError(429, "rate_limit_exceeded", message)
        self._active += 1
        at_end.callback(self._release, exchange)
        job = await loop.run_in_executor(self._tokenizer_thread, request.job, self._offering, body)
        exchange.job, events = job, _Events()
        job.emit = lambda event: loop.call_soon_threadsafe(events.put_nowait, event)
        self._submit(job, request, body)
        if isinstance(request, api.SamplingRequest) and request.stream:
            first = await _wait_for_event(http, events, skip_pieces=False)
            exchange.status = CLIENT_GONE  # unless the stream reaches its end
            stream = _stream(request.writer(job, self._offering), first, events, exchange)
            return _EventStream(stream, at_end.pop_all().close)
        await _wait_for_event(http, events, skip_pieces=True)
        response = _json(await asyncio.to_thread(request.response, job, self._offering))
        exchange.status = 200
        return response

    def _release(self, exchange: _Exchange) -> None:
        self._active -= 1
        if exchange.job is not None:
            self._jobs.cancel(exchange.job)

    def _record(self, exchange: _Exchange) -> None:
        seconds = time.monotonic() - exchange.began
        self._metrics.record(exchange.route, exchange.status, seconds, exchange.job)


def _client_gone() -> RequestError:
    return RequestError(CLIENT_GONE, "client_disconnected", "the client closed the connection")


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
    writer: api.StreamWriter, piece: TextPiece | None, events: _Events, exchange: _Exchange
) -> AsyncIterator[bytes]:
    yield _encode(writer.first_events())
    try:
        while piece is not None:
            yield _encode(writer.events(piece))
            if isinstance(event := await events.get(), RequestError):
                raise event
            piece = event
        last, exchange.status = await asyncio.to_thread(writer.last_events), 200
    except RequestError as error:
        last, exchange.status = [writer.failure(error)], error.status
    yield _encode(last) + writer.ending


def _encode(events: list[api.Json]) -> bytes:
    """Return server-sent events. Those of the Responses API are named after their type."""
    names = (f"event: {event['type']}\n" if "type" in event else "" for event in events)
    pairs = zip(names, map(msgspec.json.encode, events), strict=True)
    return b"".join(b"%bdata: %b\n\n" % (name.encode(), data) for name, data in pairs)
