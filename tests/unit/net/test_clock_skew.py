"""Signed clock readings, and a skew estimate that f Byzantine peers cannot trigger."""

from __future__ import annotations

import asyncio
import time

import msgspec
import pytest

from torchbft.net import clock_skew
from torchbft.net.clock_skew import (
    ClockReading,
    describe_skew,
    estimate_skew,
    read_clock,
    read_clocks,
)
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.ports import free_ports
from torchbft.net.preamble import encode_preamble
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, RunSpec, new_member

NAMES = tuple(PeerId(f"peer-{letter}") for letter in "abcd")
KEYS = {name: SigningKey.derive(bytes(32), name) for name in NAMES}
RUN = RunSpec(
    name="clocks",
    seed="22" * 32,
    members=tuple(
        new_member(name, KEYS[name], SigningKey.derive(bytes(32), f"{name}/voting"), port=1)
        for name in NAMES
    ),
    data=Data(samples=1),
)


def skew_for(*offsets: float | None, run: RunSpec = RUN, round_trip: float = 0.0) -> float | None:
    """Return our estimated skew if the other members report these offsets."""
    found = [
        ClockReading(member, offset, round_trip)
        for member, offset in zip(run.members[1:], offsets, strict=False)
        if offset is not None
    ]
    return estimate_skew(found, run.validator_faults.f)


@pytest.mark.parametrize(
    ("offsets", "skew"),
    [
        ((0.1, -0.2, 3.0), None),
        ((9.9, 9.9, -9.9), None),
        ((3600.0, 0.1, 0.2), None),
        ((3600.0, None, None), None),
        ((3600.0, 3600.0, None), -3600.0),
        ((3600.0, 3601.0, 0.0), -3600.0),
        ((-61.0, -60.0, -62.0), 60.0),
        ((3600.0, -3600.0, 0.0), None),
        ((3600.0, -3600.0, None), None),
        ((), None),
    ],
)
def test_a_skew_needs_more_than_f_reports_and_a_majority(
    offsets: tuple[float | None, ...], skew: float | None
) -> None:
    assert skew_for(*offsets) == skew


def test_reports_are_weighted_by_voting_power() -> None:
    heavy = msgspec.structs.replace(RUN.members[1], power=4)
    run = msgspec.structs.replace(RUN, members=(RUN.members[0], heavy, *RUN.members[2:]))
    assert run.validator_faults.f == 2
    assert skew_for(3600.0, 0.0, 0.0, run=run) == -3600.0
    assert skew_for(0.0, 3600.0, 3600.0, run=run) is None


def test_round_trip_time_is_not_mistaken_for_skew() -> None:
    assert skew_for(12.0, 12.0, 12.0, round_trip=5.0) is None
    assert skew_for(12.0, 12.0, 12.0, round_trip=1.0) == -12.0


def test_a_skew_is_described_with_its_direction() -> None:
    assert describe_skew(-3600.2) == "3600 s behind the other members'"
    assert describe_skew(11.0) == "11 s ahead of the other members'"


async def listening(name: PeerId, key: SigningKey, run_id: bytes) -> tuple[Endpoint, int]:
    roster = {
        PeerId(member.name): Contact(member.host, member.port, bytes.fromhex(member.identity))
        for member in RUN.members
    }
    roster[name] = Contact("127.0.0.1", 0, key.public)
    endpoint = Endpoint(name, key, roster, run_id=run_id, meter=Meter())
    return endpoint, await endpoint.listen("127.0.0.1", 0)


def query(
    run_id: bytes = RUN.run_id, key: SigningKey = KEYS[NAMES[1]], name: PeerId = NAMES[1]
) -> ClockReading | None:
    """Read the clock of ``NAMES[1]`` from an endpoint with these properties."""

    async def main() -> ClockReading | None:
        endpoint, port = await listening(name, key, run_id)
        member = msgspec.structs.replace(RUN.members[1], port=port)
        try:
            return await read_clock(member, RUN.run_id, KEYS[NAMES[0]])
        finally:
            await endpoint.close()

    return asyncio.run(main())


def test_a_node_reports_its_time_to_a_member() -> None:
    found = query()
    assert found is not None
    assert abs(found.offset) <= found.round_trip


def test_an_offset_of_an_hour_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    truth = time.time_ns

    def theirs() -> int:
        return truth() + 3600 * 10**9 * (calls.append(None) or len(calls) == 2)

    calls: list[None] = []
    monkeypatch.setattr(time, "time_ns", theirs)
    found = query()
    assert found is not None
    assert abs(found.offset - 3600) <= found.round_trip


@pytest.mark.parametrize(
    "other",
    [{"run_id": bytes(32)}, {"key": SigningKey.generate()}, {"name": NAMES[2]}],
    ids=["run", "key", "name"],
)
def test_a_reading_from_another_run_key_or_member_is_rejected(other: dict[str, object]) -> None:
    if "name" in other:
        other = {**other, "key": KEYS[NAMES[2]]}
    assert query(**other) is None  # type: ignore[arg-type]


def test_unreachable_members_and_invalid_replies_are_skipped() -> None:
    async def main() -> list[ClockReading]:
        def junk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(bytes(clock_skew.TIME_BYTES + 64))
            writer.close()

        def short(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.close()

        servers = [await asyncio.start_server(each, "127.0.0.1", 0) for each in (junk, short)]
        ports = [server.sockets[0].getsockname()[1] for server in servers]
        (unused,) = free_ports(1)
        members = [
            msgspec.structs.replace(member, port=port)
            for member, port in zip(RUN.members, (unused, *ports, unused), strict=True)
        ]
        found = await read_clocks(members[1:], RUN.run_id, KEYS[NAMES[0]])
        for server in servers:
            server.close()
        return found

    assert asyncio.run(main()) == []


def test_non_members_and_truncated_queries_get_no_reply() -> None:
    async def main() -> None:
        endpoint, port = await listening(NAMES[1], KEYS[NAMES[1]], RUN.run_id)
        member = msgspec.structs.replace(RUN.members[1], port=port)
        assert await read_clock(member, RUN.run_id, SigningKey.generate()) is None
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(
            encode_preamble(KEYS[NAMES[0]], KEYS[NAMES[1]].public, clock_skew.SERVICE) + b"short"
        )
        writer.write_eof()
        assert await reader.read() == b""
        writer.close()
        await endpoint.close()

    asyncio.run(main())
