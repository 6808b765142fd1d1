"""The state sync protocol: lost requests, Byzantine holders and stale states."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import torch

from torchbft.node.driver import PeerHost
from torchbft.node.state_sync.protocol import StateOffered, StateSyncProtocol, StateWanted
from torchbft.node.state_sync.service import StateSyncService
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import Task
from torchbft.primitives.wire import decode, encode
from torchbft.protocols.round.roles.interface import GENESIS_ROUND, CatchUp
from torchbft.tensors.state import AgreedState

A, B, C, OUTSIDER = (PeerId(f"peer-{letter}") for letter in "abcz")


@pytest.fixture
def holder(peer: Any, initial: AgreedState) -> Any:
    """Return a peer that has applied one round, and its protocol."""
    member = peer("holder")
    member.model_store.attach(initial)
    member.apply(0)
    return member, StateSyncProtocol(member.model_store, member.store)


@pytest.fixture
def behind(peer: Any, initial: AgreedState) -> Any:
    """Return a peer that is still at the start state, and its protocol."""
    member = peer("behind")
    member.model_store.attach(initial)
    return member, StateSyncProtocol(member.model_store, member.store)


def request(
    protocol: StateSyncProtocol, round_: int, root: bytes, holders: list[PeerId]
) -> list[tuple[PeerId, bytes]]:
    protocol.want(round_, root, holders)
    return protocol.requests()


def deliver(data: bytes, into: Any) -> bytes:
    """Store a payload at a peer, as the data plane would."""
    return bytes(into.store.put(data, Round(0)))


def offer_of(protocol: StateSyncProtocol, sender: PeerId, answer: bytes) -> StateOffered:
    offered = protocol.on_message(sender, answer)
    assert isinstance(offered, StateOffered)
    return offered


def test_a_lagging_peer_fetches_and_adopts_the_signed_state(holder: Any, behind: Any) -> None:
    (source, server), (target, client) = holder, behind
    signed = source.model_store.current().root()
    messages = request(client, 0, signed, [A, B])
    assert [to for to, _ in messages] == [A, B]
    answer = server.on_message(C, messages[0][1])
    assert isinstance(answer, bytes)
    offered = offer_of(client, A, answer)
    assert (offered.round, offered.root) == (0, signed)
    assert offered.length == source.store.length(offered.payload_root)
    assert client.expects(offered.payload_root)
    assert (
        deliver(source.store.path(offered.payload_root).read_bytes(), target)
        == offered.payload_root
    )
    assert client.adopt(offered.payload_root) is None
    assert target.model_store.current().root() == signed
    assert not client.expects(offered.payload_root)
    assert client.requests() == []


def test_requests_are_repeated_until_the_state_arrives(holder: Any, behind: Any) -> None:
    (source, _), (_, client) = holder, behind
    assert client.requests() == []
    first = request(client, 0, source.model_store.current().root(), [A, B])
    assert client.requests() == first == client.requests()


def test_a_repeated_request_gets_the_same_offer_and_stores_one_copy(
    holder: Any, behind: Any
) -> None:
    (source, server), (_, client) = holder, behind
    messages = request(client, 0, source.model_store.current().root(), [A])
    first, second = (server.on_message(C, messages[0][1]) for _ in range(2))
    assert first == second
    offered = offer_of(client, A, first)
    assert offer_of(client, A, second) == offered
    assert len(source.store.roots()) == 2, "the round's payload and one copy of the state"


def test_a_request_for_an_unknown_state_gets_no_reply(holder: Any) -> None:
    _, server = holder
    assert server.on_message(C, encode(StateWanted(0, bytes(32)))) is None


def test_a_full_disk_does_not_make_a_request_raise(
    behind: Any, initial: AgreedState, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> bytes:
        raise StorageError("the disk is full")

    member, server = behind
    monkeypatch.setattr(member.store, "put", fail)
    assert server.on_message(C, encode(StateWanted(0, initial.root()))) is None


def test_requests_for_unknown_roots_load_no_state(
    holder: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a run without a start root, each could otherwise cost reading and hashing a model."""
    source, server = holder
    source.model_store._run = msgspec.structs.replace(source.model_store._run, task=Task())
    read, load = [], AgreedState.load
    monkeypatch.setattr(AgreedState, "load", lambda path, **_: read.append(path) or load(path))
    for index in range(9):
        assert server.on_message(C, encode(StateWanted(0, bytes([index]) * 32))) is None
    assert read == []


@pytest.mark.parametrize("message", [b"", b"\x00", b"\xc1", b"\x93\x01\x02\x03", b"x" * 5000])
def test_malformed_messages_are_ignored(holder: Any, message: bytes) -> None:
    _, server = holder
    assert server.on_message(C, message) is None


def test_offers_from_non_holders_or_for_other_states_are_ignored(holder: Any, behind: Any) -> None:
    (source, _), (_, client) = holder, behind
    signed = source.model_store.current().root()
    good = StateOffered(0, signed, bytes(32), 100)
    assert client.on_message(A, encode(good)) is None, "nothing is wanted yet"
    request(client, 0, signed, [A])
    assert client.on_message(OUTSIDER, encode(good)) is None
    assert client.on_message(A, encode(StateOffered(0, bytes(32), bytes(32), 100))) is None
    # The round labels the transfer, so a wrong one would shift this peer's current round.
    assert client.on_message(A, encode(StateOffered(2**61, signed, bytes(32), 100))) is None
    assert not client.expects(bytes(32))
    assert client.on_message(A, encode(good)) == good


