"""The dashboard's HTTP routes. All of them only read.

- ``/`` and ``/static/NAME``: the page.
- ``/events``: a server-sent event with the panels whenever they change.
- ``/rounds?first=&last=&latest=&columns=``: the series and the matrix of a range of rounds.
- ``/cell?member=&first=&last=``: the reasons behind one cell of the matrix.
"""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import AsyncIterator
from importlib.resources import files

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from torchbft.net.origins import cross_site_error
from torchbft.report.dashboard.monitor import MAX_ROUND, RunMonitor

MAX_COLUMNS = 500
POLL_SECONDS = 0.1
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; connect-src 'self';"
    " style-src 'self' 'unsafe-inline'; img-src data:; base-uri 'none'; form-action 'none';"
    " frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
_MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript"}


def create_app(monitor: RunMonitor, stop: threading.Event) -> Starlette:
    """Return the application. Its event streams end once ``stop`` is set."""
    package = files("torchbft.report")
    paths = (*package.joinpath("dashboard/static").iterdir(), package.joinpath("report.css"))
    assets = {path.name: path.read_bytes() for path in paths}

    async def asset(request: Request) -> Response:
        if (name := request.path_params.get("name", "index.html")) not in assets:
            raise HTTPException(404)
        media_type = _MEDIA_TYPES.get(name.rpartition(".")[2], "text/plain")
        return Response(assets[name], media_type=media_type, headers=HEADERS)

    async def events(request: Request) -> Response:
        stream = _event_stream(monitor, stop)
        return StreamingResponse(stream, media_type="text/event-stream", headers=HEADERS)

    def rounds(request: Request) -> Response:
        first, last = _number(request, "first", 0), _number(request, "last", MAX_ROUND)
        latest, columns = _number(request, "latest", 0), _number(request, "columns", 100)
        with monitor.lock:
            history = monitor.history
            if 0 < latest < len(history.numbers):
                first = history.numbers[-latest]
            matrix = history.matrix(first, last, min(max(columns, 1), MAX_COLUMNS))
            series = history.series(first, last)
            return _json({"series": series, "metric": history.metric, "matrix": matrix})

    def cell(request: Request) -> Response:
        first, last = _number(request, "first", 0), _number(request, "last", MAX_ROUND)
        with monitor.lock:
            return _json(
                monitor.history.details(request.query_params.get("member", ""), first, last)
            )

    routes = {"/": asset, "/static/{name}": asset, "/events": events}
    return Starlette(
        routes=[
            *(Route(path, endpoint) for path, endpoint in routes.items()),
            Route("/rounds", rounds),
            Route("/cell", cell),
        ],
        middleware=[Middleware(_reject_other_sites)],
    )


def _reject_other_sites(app: ASGIApp) -> ASGIApp:
    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        error = cross_site_error(scope["headers"])
        await (Response(error, 400, media_type="text/plain") if error else app)(
            scope, receive, send
        )

    return guarded


async def _event_stream(monitor: RunMonitor, stop: threading.Event) -> AsyncIterator[bytes]:
    """Yield the newest snapshot whenever there is one. A slow reader skips those in between."""
    version = 0
    yield b"retry: 1000\n\n"
    while not stop.is_set():
        if (snapshot := monitor.snapshot).version != version:
            version, now = snapshot.version, time.time()
            data = {
                "panels": snapshot.panels,
                "run": snapshot.run,
                "seconds_left": snapshot.deadline and snapshot.deadline - now,
                "seconds_quiet": snapshot.written_at and now - snapshot.written_at,
            }
            yield b"data: " + msgspec.json.encode(data) + b"\n\n"
        await asyncio.sleep(POLL_SECONDS)


def _number(request: Request, name: str, default: int) -> int:
    text = request.query_params.get(name, str(default))
    if not re.fullmatch(r"[0-9]{1,15}", text):
        raise HTTPException(400, f"{name} must be an integer of at least 0")
    return int(text)


def _json(data: object) -> Response:
    return Response(msgspec.json.encode(data), media_type="application/json", headers=HEADERS)
