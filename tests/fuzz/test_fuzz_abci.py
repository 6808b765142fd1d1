"""Any ABCI input gets a response or one error, and only ``commit`` changes the state."""

from __future__ import annotations

import asyncio

from google.protobuf.message import Message
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fake_engine import genesis_call
from round_world import World
from torchbft.cometbft.abci.handlers import AbciHandlers
from torchbft.cometbft.abci.server import parse_request
from torchbft.cometbft.framing import DelimitedDecoder, encode_delimited
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.protocols.round.ledger.application import RoundApplication

WORLD = World(4)
READIES = [WORLD.ready(name) for name in WORLD.names]
KINDS = sorted(field.name for field in pb.Request.DESCRIPTOR.fields)

blobs = st.one_of(st.binary(max_size=80), st.sampled_from(READIES), st.just(bytes(5000)))
numbers = st.one_of(st.integers(-3, 3), st.integers(-(2**63), 2**63 - 1))
texts = st.one_of(
    st.text("/abc\x00é☃", max_size=20), st.sampled_from(["state", "height", "/p2p/filter/id/x"])
)


def _fill(draw: st.DrawFn, message: Message, depth: int = 0) -> Message:
    """Set random fields to random values of the right type."""
    for field in message.DESCRIPTOR.fields:
        if not draw(st.booleans()):
            continue
        count = draw(st.integers(0, 3)) if field.is_repeated else 1
        for _ in range(count):
            if field.type == field.TYPE_MESSAGE:
                inner = getattr(message, field.name)
                part = inner.add() if field.is_repeated else inner
                part.SetInParent()
                if depth < 3:
                    _fill(draw, part, depth + 1)
                continue
            value = _value(draw, field)
            if field.is_repeated:
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)
    return message


def _value(draw: st.DrawFn, field: object) -> object:
    kind = field.type  # type: ignore[attr-defined]
    if kind == field.TYPE_BYTES:  # type: ignore[attr-defined]
        return draw(blobs)
    if kind == field.TYPE_STRING:  # type: ignore[attr-defined]
        return draw(texts)
    number = draw(numbers)
    if kind in (field.TYPE_UINT32, field.TYPE_UINT64):  # type: ignore[attr-defined]
        number = abs(number)
    bits = {field.TYPE_INT32: 31, field.TYPE_UINT32: 32}.get(kind, 63)  # type: ignore[attr-defined]
    return number % 2**bits if number >= 0 else max(number, -(2**bits))


@st.composite
def requests(draw: st.DrawFn) -> pb.Request:
    request = pb.Request()
    part = getattr(request, draw(st.sampled_from(KINDS)))
    part.SetInParent()
    _fill(draw, part)
    return request


class Harness:
    """ABCI handlers over a fresh application."""

    def __init__(self) -> None:
        self.application = RoundApplication(WORLD.genesis)
        self.fed: list[object] = []
        self.handlers = AbciHandlers(
            self.application,
            genesis_call(WORLD.genesis),
            frozenset,
            proposal_wait=0.0,
            feed=self._feed,
        )

    def _feed(self, event: object) -> None:
        self.fed.append(event)
        self.application.commit()

    async def send(self, request: pb.Request) -> None:
        before = self.application.info()
        kind = request.WhichOneof("value")
        try:
            response = await self.handlers.answer(request)
        except TorchbftError:
            assert self.application.info() == before, "a rejected request changes nothing"
            return
        assert response.WhichOneof("value") == kind
        assert pb.Response.FromString(response.SerializeToString()) == response
        moved = self.application.info().last_height - before.last_height
        assert moved == (1 if kind == "commit" else 0)


@settings(max_examples=80, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(requests(), min_size=1, max_size=6))
def test_any_request_sequence_gets_responses_or_errors(sequence: list[pb.Request]) -> None:
    async def scenario() -> None:
        harness = Harness()
        for request in sequence:
            await harness.send(request)

    asyncio.run(scenario())


@settings(max_examples=150, deadline=None)
@given(st.binary(max_size=120))
def test_any_bytes_are_a_request_or_one_error(data: bytes) -> None:
    try:
        request = parse_request(data)
    except DecodeError:
        return
    asyncio.run(Harness().send(request))


@settings(max_examples=100, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(requests(), st.data())
def test_a_corrupted_request_is_a_request_or_one_error(
    request: pb.Request, data: st.DataObject
) -> None:
    stream = bytearray(encode_delimited(request))
    at = data.draw(st.integers(0, len(stream) - 1))
    stream[at] ^= data.draw(st.integers(1, 255))
    try:
        found = [parse_request(body) for body in DelimitedDecoder().feed(bytes(stream))]
    except DecodeError:
        return
    for each in found:
        asyncio.run(Harness().send(each))
