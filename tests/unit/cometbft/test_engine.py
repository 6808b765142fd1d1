"""When an engine is started again, and how far the others are away."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from comet_run import IDENTITY, NAMES, RUN, VOTING
from torchbft.cometbft import engine as cometbft
from torchbft.cometbft.adapter import has_no_chain
from torchbft.cometbft.address_book import AddressBook, PeerAddress, site_of
from torchbft.cometbft.engine import CometBftEngine, round_trip
from torchbft.cometbft.genesis import peer_address
from torchbft.cometbft.home import HOME_DIRNAME, STORE, CometBftHome
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.net.clock_skew import ClockReading
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import HaltError, StorageError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Ledger, RunSpec
from torchbft.protocols.round.state import GenesisConfig, changed, genesis_state, next_round_members
from torchbft.storage.wal import AppendLog

ME = NAMES[0]
IDS = {member.name: member.ledger_id for member in RUN.members}
LOOKS = 40


class Watched:
    """An engine of four members whose connections are what a test says."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.connected: Collection[str] = NAMES[1:]
        self.reachable: Collection[str] = NAMES
        self.listening: Collection[str] = NAMES
        self.answers = True
        self.falls_silent_at = LOOKS
        self.roster = AddressBook.of(RUN)
        self.dialled: list[tuple[str, bool]] = []
        self.restarts: list[tuple[int, str]] = []
        self.looks = 0
        self._folder, self._patch = folder, monkeypatch

    async def _ids(self) -> frozenset[str]:
        self.looks += 1
        if self.looks >= LOOKS:
            raise asyncio.CancelledError
        if not self.answers or self.looks > self.falls_silent_at:
            raise RpcError("no", where="net_info")
        return frozenset(IDS[name] for name in self.connected)

    async def _dial(self, addresses: list[str], *, expected: bool) -> None:
        self.dialled += [(address, expected) for address in addresses]

    async def _listening(self, members: Collection[PeerAddress]) -> list[PeerAddress]:
        return [member for member in members if member.name in self.listening]

    def run(
        self,
        run: RunSpec = RUN,
        patience: float = 0.0,
        silent: float = 0.0,
        leave: float = 3600.0,
    ) -> list[str]:
        """Look ``LOOKS`` times; returns why the engine was started again, each time."""

        async def main() -> None:
            engine = CometBftEngine(
                run,
                ME,
                self._folder,
                identity=IDENTITY[ME],
                voting=VOTING[ME],
                notice=lambda _: None,
                reachable=lambda: self.reachable,
                roster=lambda: self.roster if run is RUN else AddressBook.of(run),
            )
            self._patch.setattr(engine.rpc, "dial", self._dial)
            self._patch.setattr(engine.rpc, "connected", self._ids)
            self._patch.setattr(engine.process, "restart", self._restarted)
            self._patch.setattr(type(engine.process), "pid", 7)
            engine._patience = patience
            with contextlib.suppress(asyncio.CancelledError):
                await engine._watch()

        self._patch.setattr(cometbft, "WATCH_SECONDS", 0.0)
        self._patch.setattr(cometbft, "SILENT", silent)
        self._patch.setattr(cometbft, "LEAVE_SECONDS", leave)
        self._patch.setattr(cometbft, "TURN_SECONDS", 0.0)
        self._patch.setattr(cometbft, "DIAL_SECONDS", 0.0)
        self._patch.setattr(cometbft, "UNCONNECTED_SECONDS", patience)
        self._patch.setattr(cometbft, "_listening", self._listening)
        asyncio.run(main())
        return [why for _, why in self.restarts]

    def _restarted(self, why: str) -> None:
        self.restarts.append((self.looks, why))


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Watched:
    return Watched(tmp_path, monkeypatch)


def test_an_engine_that_does_not_find_back_is_started_again(watched: Watched) -> None:
    """By itself it backs off to hours, and then gives up."""
    watched.connected = NAMES[1:2]
    found = watched.run()
    assert found
    assert set(found) == {"it stays unconnected with peer-c, peer-d, who can be reached"}


