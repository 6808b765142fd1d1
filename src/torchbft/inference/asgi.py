"""Run an ASGI application under uvicorn in a background thread, with limits on connections."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from torchbft.net.ports import listening_sockets

MAX_CONNECTIONS = 512
"""Each takes a file descriptor, of which 1024 is a common limit. Further ones are closed."""

CLIENT_SECONDS = 30.0
"""Time for a client to send its whole request, and to accept each piece of the response."""

CLOSE_SECONDS = 2
"""Time for responses in progress when the server stops."""


class _LimitedProtocol(H11Protocol):
    """Adds what uvicorn lacks: a connection limit, and deadlines that a trickle cannot extend."""

    _request_timer: asyncio.TimerHandle | None = None
    _write_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._restart_timer()
        if len(self.connections) > MAX_CONNECTIONS:
            transport.abort()

    def on_response_complete(self) -> None:
        self._restart_timer()
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        for timer in filter(None, (self._request_timer, self._write_timer)):
            timer.cancel()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        self._write_timer = self.loop.call_later(CLIENT_SECONDS, self.transport.abort)
        super().pause_writing()

    def resume_writing(self) -> None:
        if self._write_timer:
            self._write_timer.cancel()
        super().resume_writing()

    def _restart_timer(self) -> None:
        if self._request_timer:
            self._request_timer.cancel()
        self._request_timer = self.loop.call_later(CLIENT_SECONDS, self._close_unless_answering)

    def _close_unless_answering(self) -> None:
        if self.cycle is None or self.cycle.more_body or self.cycle.response_complete:
            self.transport.abort()


class BackgroundServer:
    """An HTTP server that listens once it is constructed. It logs no requests.

    Args:
        app: The application.
        host: The address to listen on.
        port: The port, or 0 for any free one.

    Attributes:
        port: The port that it listens on.

    Raises:
        ConfigError: The address is unusable.
    """

    def __init__(self, app: ASGIApp, host: str, port: int) -> None:
        sockets = asyncio.run(listening_sockets(host, port))
        self.port: int = sockets[0].getsockname()[1]
        config = uvicorn.Config(
            app,
            http=_LimitedProtocol,
            loop="asyncio",
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            timeout_keep_alive=round(CLIENT_SECONDS),  # many clients reuse a connection for 5 s
            timeout_graceful_shutdown=CLOSE_SECONDS,
        )
        self._server = uvicorn.Server(config)
        self._thread = threading.Thread(target=self._server.run, args=(sockets,), daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, and wait briefly for the responses in progress."""
        self._server.should_exit = True
        self._thread.join()
