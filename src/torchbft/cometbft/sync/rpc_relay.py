"""A few questions to the engines of other members, asked and answered over the control channel.

Besides, members give each other the blocks of their own logs, for who began from a snapshot.

An engine that begins from a snapshot has a light client, which asks two RPC servers for signed
headers, validators and parameters. Nobody's RPC can be reached from outside, so the node asks in
its stead: the question travels to another member over mutual TLS, whose node puts it to its own
engine; the answer is JSON that the light client checks, since a member may say anything. Only the
methods here are passed on, with a height as their only parameter, and everything is bounded.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Annotated, Any, Literal, Protocol, cast

import msgspec

from torchbft.cometbft.rpc.client import PAGE, RpcError, result_of
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Count, Wire, decode, encode

MAX_ANSWER_BYTES = 2 << 20
"""A full block of 1 MiB with its commit; what an engine answers has 25 KB, of 64 validators."""
BLOCKS_BYTES = 256 * 1024
"""Of blocks in one answer, if there is more than one: a second of an engine's own rate."""
MAX_BLOCKS = 32
"""In one answer: whoever gets them checks them in one go, which takes it some 20 ms."""
AT_ONCE = 4
"""Questions of one member that are being answered; a light client has one or two on the way."""
ALL_AT_ONCE = 8
"""Of all members together: half of the connections that the engine takes."""
ANSWER_SECONDS = 5.0
"""For one answer: the round trip, and a member's engine that is busy."""

Method = Literal["status", "commit", "validators", "consensus_params"]
"""What an engine is asked on behalf of another member; none of it changes anything."""
BLOCKS: Literal["blocks"] = "blocks"
"""Asks for blocks of a member's log, from a height on."""
Blocks = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=MAX_BLOCKS)]
"""Records of the log ``chain``, encoded one by one."""


class Question(Wire, frozen=True, tag="engine.question"):
    """``height`` 0 stands for the newest, and for no parameter."""

    number: Count
    method: Method | Literal["blocks"]
    height: Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class Answer(Wire, frozen=True, tag="engine.answer"):
    """A JSON-RPC object that holds ``result`` or ``error``; or ``Blocks``."""

    number: Count
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_ANSWER_BYTES)]


class Asked(Protocol):
    """The own engine's RPC."""

    async def call(self, method: str, **parameters: Any) -> Any: ...


class Forwarder:
    """Both ends, one per node. ``send`` hands a message to a member, best effort; ``blocks`` gives
    records of our log from a height on."""

    def __init__(
        self,
        rpc: Asked,
        send: Callable[[PeerId, bytes], None],
        blocks: Callable[[int], Iterable[bytes]] = lambda height: (),
    ) -> None:
        self._rpc, self._send, self._blocks = rpc, send, blocks
        self._held: dict[PeerId, Question] = {}
        self._numbers = itertools.count()
        self._waiting: dict[tuple[PeerId, int], asyncio.Future[bytes]] = {}
        self._from: Counter[PeerId] = Counter()
        self._turn = asyncio.Semaphore(ALL_AT_ONCE)
        self._tasks: set[asyncio.Task[None]] = set()

    def received(self, sender: PeerId, message: bytes) -> None:
        """A member's question, or its answer to one of ours. What is neither is dropped."""
        try:
            value = decode(
                message, cast("type[Question]", Question | Answer), limit=2 * MAX_ANSWER_BYTES
            )
        except DecodeError:
            return
        if isinstance(value, Answer):
            waiting = self._waiting.get((sender, value.number))
            if waiting is not None and not waiting.done():
                waiting.set_result(value.body)
        elif value.method == BLOCKS:
            self._give(sender, value)
        elif self._from[sender] < AT_ONCE:
            self._from[sender] += 1
            task = asyncio.get_running_loop().create_task(self._answer(sender, value))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _give(self, sender: PeerId, question: Question) -> None:
        """Blocks of our log, or the promise of the next ones: one for each member."""
        with suppress(TorchbftError):  # a damaged log: others have one
            records = some_of(self._blocks(question.height))
            if records:
                self._send(sender, encode(Answer(question.number, encode(records))))
            else:
                self._held[sender] = question

    @property
    def awaited(self) -> bool:
        """Whether some member waits for our log to grow."""
        return bool(self._held)

    def grown(self) -> None:
        """Our log has grown: give what was promised."""
        held, self._held = self._held, {}
        for sender, question in held.items():
            self._give(sender, question)

    async def _answer(self, sender: PeerId, question: Question) -> None:
        try:
            async with self._turn:
                body = await self._told(question)
        finally:
            self._from[sender] -= 1
        if len(body) > MAX_ANSWER_BYTES:
            body = _error("the answer is too long")
        self._send(sender, encode(Answer(question.number, body)))

    async def _told(self, question: Question) -> bytes:
        parameters = {"height": str(question.height)} if question.height else {}
        if question.method == "validators":
            parameters["per_page"] = str(PAGE)
        try:
            result = await self._rpc.call(question.method, **parameters)
        except RpcError as error:
            return _error(error.what)
        return json.dumps({"result": result}).encode()

    async def body(
        self, peer: PeerId, method: Method | Literal["blocks"], height: int = 0
    ) -> bytes:
        """What a member's engine answers, as it came: perhaps no JSON at all. Raises RpcError if
        nothing comes in time."""
        number = next(self._numbers)
        waiting = asyncio.get_running_loop().create_future()
        self._waiting[peer, number] = waiting
        self._send(peer, encode(Question(number, method, height)))
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                return bytes(await waiting)
        except TimeoutError:
            raise RpcError(f"{peer} does not answer", where=f"{method} of its engine") from None
        finally:
            del self._waiting[peer, number]

    async def ask(self, peer: PeerId, method: Method, height: int = 0) -> Any:
        """The result of one call to a member's engine; it may be anything. Raises RpcError."""
        return result_of(await self.body(peer, method, height), f"{method} of the engine of {peer}")

    async def blocks(self, peer: PeerId, height: int) -> Blocks:
        """Records of a member's log, which may be of anything. Raises RpcError, DecodeError."""
        return decode(await self.body(peer, BLOCKS, height), Blocks, limit=MAX_ANSWER_BYTES)

    async def close(self) -> None:
        """Answer nothing any more."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def some_of(records: Iterable[bytes]) -> list[bytes]:
    """As many of these as fit an answer."""
    taken, size = list[bytes](), 0
    for record in records:
        size += len(record)
        if len(taken) == MAX_BLOCKS or size > (BLOCKS_BYTES if taken else MAX_ANSWER_BYTES):
            break
        taken.append(record)
    return taken


def _error(what: str) -> bytes:
    """As the engine says it, so that a light client knows a height that does not exist yet."""
    error = {"code": -32603, "message": "Internal error", "data": what}
    return json.dumps({"error": error}).encode()