@pytest.mark.parametrize(
    "change",
    [
        {"connected": NAMES[1:]},
        {"connected": NAMES[1:3]},
        {"connected": (), "reachable": NAMES[:2]},
        {"connected": (), "listening": NAMES[:2]},
        {"connected": (), "answers": False},
    ],
    ids=["connected", "f-missing", "unreachable", "not-listening", "not-answering"],
)
def test_nothing_else_starts_it_again(watched: Watched, change: dict[str, Any]) -> None:
    """Least of all f members, who may be liars that want it to restart."""
    for name, value in change.items():
        setattr(watched, name, value)
    assert watched.run() == []


def test_an_engine_that_falls_silent_is_started_again(watched: Watched) -> None:
    """It hangs now and then where it should end; one that never answered may be replaying."""
    watched.falls_silent_at = 3
    assert watched.run() == ["it has not answered for 0 s"]
    watched.restarts.clear()
    watched.looks = 0
    assert watched.run(silent=3600.0) == []
    watched.looks, watched.falls_silent_at = 0, 0
    assert watched.run() == []


def test_without_faults_to_bear_one_missing_member_is_enough(watched: Watched) -> None:
    three = msgspec.structs.replace(RUN, members=RUN.members[:3])
    watched.connected = NAMES[1:2]
    assert watched.run(three)