def test_an_oversized_offer_is_ignored(holder: Any, behind: Any) -> None:
    (source, _), (_, client) = holder, behind
    signed = source.model_store.current().root()
    request(client, 0, signed, [A])
    assert client.on_message(A, encode(StateOffered(0, signed, bytes(32), 2**40))) is None


def test_only_the_first_offer_of_a_holder_is_fetched(holder: Any, behind: Any) -> None:
    (source, _), (_, client) = holder, behind
    signed = source.model_store.current().root()
    request(client, 0, signed, [A])
    offers = [StateOffered(0, signed, bytes([index]) * 32, 100) for index in range(9)]
    fetched = [client.on_message(A, encode(offer)) for offer in (*offers, offers[0])]
    assert fetched == [offers[0], *[None] * 8, offers[0]]
    assert [client.expects(offer.payload_root) for offer in offers] == [True, *[False] * 8]


def test_forged_states_are_discarded_and_an_honest_holder_takes_over(
    holder: Any, behind: Any, initial: AgreedState
) -> None:
    (source, server), (target, client) = holder, behind
    signed = source.model_store.current().root()
    messages = dict(request(client, 0, signed, [A, C, B]))
    forged = AgreedState(
        initial.layout,
        torch.full_like(initial.parameters_D, 666.0),
        initial.float_buffers_B,
        initial.int_buffers_I,
        initial.outer_momentum_D,
        initial.rule_state,
        round=1,
    ).encode()
    forged_root = deliver(forged, target)
    offer_of(client, A, encode(StateOffered(0, signed, forged_root, len(forged))))
    error = client.adopt(forged_root)
    assert error is not None
    assert "signed root" in error
    assert target.model_store.current().root() == initial.root()
    rubbish = deliver(b"no state at all", target)
    offer_of(client, C, encode(StateOffered(0, signed, rubbish, 15)))
    assert client.adopt(rubbish)
    assert client.adopt(bytes(32)), "a payload that is not stored cannot be adopted"
    # B answers the same request, and the forged offers do not block it.
    answer = server.on_message(C, messages[B])
    assert isinstance(answer, bytes)
    offered = offer_of(client, B, answer)
    deliver(source.store.path(offered.payload_root).read_bytes(), target)
    assert client.adopt(offered.payload_root) is None
    assert target.model_store.current().root() == signed


def test_a_new_request_replaces_the_previous_one(holder: Any, behind: Any) -> None:
    (source, server), (target, client) = holder, behind
    old = source.model_store.current().root()
    question = request(client, 0, old, [A])[0][1]
    answer = server.on_message(C, question)
    assert isinstance(answer, bytes)
    offered = offer_of(client, A, answer)
    new = source.apply(1)
    request(client, 1, new, [B])
    assert not client.expects(offered.payload_root)
    deliver(source.store.path(offered.payload_root).read_bytes(), target)
    assert client.adopt(offered.payload_root), "the older state is not the one that is wanted"
    assert [to for to, _ in client.requests()] == [B]


def test_a_fetched_state_never_replaces_a_later_one(holder: Any, behind: Any) -> None:
    (source, server), (target, client) = holder, behind
    signed = source.model_store.current().root()
    answer = server.on_message(C, request(client, 0, signed, [A])[0][1])
    assert isinstance(answer, bytes)
    offered = offer_of(client, A, answer)
    deliver(source.store.path(offered.payload_root).read_bytes(), target)
    target.apply(0)
    own = target.apply(1)
    assert client.adopt(offered.payload_root)
    assert target.model_store.current().root() == own
    assert client.requests() == []


def test_a_peer_without_a_model_accepts_no_offer(peer: Any, holder: Any) -> None:
    (source, _), fresh = holder, peer("fresh")
    client = StateSyncProtocol(fresh.model_store, fresh.store)
    signed = source.model_store.current().root()
    request(client, 0, signed, [A])
    small = encode(StateOffered(0, signed, bytes(32), 100))
    assert client.on_message(A, small) is None


def test_the_start_state_is_requested_as_round_0(holder: Any, initial: AgreedState) -> None:
    _, server = holder
    asked = request(StateSyncProtocol(None, None), -1, initial.root(), [A])[0][1]  # type: ignore[arg-type]
    assert decode(asked, StateWanted) == StateWanted(0, initial.root())
    assert isinstance(server.on_message(C, asked), bytes)


def test_late_offers_do_not_revive_the_request_for_an_earlier_initial_model(behind: Any) -> None:
    node = Mock(model=behind[0].model_store)
    node.state.current = Mock(power=len, voting=Mock(f=0))
    service = StateSyncService(node, Mock())

    async def story() -> None:
        for root in (b"y" * 32, b"x" * 32):
            service.request(CatchUp(GENESIS_ROUND, root, (A,)))
        for root in (b"y" * 32, b"x" * 32):
            service.on_message(A, encode(StateOffered(0, root, root, 100)))
        service.close()

    asyncio.run(story())
    assert [call.args[0] for call in node.data.fetch.call_args_list] == [b"x" * 32]


def test_a_payload_that_a_holder_offers_as_the_state_still_reaches_its_own_service() -> None:
    host, root = Mock(), b"u" * 32
    host._effects.stopped, host._features = False, [Mock(), Mock()]
    PeerHost._on_stored(host, A, root)
    for service in (host._model, *host._features):
        service.on_stored.assert_called_once_with(root)
    host._payloads.validate.assert_called_once_with(root)
