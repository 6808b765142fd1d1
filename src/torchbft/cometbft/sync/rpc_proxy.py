"""A local JSON-RPC server that presents another member's CometBFT to our state sync light client.

It listens on loopback under a secret path, and forwards a few read-only methods through the
``RpcRelay``. See ``light/provider/http`` and ``rpc/jsonrpc/client`` in CometBFT v0.40.0.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from http import HTTPStatus
from typing import Any, cast, get_args

import msgspec

from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync.rpc_relay import MAX_PER_PEER, RelayedMethod, RpcRelay, internal_error
from torchbft.net.http import LOOPBACK, HttpRequest, HttpResponse, HttpServer
from torchbft.primitives.ids import PeerId
from torchbft.primitives.nesting import decode_json

MAX_REQUEST_BYTES = 4096
"""Limit on the head, and on the body. A request has a few hundred bytes."""
METHODS = frozenset(get_args(RelayedMethod)) - {"status"}
"""What the light client needs. It also tries to report evidence, which we could not act on."""


class _JsonRpcCall(msgspec.Struct):
    method: str
    id: int
    params: dict[str, Any] | None = None


class RpcProxy:
    """Serves the responses of ``peer``'s CometBFT between ``open`` and ``close``."""

    def __init__(self, relay: RpcRelay, peer: PeerId) -> None:
        self._relay, self._peer = relay, peer
        self._path = f"/{secrets.token_hex(16)}"
        self._server = HttpServer(
            self._handle,
            max_connections=MAX_PER_PEER,
            max_head_bytes=MAX_REQUEST_BYTES,
            max_body_bytes=MAX_REQUEST_BYTES,
        )

    async def open(self) -> str:
        """Start listening and return the URL. It contains the secret, so do not log it."""
        return f"http://{LOOPBACK}:{await self._server.open()}{self._path}"

    async def close(self) -> None:
        """Stop listening. Idempotent."""
        await self._server.close()

    async def _handle(self, request: HttpRequest) -> HttpResponse:
        if not secrets.compare_digest(request.target, self._path):
            return HttpResponse(HTTPStatus.NOT_FOUND)
        try:
            call = decode_json(request.body, _JsonRpcCall)
        except msgspec.DecodeError:
            return HttpResponse(HTTPStatus.BAD_REQUEST)
        reply: dict[str, Any] = {"error": {"code": -32601, "message": "Method not found"}}
        if call.method in METHODS:
            reply, method = internal_error("no response"), cast(RelayedMethod, call.method)
            with suppress(RpcError, msgspec.DecodeError):
                body = await self._relay.request(self._peer, method, _height(call.params))
                reply = decode_json(body, dict[str, Any])
        outcome: dict[str, Any] = {key: reply[key] for key in ("result", "error") if key in reply}
        response = {"jsonrpc": "2.0", "id": call.id, **outcome}
        return HttpResponse(HTTPStatus.OK, msgspec.json.encode(response))


def _height(parameters: dict[str, Any] | None) -> int:
    """Return the requested height, or 0 (the latest) if it is missing or invalid."""
    text = str((parameters or {}).get("height", "0"))
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else 0
