"""A client for the JSON-RPC calls that a node makes on its own CometBFT's Unix socket.

Responses are bounded in size and time, and every failure is an ``RpcError``.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from msgspec import MsgspecError

from torchbft.net.http import post_json
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.primitives.ids import Height
from torchbft.primitives.nesting import decode_json

MAX_RESPONSE_BYTES = 16 << 20
"""Enough for eight 1 MiB blocks in base64, with their evidence and commits of 64 signatures."""
CALL_SECONDS = 10.0
"""A call normally takes a millisecond, but can block while CometBFT replays blocks."""
VALIDATORS_PER_PAGE = 100
"""More than a run can have, so that one page holds them all."""
DUPLICATE_TX = "tx already exists in cache"
"""CometBFT v0.40's error for a transaction that it has already seen."""
TEMPORARY_ERRORS = ("catching up", "mempool is full")
"""Its errors for a transaction that it will accept later."""
_HINT = "see the CometBFT lines in this peer's log"


class RpcError(TorchbftError):
    """An RPC call failed.

    Attributes:
        rpc_code: The JSON-RPC error code. 0 if there was no valid response, or a retry may succeed.
    """

    code = "rpc-unavailable"

    def __init__(
        self, what: str, *, where: str, rpc_code: int = 0, hint: str = "", code: str = ""
    ) -> None:
        self.rpc_code = rpc_code
        super().__init__(what, where=where, hint=hint, code=code)


class SubmitResult(NamedTuple):
    """The ``check_tx`` result of a transaction. Code 0 means that the mempool has or had it."""

    code: int
    log: str


class RpcClient:
    """Calls the CometBFT that listens at ``path``. Calls may run concurrently.

    All methods raise ``RpcError`` on failure. ``seconds`` is the timeout per call.
    """

    def __init__(self, path: str, *, seconds: float = CALL_SECONDS) -> None:
        self._path, self._seconds = path, seconds

    async def call(self, method: str, **parameters: Any) -> Any:
        """Call a method and return its JSON result."""
        where = f"CometBFT {method}"
        return parse_result(await self._post(_request(method, parameters), where), where)

    async def submit(self, tx: bytes) -> SubmitResult:
        """Submit a transaction to the mempool. A duplicate counts as success."""
        try:
            result = await self.call("broadcast_tx_sync", tx=base64.b64encode(tx).decode())
        except RpcError as error:
            if DUPLICATE_TX in error.what:
                return SubmitResult(0, DUPLICATE_TX)
            if any(text in error.what for text in TEMPORARY_ERRORS):
                raise RpcError(error.what, where=error.where) from None
            raise
        with _parsing("CometBFT broadcast_tx_sync"):
            return SubmitResult(int(result["code"]), str(result.get("log", "")))

    async def status(self) -> Any:
        """Return the node's status."""
        return await self.call("status")

    async def height(self) -> Height:
        """Return the last height in the block store, or 0 if it is empty."""
        with _parsing("CometBFT status"):
            return Height(int((await self.status())["sync_info"]["latest_block_height"]))

    async def catching_up(self) -> bool:
        """Whether the node is still downloading blocks. It accepts no transactions until done."""
        with _parsing("CometBFT status"):
            return bool((await self.status())["sync_info"]["catching_up"])

    async def connected(self) -> frozenset[str]:
        """Return the node IDs of the connected peers."""
        info = await self.call("net_info")
        with _parsing("CometBFT net_info"):
            return frozenset(str(peer["node_info"]["id"]) for peer in info["peers"] or ())

    async def block(self, height: Height) -> Any:
        """Return the block and block ID of a height."""
        return await self.call("block", height=str(height))

    async def blocks(self, first: Height, last: Height) -> tuple[list[Any], Any]:
        """Return up to eight consecutive blocks and the last one's commit, in one batch call."""
        where = "CometBFT blocks"
        requests = [_request("block", {"height": str(h)}) for h in range(first, last + 1)]
        requests.append(_request("commit", {"height": str(last)}))
        body = await self._post(requests, where)
        with _parsing(where):
            responses = decode_json(body)
            if not isinstance(responses, list) or len(responses) != len(requests):
                raise ValueError
            *blocks, commit = (_unwrap(response, where) for response in responses)
        return blocks, commit

    async def commit(self, height: Height) -> Any:
        """Return the signed header. The latest height's commit may still gain signatures."""
        return await self.call("commit", height=str(height))

    async def validators(self, height: Height) -> Any:
        """Return all validators of a height."""
        return await self.call("validators", height=str(height), per_page=str(VALIDATORS_PER_PAGE))

    async def dial(self, addresses: Sequence[str], *, unconditional: bool) -> None:
        """Dial ``id@host:port`` addresses. ``unconditional`` also exempts them from peer limits."""
        await self.call("dial_peers", peers=list(addresses), unconditional=unconditional)

    async def _post(self, request: object, where: str) -> bytes:
        body = json.dumps(request).encode()
        try:
            async with asyncio.timeout(self._seconds):
                return await post_json(self._path, body, max_body_bytes=MAX_RESPONSE_BYTES)
        except (OSError, DecodeError) as error:
            cause = getattr(error, "strerror", None) or str(error) or "timed out"
            raise RpcError(f"no response ({cause})", where=where, hint=_HINT) from None


def parse_result(response: bytes, where: str) -> Any:
    """Return the result in a JSON-RPC response. Raises only RpcError, whatever the input.

    Example:
        >>> parse_result(b'{"result": {"height": "7"}}', "example")
        {'height': '7'}
    """
    with _parsing(where):
        return _unwrap(decode_json(response), where)


def _request(method: str, parameters: Mapping[str, Any]) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}


def _unwrap(response: Any, where: str) -> Any:
    if "error" in response:
        error = response["error"]
        text = f"{error['message']}: {error.get('data', '')}".strip(": ")
        rpc_code = int(error["code"])
        raise RpcError(f"rejected ({text})", where=where, rpc_code=rpc_code, code="rpc-rejected")
    return response["result"]


@contextmanager
def _parsing(where: str) -> Iterator[None]:
    """Turn the errors from picking apart unexpected JSON into an RpcError."""
    try:
        yield
    except KeyError, TypeError, ValueError, AttributeError, OverflowError, MsgspecError:
        raise RpcError(
            "malformed response", where=where, hint=_HINT, code="rpc-malformed"
        ) from None
