"""The engine's startup checks: address book, signing state, stored chain and clock skew."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable
from pathlib import Path

import pytest
from msgspec.structs import replace

from checks import raises
from comet_run import IDENTITY, NAMES, RUN, VOTING
from torchbft.cometbft import engine as engine_module
from torchbft.cometbft.adapter import has_no_chain
from torchbft.cometbft.address_book import AddressBook, PeerAddress
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.home import BLOCK_STORE, HOME_DIRNAME, CometBftHome
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.net import clock_skew
from torchbft.net.clock_skew import ClockReading
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import HaltError, StorageError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Ledger
from torchbft.protocols.round.ledger.state import GenesisConfig, genesis_state, next_round_members
from torchbft.storage.wal import AppendLog

ME = NAMES[0]
IDS = {member.name: member.ledger_id for member in RUN.members}


# The address book


def test_the_address_book_follows_the_ledger() -> None:
    """A departed or banned member stays in it for as long as it may have to sign."""
    state = genesis_state(GenesisConfig.from_run(RUN))
    assert AddressBook.from_state(state) == AddressBook.from_run(RUN)
    d = state.member("peer-d")
    assert d is not None
    e = replace(d, name="peer-e", ledger_id="5" * 40, host="fe80::1", port=9, ledger_port=0)
    gone = replace(state, members=(*state.members[:3], replace(d, left=True), e))
    assert AddressBook.from_state(gone).ids == {*IDS.values(), e.ledger_id}
    assert AddressBook.from_state(gone).faults.n == 4, "the current round's validators"
    members = next_round_members(gone.members)
    current = replace(state.current, members=members)
    assert AddressBook.from_state(replace(gone, current=current)).ids == {
        *IDS.values(),
        e.ledger_id,
    } - {d.ledger_id}
    before = replace(gone, current=current, previous=state.current)
    assert AddressBook.from_state(before).ids == {*IDS.values(), e.ledger_id}
    banned = replace(state, members=(*state.members[:3], replace(d, convicted=True)))
    assert "peer-d" in [peer.name for peer in AddressBook.from_state(banned).peers]
    after = replace(
        banned, current=replace(state.current, members=next_round_members(banned.members))
    )
    assert "peer-d" not in [peer.name for peer in AddressBook.from_state(after).peers]
    peer = AddressBook.from_state(gone).get("peer-e")
    assert peer is not None
    assert peer.dial_address == "5" * 40 + "@[fe80::1]:10"


# Sign state and stored chain


def test_a_sign_state_is_created_once_and_a_pending_key_replaces_a_lost_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def round_trip(*_: object) -> float:
        return 0.0

    keys: list[SigningKey] = []
    notices: list[str] = []

    async def main() -> None:
        engine = CometBftEngine(
            RUN,
            ME,
            tmp_path,
            identity=IDENTITY[ME],
            voting=VOTING[ME],
            notice=notices.append,
            rotated=lambda: keys,
        )
        engine._binary = Path("cometbft")
        engine._open_keys().close()
        await engine._prepare()
        assert not engine.home.is_fresh
        engine._open_keys().close()
        assert not notices
        for path in engine.home.folder.glob("signed-*.state"):
            path.unlink()
        with raises(StorageError, "sign-state-lost"):
            engine._open_keys()
        keys.append(SigningKey.derive(bytes(32), "new"))
        schedule = engine._open_keys()
        assert "until the members rotate" in notices[-1]
        engine.on_validator_updates(7, [ValidatorUpdate(keys[0].public, 1)])
        assert schedule.signer_at(9).state.last.slot == (8, 0, 3)
        schedule.close()

    monkeypatch.setattr(engine_module, "quorum_round_trip", round_trip)
    asyncio.run(main())


def engine_in(directory: Path) -> CometBftEngine:
    return CometBftEngine(
        RUN, ME, directory, identity=IDENTITY[ME], voting=VOTING[ME], notice=lambda _: None
    )


def test_no_sign_state_is_created_if_the_chain_log_has_blocks(tmp_path: Path) -> None:
    """The home directory is gone, and with it the record of what the key signed."""

    async def scenario() -> None:
        log = AppendLog(tmp_path / CHAIN_LOG)
        engine_in(tmp_path)._open_keys().close()
        shutil.rmtree(tmp_path / HOME_DIRNAME)
        log.append(b"a block")
        log.close()
        with raises(StorageError, "sign-state-lost"):
            engine_in(tmp_path)._open_keys()

    asyncio.run(scenario())


def test_has_no_chain_is_true_only_for_a_validator_without_complete_data(tmp_path: Path) -> None:
    embedded = replace(RUN, ledger=Ledger())
    first, *others = RUN.members
    silent = replace(first, validator=False)
    without = replace(RUN, members=(silent, *others))
    me = NAMES[0]
    assert has_no_chain(RUN, me, tmp_path)
    assert not has_no_chain(embedded, me, tmp_path)
    assert not has_no_chain(without, me, tmp_path), "it has no engine"
    home = CometBftHome(tmp_path / HOME_DIRNAME)
    home.create()
    assert has_no_chain(RUN, me, tmp_path)
    (home.data / BLOCK_STORE).mkdir()
    assert not has_no_chain(RUN, me, tmp_path)
    home.begin_state_sync()
    assert has_no_chain(RUN, me, tmp_path), "a partial store"


# Clock skew

HOUR = 3600.0


def engine_with_clock(
    directory: Path, patch: pytest.MonkeyPatch, offsets: list[float]
) -> tuple[CometBftEngine, list[str]]:
    """Return an engine that reads these clock offsets in turn, and a log of its starts."""
    started: list[str] = []

    async def readings(*_: object) -> list[ClockReading]:
        offset = offsets.pop(0) if len(offsets) > 1 else offsets[0]
        return [ClockReading(member, offset, 0.01) for member in RUN.members if member.name != ME]

    async def start() -> None:
        started.append("started")

    engine = CometBftEngine(
        RUN,
        ME,
        directory,
        identity=IDENTITY[ME],
        voting=VOTING[ME],
        notice=started.append,
    )
    patch.setattr(clock_skew, "read_clocks", readings)
    patch.setattr(engine_module, "find_binary", lambda: Path("/bin/true"))
    patch.setattr(engine_module, "CLOCK_SECONDS", 0.0)
    patch.setattr(engine_module, "listen_address", lambda *_: ("127.0.0.1", 0))
    patch.setattr(engine.process, "start", start)
    return engine, started


def test_a_skewed_clock_prevents_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        engine, started = engine_with_clock(tmp_path, monkeypatch, [HOUR])
        with raises(HaltError, "clock-skew") as caught:
            await engine.start()
        assert "3600 s behind" in str(caught.value)
        assert "timedatectl" in caught.value.hint
        assert started == []

    asyncio.run(main())


def test_only_current_voters_clocks_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [member for member in RUN.members if member.name != ME]
    asked: list[str] = []

    async def readings(others: Iterable[PeerAddress], *_: object) -> list[ClockReading]:
        asked.extend(peer.name for peer in others)
        return [ClockReading(peer, HOUR, 0.01) for peer in others]

    async def main() -> None:
        engine, _ = engine_with_clock(tmp_path, monkeypatch, [0.0])
        monkeypatch.setattr(clock_skew, "read_clocks", readings)
        voter, former = (PeerAddress.from_member(members[i], votes=i == 0) for i in range(2))
        stays = AddressBook((voter, former))
        engine._members = lambda: stays
        with raises(HaltError, "clock-skew"):
            await engine._check_clock()

    asyncio.run(main())
    assert asked == [members[0].name]


def test_a_clock_that_drifts_during_the_run_halts_the_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        engine, started = engine_with_clock(tmp_path, monkeypatch, [0.1, 0.1, HOUR])
        await engine.start()
        assert started == ["started"]
        with raises(HaltError, "clock-skew"):
            async with asyncio.timeout(30.0):
                await asyncio.shield(engine.process.failed)
        await engine.stop()

    asyncio.run(main())
