"""TCP probes: the round trip to a quorum, and whether a member is listening."""

from __future__ import annotations

import asyncio
import dataclasses
import socket

import pytest

from comet_run import NAMES, RUN
from torchbft.cometbft import probes
from torchbft.cometbft.address_book import AddressBook

BOOK = AddressBook.from_run(RUN)


@pytest.mark.parametrize(
    ("times", "expected"),
    [((0.1, 0.2, 9.0), 0.2), ((None, 0.2, None), 0.2), ((None, None, None), 0.0)],
    ids=["one slow member", "too few respond", "none responds"],
)
def test_the_round_trip_is_that_of_a_quorum(
    monkeypatch: pytest.MonkeyPatch, times: tuple[float | None, ...], expected: float
) -> None:
    """This member and two others form a quorum, so one slow member has no influence."""
    by_host = dict(zip((peer.host for peer in BOOK.peers[1:]), times, strict=True))

    async def round_trip(host: str, port: int) -> float | None:
        return by_host[host]

    monkeypatch.setattr(probes, "_round_trip", round_trip)
    assert asyncio.run(probes.quorum_round_trip(BOOK, NAMES[0])) == expected


@pytest.mark.parametrize("listening", [True, False])
def test_accepted_and_refused_connections_are_both_round_trips(listening: bool) -> None:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        if listening:
            sock.listen()
        host, port = sock.getsockname()
        peer = dataclasses.replace(BOOK.peers[1], host=host, ledger_port=port)
        assert asyncio.run(probes.is_listening(peer)) is listening
        assert asyncio.run(probes._round_trip(host, port)) is not None


@pytest.mark.parametrize("error", [socket.gaierror(), UnicodeError(), TimeoutError()])
def test_an_unreachable_host_has_no_round_trip(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    async def fail(host: str, port: int) -> None:
        raise error

    monkeypatch.setattr(asyncio, "open_connection", fail)
    assert asyncio.run(probes._round_trip("unreachable", 1)) is None