def test_it_is_patient_and_more_so_each_time(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    watched.connected = ()
    assert watched.run(patience=3600.0) == []
    now = 0.0

    def time() -> float:
        nonlocal now
        now += 1.0
        return now

    watched.looks = 0
    loop = asyncio.new_event_loop()
    monkeypatch.setattr(type(loop), "time", lambda _: time())
    loop.close()
    watched.run(patience=4.0)
    at = [look for look, _ in watched.restarts]
    gaps = [b - a for a, b in itertools.pairwise(at)]
    assert len(gaps) >= 2
    assert gaps == sorted(gaps)
    assert gaps[-1] > gaps[0]


# --- round trips ----------------------------------------------------------------------------------


def measured(seconds: dict[str, float | None], monkeypatch: pytest.MonkeyPatch) -> float:
    async def handshake(host: str, port: int) -> float | None:
        return seconds["peer-" + host.removeprefix("host-")]

    monkeypatch.setattr(cometbft, "_handshake", handshake)
    return asyncio.run(round_trip(AddressBook.of(RUN), ME))


def test_the_round_trip_is_that_to_a_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of three others make a quorum of four with us; a slow liar stretches nothing."""
    assert measured({"peer-b": 0.1, "peer-c": 0.2, "peer-d": 9.0}, monkeypatch) == 0.2
    assert measured({"peer-b": None, "peer-c": 0.2, "peer-d": None}, monkeypatch) == 0.2
    assert measured(dict.fromkeys(NAMES, None), monkeypatch) == 0.0


def test_a_handshake_is_measured_and_a_refusal_is_one() -> None:
    async def main() -> tuple[float | None, float | None, float | None]:
        server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        there = await cometbft._handshake("127.0.0.1", port)
        server.close()
        await server.wait_closed()
        refused = await cometbft._handshake("127.0.0.1", port)
        return there, refused, await cometbft._handshake("no such host.invalid", 1)

    there, refused, nowhere = asyncio.run(main())
    assert there is not None
    assert refused is not None
    assert 0 <= there < cometbft.PROBE_SECONDS
    assert nowhere is None


def test_who_listens_is_found_out() -> None:
    async def main() -> list[str]:
        server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        places = {"peer-b": port, "peer-c": 1}
        members = [
            dataclasses.replace(site, host="127.0.0.1", ledger_port=places[site.name])
            for site in AddressBook.of(RUN).sites
            if site.name in places
        ]
        found = await cometbft._listening(members)
        server.close()
        return [member.name for member in found]

    assert asyncio.run(main()) == ["peer-b"]


# --- the roster -----------------------------------------------------------------------------------


def test_the_roster_follows_the_ledger() -> None:
    """Who left, or is a convict, keeps its connections as long as it may have to sign."""
    state = genesis_state(GenesisConfig.from_run(RUN))
    assert AddressBook.at(state) == AddressBook.of(RUN)
    d = state.member("peer-d")
    assert d is not None
    e = changed(d, name="peer-e", ledger_id="5" * 40, host="fe80::1", port=9, ledger_port=0)
    gone = changed(state, members=(*state.members[:3], changed(d, left=True), e))
    assert AddressBook.at(gone).ids == {*IDS.values(), e.ledger_id}
    assert AddressBook.at(gone).faults.n == 4, "those of the round"
    seats = next_round_members(gone.members)
    current = changed(state.current, members=seats)
    assert AddressBook.at(changed(gone, current=current)).ids == {*IDS.values(), e.ledger_id} - {
        d.ledger_id
    }
    before = changed(gone, current=current, previous=state.current)
    assert AddressBook.at(before).ids == {*IDS.values(), e.ledger_id}
    banned = changed(state, members=(*state.members[:3], changed(d, convicted=True)))
    assert "peer-d" in [site.name for site in AddressBook.at(banned).sites]
    after = changed(
        banned, current=changed(state.current, members=next_round_members(banned.members))
    )
    assert "peer-d" not in [site.name for site in AddressBook.at(after).sites]
    site = AddressBook.at(gone).site("peer-e")
    assert site is not None
    assert peer_address(site) == "5" * 40 + "@[fe80::1]:10"


def test_members_that_are_missing_are_dialled_and_former_ones_let_go_of(watched: Watched) -> None:
    """Each member starts its engine again in its own turn: here the first of four."""
    watched.connected = NAMES[1:3]
    assert watched.run() == []
    address = peer_address(AddressBook.of(RUN).sites[3])
    assert watched.dialled[:2] == [(address, True), (address, False)]
    assert set(watched.dialled[2:]) == {(address, False)}, "let in is said once"
    watched.roster = AddressBook(AddressBook.of(RUN).sites[:2])
    watched.connected, watched.looks = NAMES[1:3], 0
    assert watched.run(leave=0.0)
    assert set(watched.run(leave=0.0)) == {"it is still connected with who is no member any more"}
    watched.restarts.clear()
    watched.looks = 0
    assert watched.run(leave=3600.0) == []


# --- the state ------------------------------------------------------------------------------------


def test_a_state_is_made_for_a_new_member_only_and_a_key_that_waits_replaces_a_lost_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nobody(host: str, port: int) -> None:
        return None

    keys: list[SigningKey] = []
    told: list[str] = []

    async def main() -> None:
        engine = CometBftEngine(
            RUN, ME, tmp_path, identity=IDENTITY[ME], voting=VOTING[ME], notice=told.append,
            rotated=lambda: keys,
        )  # fmt: skip
        engine._binary = Path("cometbft")
        engine._open_terms().close()
        await engine._prepare()
        assert not engine.home.is_fresh
        engine._open_terms().close()
        assert not told
        for path in engine.home.folder.glob("signed-*.state"):
            path.unlink()
        with pytest.raises(StorageError, match="lost"):
            engine._open_terms()
        keys.append(SigningKey.derive(bytes(32), "new"))
        terms = engine._open_terms()
        assert "until the members have rotated" in told[-1]
        engine.follow(7, [ValidatorUpdate(keys[0].public, 1)])
        assert terms.at(9).state.last.slot == (8, 0, 3)
        terms.close()

    monkeypatch.setattr(cometbft, "_handshake", nobody)
    asyncio.run(main())


def engine_in(folder: Path) -> CometBftEngine:
    return CometBftEngine(
        RUN, ME, folder, identity=IDENTITY[ME], voting=VOTING[ME], notice=lambda _: None
    )


def test_a_member_whose_engine_had_blocks_gets_no_new_signing_state(tmp_path: Path) -> None:
    """Its whole engine folder is gone: nobody knows what its key signed. A log that was only
    opened says nothing."""

    async def story() -> None:
        log = AppendLog(tmp_path / CHAIN_LOG)
        engine_in(tmp_path)._open_terms().close()
        shutil.rmtree(tmp_path / HOME_DIRNAME)
        log.append(b"a block")
        log.close()
        with pytest.raises(StorageError, match="lost"):
            engine_in(tmp_path)._open_terms()

    asyncio.run(story())


def test_only_an_engine_without_its_data_begins_anew(tmp_path: Path) -> None:
    embedded = msgspec.structs.replace(RUN, ledger=Ledger())
    first, *others = RUN.members
    silent = msgspec.structs.replace(first, validator=False)
    without = msgspec.structs.replace(RUN, members=(silent, *others))
    me = NAMES[0]
    assert has_no_chain(RUN, me, tmp_path)
    assert not has_no_chain(embedded, me, tmp_path)
    assert not has_no_chain(without, me, tmp_path), "it has no engine"
    home = CometBftHome(tmp_path / HOME_DIRNAME)
    home.make()
    assert has_no_chain(RUN, me, tmp_path)
    (home.data / STORE).mkdir()
    assert not has_no_chain(RUN, me, tmp_path)
    home.mark()
    assert has_no_chain(RUN, me, tmp_path), "half a store"


def test_a_snapshot_that_does_not_come_starts_the_engine_again_and_one_that_came_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    heights: list[object] = [RpcError("not up", where="status"), 0, 0, 7]
    told: list[str] = []

    class Coming:
        running = True

        async def done(self, height: int) -> None:
            told.append(f"at {height}")
            self.running = False
            raise asyncio.CancelledError

    async def height() -> int:
        found = heights.pop(0)
        if isinstance(found, RpcError):
            raise found
        return int(str(found))

    async def story() -> None:
        engine = engine_in(tmp_path)
        cast(Any, engine)._joining = Coming()
        monkeypatch.setattr(engine.rpc, "height", height)
        monkeypatch.setattr(engine.process, "restart", told.append)
        lives = iter((1.0, 1.0, 1e6, 1.0))
        monkeypatch.setattr(type(engine.process), "uptime", property(lambda _: next(lives)))
        monkeypatch.setattr(cometbft, "WATCH_SECONDS", 0.0)
        with contextlib.suppress(asyncio.CancelledError):
            await engine._watch_snapshot()

    asyncio.run(story())
    assert told == ["no snapshot within 45 s", "at 7"]


# --- a clock that is off --------------------------------------------------------------------------

HOUR = 3600.0


def engine_with_clock(
    folder: Path, patch: pytest.MonkeyPatch, offsets: list[float]
) -> tuple[CometBftEngine, list[str]]:
    """An engine whose members' clocks differ from ours by ``offsets``, one for each look, and a
    list that gets a word if it starts a process."""
    started: list[str] = []

    async def readings(*_: object) -> list[ClockReading]:
        offset = offsets.pop(0) if len(offsets) > 1 else offsets[0]
        return [ClockReading(member, offset, 0.01) for member in RUN.members if member.name != ME]

    async def start() -> None:
        started.append("started")

    engine = CometBftEngine(
        RUN, ME, folder, identity=IDENTITY[ME], voting=VOTING[ME], notice=started.append,
        listen=("127.0.0.1", 0),
    )  # fmt: skip
    patch.setattr(cometbft.clock, "read_clocks", readings)
    patch.setattr(cometbft, "find_binary", lambda: Path("/bin/true"))
    patch.setattr(cometbft, "CLOCK_SECONDS", 0.0)
    patch.setattr(engine.process, "start", start)
    return engine, started


def test_a_clock_an_hour_behind_keeps_the_engine_from_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        engine, started = engine_with_clock(tmp_path, monkeypatch, [HOUR])
        with pytest.raises(HaltError, match="3600 s behind") as refused:
            await engine.start()
        assert "timedatectl" in refused.value.hint
        assert started == []

    asyncio.run(main())


def test_the_clocks_of_those_who_vote_now_are_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever was voted out has no say any more."""
    members = [member for member in RUN.members if member.name != ME]
    asked: list[str] = []

    async def readings(others: Iterable[PeerAddress], *_: object) -> list[ClockReading]:
        asked.extend(site.name for site in others)
        return [ClockReading(site, HOUR, 0.01) for site in others]

    async def main() -> None:
        engine, _ = engine_with_clock(tmp_path, monkeypatch, [0.0])
        monkeypatch.setattr(cometbft.clock, "read_clocks", readings)
        stays = AddressBook((site_of(members[0], votes=True), site_of(members[1], votes=False)))
        engine._roster = lambda: stays
        with pytest.raises(HaltError, match="3600 s behind"):
            await engine._check_clock()

    asyncio.run(main())
    assert asked == [members[0].name]


def test_a_clock_that_falls_behind_while_the_engine_runs_halts_the_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        engine, started = engine_with_clock(tmp_path, monkeypatch, [0.1, 0.1, HOUR])
        await engine.start()
        assert started == ["started"]
        with pytest.raises(HaltError, match="behind"):
            async with asyncio.timeout(30.0):
                await asyncio.shield(engine.process.failed)
        await engine.stop()

    asyncio.run(main())
