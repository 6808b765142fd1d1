"""Relays read-only RPC calls and block requests between members over the control channel.

During state sync, CometBFT's light client queries two RPC servers for signed headers, validators
and consensus parameters. No member exposes its RPC port, so our node sends the query to another
member's node, which calls its own CometBFT. The response is untrusted JSON that the light client
verifies. Only a fixed set of methods is relayed, a height is the only parameter, and sizes and
concurrency are bounded.

Members also serve records of their chain logs, to peers that started from a snapshot or run no
CometBFT.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Annotated, Any, Literal, cast

import msgspec

from torchbft.cometbft.rpc.client import VALIDATORS_PER_PAGE, RpcClient, RpcError, parse_result
from torchbft.net.tasks import TaskSet
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Count, Wire, decode, encode

MAX_RESPONSE_BYTES = 2 << 20
"""Enough for a 1 MiB block with its commit. An RPC response has 25 KB with 64 validators."""
BATCH_BYTES = 256 * 1024
"""Size limit of a batch of more than one block: about a second at CometBFT's own transfer rate."""
MAX_BATCH_BLOCKS = 32
"""The receiver verifies a batch without yielding, which takes about 20 ms at this size."""
MAX_PER_PEER = 4
"""Concurrent calls for one member. A light client has one or two in flight."""
MAX_CONCURRENT = 8
"""Concurrent calls for all members: half of CometBFT's RPC connections."""
TIMEOUT_SECONDS = 5.0
"""Covers the round trip and a busy CometBFT at the other end."""

RelayedMethod = Literal["status", "commit", "validators", "consensus_params"]
"""The RPC methods that are relayed. None of them changes state."""
BLOCKS: Literal["blocks"] = "blocks"
"""Pseudo-method that requests chain log records, starting at a height."""
RecordBatch = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=MAX_BATCH_BLOCKS)]
"""Individually encoded chain log records."""


class RelayRequest(Wire, frozen=True, tag="engine.question"):
    """A relayed call. Height 0 omits the parameter, which selects the latest height."""

    number: Count
    method: RelayedMethod | Literal["blocks"]
    height: Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class RelayResponse(Wire, frozen=True, tag="engine.answer"):
    """``body`` is a JSON object with ``result`` or ``error``, or an encoded ``RecordBatch``."""

    number: Count
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_RESPONSE_BYTES)]


class RpcRelay:
    """The client and server side of the relay for one node.

    Args:
        rpc: Calls this node's CometBFT.
        send: Sends a message to a member, best effort.
        records_from: Returns our chain log records, starting at a height.
    """

    def __init__(
        self,
        rpc: RpcClient,
        send: Callable[[PeerId, bytes], None],
        records_from: Callable[[int], Iterable[bytes]] = lambda height: (),
    ) -> None:
        self._rpc, self._send, self._records_from = rpc, send, records_from
        self._numbers = itertools.count()
        self._pending: dict[tuple[PeerId, int], asyncio.Future[bytes]] = {}
        self._long_polls: dict[PeerId, RelayRequest] = {}
        self._in_flight: Counter[PeerId] = Counter()
        self._slots, self._tasks = asyncio.Semaphore(MAX_CONCURRENT), TaskSet()

    async def request(
        self, peer: PeerId, method: RelayedMethod | Literal["blocks"], height: int = 0
    ) -> bytes:
        """Return a member's raw, unvalidated response. Raises RpcError on timeout."""
        number = next(self._numbers)
        response = self._pending[peer, number] = asyncio.get_running_loop().create_future()
        self._send(peer, encode(RelayRequest(number, method, height)))
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                return bytes(await response)
        except TimeoutError:
            raise RpcError(f"no response from {peer}", where=f"relayed {method}") from None
        finally:
            del self._pending[peer, number]

    async def call(self, peer: PeerId, method: RelayedMethod, height: int = 0) -> Any:
        """Return the untrusted result of a call to a member's CometBFT. Raises RpcError."""
        return parse_result(await self.request(peer, method, height), f"{method} at {peer}")

    async def blocks(self, peer: PeerId, height: int) -> RecordBatch:
        """Return unverified records of a member's chain log. Raises RpcError, DecodeError."""
        body = await self.request(peer, BLOCKS, height)
        return decode(body, RecordBatch, limit=MAX_RESPONSE_BYTES)

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a member's request or response. Anything else is dropped."""
        either = cast("type[RelayRequest]", RelayRequest | RelayResponse)
        try:
            value = decode(message, either, limit=2 * MAX_RESPONSE_BYTES)
        except DecodeError:
            return
        if isinstance(value, RelayResponse):
            response = self._pending.get((sender, value.number))
            if response is not None and not response.done():
                response.set_result(value.body)
        elif value.method == BLOCKS:
            self._serve_blocks(sender, value)
        elif self._in_flight[sender] < MAX_PER_PEER:
            self._in_flight[sender] += 1
            self._tasks.spawn(self._serve_call(sender, value))

    @property
    def has_waiters(self) -> bool:
        """Whether some member is waiting for our chain log to grow."""
        return bool(self._long_polls)

    def on_log_extended(self) -> None:
        """Serve the block requests that were waiting for new records."""
        long_polls, self._long_polls = self._long_polls, {}
        for sender, request in long_polls.items():
            self._serve_blocks(sender, request)

    async def close(self) -> None:
        """Cancel the calls being served."""
        await self._tasks.cancel()

    def _serve_blocks(self, sender: PeerId, request: RelayRequest) -> None:
        """Send a batch, or hold the request until there is one. One request is held per member."""
        with suppress(TorchbftError):  # our log is damaged; other members have a copy
            if records := _take_batch(self._records_from(request.height)):
                self._send(sender, encode(RelayResponse(request.number, encode(records))))
            else:
                self._long_polls[sender] = request

    async def _serve_call(self, sender: PeerId, request: RelayRequest) -> None:
        parameters = {"height": str(request.height)} if request.height else {}
        if request.method == "validators":
            parameters["per_page"] = str(VALIDATORS_PER_PAGE)
        try:
            async with self._slots:
                reply = {"result": await self._rpc.call(request.method, **parameters)}
        except RpcError as error:
            reply = internal_error(error.what)
        finally:
            self._in_flight[sender] -= 1
        body = json.dumps(reply).encode()
        if len(body) > MAX_RESPONSE_BYTES:
            body = json.dumps(internal_error("the response is too large")).encode()
        self._send(sender, encode(RelayResponse(request.number, body)))


def internal_error(text: str) -> dict[str, Any]:
    """Return an error in CometBFT's format. Light clients detect a future height from ``text``."""
    return {"error": {"code": -32603, "message": "Internal error", "data": text}}


def _take_batch(records: Iterable[bytes]) -> list[bytes]:
    """Return as many leading records as fit in one response."""
    batch, size = list[bytes](), 0
    for record in records:
        size += len(record)
        if len(batch) == MAX_BATCH_BLOCKS or size > (BATCH_BYTES if batch else MAX_RESPONSE_BYTES):
            break
        batch.append(record)
    return batch
