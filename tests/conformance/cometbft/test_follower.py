"""The block follower verifies and logs what CometBFT returns, and resumes after a restart."""

import asyncio
import copy
from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from kvstore_chain import genesis_of

from checks import raises
from cometbft_chain import ChainBuilder
from torchbft.cometbft.protocol.checks import Genesis
from torchbft.cometbft.protocol.messages import (
    ChainRecord,
    CometValidator,
    Timestamp,
    decode_record,
)
from torchbft.cometbft.rpc.responses import (
    parse_commit,
    parse_heights,
    parse_record,
    parse_time,
    parse_validators,
)
from torchbft.cometbft.sync.block_follower import (
    BLOCKS_PER_BATCH,
    MAX_FAILED_BACKFILLS,
    BlockFollower,
    PeerBlockSource,
)
from torchbft.primitives.errors import CorruptLogError, DecodeError, TorchbftError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.storage.wal import AppendLog, read_log

CHAIN_ID = "chain-qgplkr"


class RecordedRpc:
    """Replays responses up to ``head``. ``edit`` tampers with them; height ``fail_at`` raises."""

    def __init__(self, recorded: dict[str, Any], head: int, first: int = 1) -> None:
        self.genesis = genesis_of(recorded)
        self.recorded, self.head, self.first = recorded["heights"], head, first
        self.edit: Callable[[str, int, Any], None] = lambda method, height, answer: None
        self.fail_at = 0
        self.asked: list[int] = []

    async def status(self) -> Any:
        return {
            "sync_info": {
                "latest_block_height": str(self.head),
                "earliest_block_height": str(self.first),
            }
        }

    async def _respond(self, method: str, height: int) -> Any:
        turn = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(turn.set_result, None)
        await turn  # yield to other tasks, as a socket read would
        if height == self.fail_at:
            raise TorchbftError("CometBFT does not answer")
        answer = copy.deepcopy(self.recorded[str(height)][method])
        self.edit(method, height, answer)
        return answer

    async def blocks(self, first: int, last: int) -> tuple[list[Any], Any]:
        heights = range(first, last + 1)
        self.asked += heights
        return [await self._respond("block", h) for h in heights], await self._respond(
            "commit", last
        )

    async def validators(self, height: int) -> Any:
        return await self._respond("validators", height)


def make_follower(folder: Path, rpc: RecordedRpc, **changes: Any) -> BlockFollower:
    """Create a follower whose genesis is the recorded one with ``changes`` applied."""
    return BlockFollower(folder / "chain.log", rpc, replace(rpc.genesis, **changes))


def heights(path: Path) -> list[int]:
    return [decode_record(data).header.height for data in read_log(path)]


async def follow_once(path: Path, rpc: RecordedRpc, seen: list[ChainRecord] | None = None) -> int:
    """Open a follower, catch up and close it. Return the number of heights appended."""
    follower = BlockFollower(path, rpc, rpc.genesis, (seen if seen is not None else []).append)
    try:
        return await follower.catch_up()
    finally:
        await follower.close(5.0) if not rpc.fail_at else None


def test_the_whole_chain_is_written_and_read_back(
    recorded: dict[str, Any], chain: tuple[ChainRecord, ...], tmp_path: Path
) -> None:
    seen: list[ChainRecord] = []
    rpc = RecordedRpc(recorded, 28)
    assert asyncio.run(follow_once(tmp_path / "chain.log", rpc, seen)) == 28
    assert tuple(map(decode_record, read_log(tmp_path / "chain.log"))) == chain == tuple(seen)


def test_a_restart_resumes_at_the_end_of_the_log(recorded: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "chain.log"
    rpc = RecordedRpc(recorded, 9)
    assert asyncio.run(follow_once(path, rpc)) == 9
    assert asyncio.run(follow_once(path, rpc)) == 0
    rpc.head = 20
    assert asyncio.run(follow_once(path, rpc)) == 11
    assert heights(path) == list(range(1, 21)) == rpc.asked


def test_a_torn_last_record_is_fetched_again(recorded: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "chain.log"
    rpc = RecordedRpc(recorded, 12)
    asyncio.run(follow_once(path, rpc))
    path.write_bytes(path.read_bytes()[:-40])
    rpc.head = 14
    assert asyncio.run(follow_once(path, rpc)) == 3
    assert heights(path) == list(range(1, 15))


def test_an_rpc_failure_loses_no_blocks(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def scenario() -> None:
        rpc = RecordedRpc(recorded, 20)
        follower = make_follower(tmp_path, rpc)
        rpc.fail_at = 10
        with pytest.raises(TorchbftError, match="does not answer"):
            await follower.catch_up()
        assert follower.height == BLOCKS_PER_BATCH == 8
        rpc.fail_at = 0
        assert await follower.catch_up() == 12
        await follower.close(5.0)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == list(range(1, 21))


def test_closing_fetches_the_remaining_blocks(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def scenario() -> None:
        rpc = RecordedRpc(recorded, 3)
        follower = make_follower(tmp_path, rpc)
        await follower.catch_up()
        rpc.head = 5
        await follower.close(5.0)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == [1, 2, 3, 4, 5]


def test_concurrent_calls_write_each_height_once(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def scenario() -> None:
        follower = make_follower(tmp_path, RecordedRpc(recorded, 8))
        done = await asyncio.gather(follower.catch_up(), follower.catch_up())
        assert sorted(done) == [0, 8]
        await follower.close(5.0)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == list(range(1, 9))


def test_state_sync_leaves_a_gap_in_the_log(recorded: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "chain.log"
    assert asyncio.run(follow_once(path, RecordedRpc(recorded, 4))) == 4
    assert asyncio.run(follow_once(path, RecordedRpc(recorded, 12, first=9))) == 4
    assert heights(path) == [1, 2, 3, 4, 9, 10, 11, 12]


def peer_source(*logs: list[bytes]) -> PeerBlockSource:
    """Return a source of peers with these logs, each of which serves two records per request."""

    async def have(height: int) -> AsyncGenerator[list[bytes]]:
        for log in logs:
            yield log[height - 1 : height + 1]

    return have


def test_a_gap_is_backfilled_from_other_members(
    recorded: dict[str, Any], chain: tuple[ChainRecord, ...], tmp_path: Path
) -> None:
    """Two peers serve invalid records, and a log with a gap serves nothing."""
    theirs = [encode(record) for record in chain]
    changed = [encode(msgspec.structs.replace(record, txs=(b"another",))) for record in chain]

    async def scenario() -> None:
        gap = make_follower(tmp_path, RecordedRpc(recorded, 12, first=9))
        assert list(gap.records_from(0)) == []
        await gap.catch_up()
        assert list(gap.records_from(1)) == list(gap.records_from(9)) == []
        await gap.close(5.0)

        rpc = RecordedRpc(recorded, 28, first=20)
        (tmp_path / "whole").mkdir()
        path = tmp_path / "whole" / "chain.log"
        source = peer_source([], changed, [b"noise"] * 28, theirs[9:], theirs)
        follower = BlockFollower(path, rpc, rpc.genesis, others=source)
        assert await follower.catch_up() == 28
        assert min(rpc.asked) >= 20
        assert list(follower.records_from(1)) == theirs
        assert list(follower.records_from(27)) == theirs[26:]
        assert list(follower.records_from(29)) == []
        await follower.close(5.0)
        assert tuple(map(decode_record, read_log(path))) == chain

    asyncio.run(scenario())


def test_backfill_gives_up_after_repeated_failures(
    recorded: dict[str, Any], chain: tuple[ChainRecord, ...], tmp_path: Path
) -> None:
    log: list[bytes] = []
    rpc = RecordedRpc(recorded, 12, first=9)

    async def scenario() -> None:
        follower = BlockFollower(tmp_path / "chain.log", rpc, rpc.genesis, others=peer_source(log))
        for _ in range(MAX_FAILED_BACKFILLS):
            assert await follower.catch_up() == 0
        log.extend(encode(record) for record in chain[:4])
        assert await follower.catch_up() == 4
        for _ in range(MAX_FAILED_BACKFILLS - 1):
            assert await follower.catch_up() == 0
        assert await follower.catch_up() == 4
        await follower.close(5.0)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == [1, 2, 3, 4, 9, 10, 11, 12]


SETS_CHANGE = 16
"""A height at which the validator set changes, so that the follower requests it."""


@pytest.mark.parametrize(
    ("method", "path", "value", "expected_text"),
    [
        ("block", "block.header.app_hash", "00", "another block"),
        ("block", "block.header.height", "9", "wrong height 9"),
        ("block", "block.data.txs", [], "transactions"),
        ("commit", "signed_header.commit.round", 4, "invalid signature"),
        ("after", "block.last_commit.round", 4, "invalid signature"),
        ("validators", "validators.0.voting_power", "11", "validators"),
        ("validators", "total", "5", "4 of 5 validators"),
        ("validators", "validators.0.pub_key.type", "tendermint/PubKeySecp256k1", "Ed25519"),
        ("block", "block.header.chain_id", "chain-other", "wrong chain id"),
    ],
)
def test_an_invalid_response_is_not_written(
    recorded: dict[str, Any], tmp_path: Path, method: str, path: str, value: Any, expected_text: str
) -> None:
    """``after`` edits the commit in the next block. ``commit`` is requested only for the head."""
    at = SETS_CHANGE if method == "validators" else 5
    edited = ("block", at + 1) if method == "after" else (method, at)

    def edit(asked: str, height: int, answer: Any) -> None:
        if (asked, height) == edited:
            *steps, last = [int(s) if s.isdigit() else s for s in path.split(".")]
            for step in steps:
                answer = answer[step]
            answer[last] = value

    async def scenario() -> None:
        rpc = RecordedRpc(recorded, at if method == "commit" else at + 3)
        rpc.edit = edit
        follower = make_follower(tmp_path, rpc)
        with pytest.raises(DecodeError, match=expected_text):
            await follower.catch_up()
        assert follower.height == at - 1
        rpc.edit, rpc.head = lambda method, height, answer: None, at + 3
        await follower.close(5.0)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == list(range(1, at + 4))


def test_logged_evidence_is_reported_again_after_a_restart(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    """The peer may have crashed between logging the block and reporting its evidence."""
    rpc = RecordedRpc(recorded, 15)
    asyncio.run(follow_once(tmp_path / "chain.log", rpc))
    rpc.head = 17
    seen: list[ChainRecord] = []
    asyncio.run(follow_once(tmp_path / "chain.log", rpc, seen))
    assert [record.header.height for record in seen] == [14, 16, 17]


def test_an_unknown_kind_of_evidence_is_reported(recorded: dict[str, Any], tmp_path: Path) -> None:
    def edit(method: str, height: int, answer: Any) -> None:
        if (method, height) == ("block", 14):
            kind = "tendermint/FutureEvidence"
            answer["block"]["evidence"]["evidence"][0]["type"] = kind

    rpc = RecordedRpc(recorded, 15)
    rpc.edit = edit
    with raises(DecodeError, "unsupported-evidence") as caught:
        asyncio.run(follow_once(tmp_path / "chain.log", rpc))
    assert "FutureEvidence" in str(caught.value)
    assert caught.value.code == "unsupported-evidence"
    assert heights(tmp_path / "chain.log") == list(range(1, 14))


def test_blocks_that_do_not_extend_the_log_are_rejected(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    """This happens if CometBFT's data directory was wiped and it started a new chain."""
    key = SigningKey.derive(bytes(32), "another")
    start = Timestamp(1_700_000_000, 0)
    genesis = Genesis(CHAIN_ID, start, (CometValidator(key.public, 10),), bytes(32), b"")
    maker = ChainBuilder(genesis, [key])
    log = AppendLog(tmp_path / "chain.log")
    for _ in range(4):
        log.append(encode(maker.block()))
    log.close()
    rpc = RecordedRpc(recorded, 8)
    rpc.genesis = genesis
    with pytest.raises(DecodeError, match="block 5"):
        asyncio.run(follow_once(tmp_path / "chain.log", rpc))
    assert heights(tmp_path / "chain.log") == [1, 2, 3, 4]


def test_blocks_of_another_chain_are_rejected(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def scenario() -> None:
        follower = make_follower(tmp_path, RecordedRpc(recorded, 8), chain_id="another")
        with raises(DecodeError, "invalid-block") as caught:
            await follower.close(5.0)
        assert CHAIN_ID in str(caught.value)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == []


def test_a_foreign_log_is_not_appended_to(recorded: dict[str, Any], tmp_path: Path) -> None:
    log = AppendLog(tmp_path / "chain.log")
    log.append(b"something else")
    log.close()
    with pytest.raises(CorruptLogError, match="record 0 "):
        make_follower(tmp_path, RecordedRpc(recorded, 8))


@pytest.mark.parametrize(
    ("change", "expected_text"),
    [
        ({"time": Timestamp(1_700_000_000, 0)}, "genesis time"),
        ({"consensus_hash": bytes(32)}, "consensus parameters"),
        ({"app_hash": bytes(32)}, "application hash"),
        ({"validators": (CometValidator(bytes(32), 10),)}, "validators"),
    ],
)
def test_a_chain_with_another_genesis_is_rejected(
    recorded: dict[str, Any], tmp_path: Path, change: dict[str, Any], expected_text: str
) -> None:
    """A valid chain with the same id is rejected, whether it comes from CometBFT or the log."""

    async def scenario() -> None:
        follower = make_follower(tmp_path, RecordedRpc(recorded, 8), **change)
        with pytest.raises(DecodeError, match=f"block 1: .*{expected_text}"):
            await follower.close(5.0)

    asyncio.run(scenario())
    assert heights(tmp_path / "chain.log") == []
    asyncio.run(follow_once(tmp_path / "chain.log", RecordedRpc(recorded, 2)))
    with pytest.raises(
        CorruptLogError, match=f"record 0 belongs to another run: .*{expected_text}"
    ):
        make_follower(tmp_path, RecordedRpc(recorded, 8), **change)
    log = AppendLog(tmp_path / "later.log")
    log.append(list(read_log(tmp_path / "chain.log"))[1])
    log.close()
    (tmp_path / "later.log").replace(tmp_path / "chain.log")
    assert make_follower(tmp_path, RecordedRpc(recorded, 8), **change).height == 2, (
        "after a snapshot"
    )


def corrupt(answer: Any, random: Random) -> None:
    """Replace a random element of a JSON value with something unexpected."""
    junk = [None, "", "zz", -1, 2**70, 1.5, [], {}, "\ud800", True, "9" * 19, "9" * 40, b"x"]
    here = answer
    while True:
        keys = list(here) if isinstance(here, dict) else list(range(len(here)))
        key = random.choice(keys)
        inner = here[key]
        if not isinstance(inner, dict | list) or not inner or random.random() < 0.15:
            here[key] = random.choice(junk)
            return
        here = inner


@pytest.mark.parametrize("seed", range(5))
def test_corrupted_responses_parse_or_raise_decode_error(
    recorded: dict[str, Any], seed: int
) -> None:
    random = Random(seed)
    rejected = 0
    for _ in range(150):
        responses = copy.deepcopy(recorded["heights"][str(random.choice([5, 14, 20]))])
        corrupt(responses[random.choice(["block", "commit", "validators"])], random)
        try:
            record, data = parse_record(
                responses["block"],
                parse_commit(responses["commit"]),
                parse_validators(responses["validators"]),
            )
        except DecodeError:
            rejected += 1
            continue
        assert decode_record(data) == record
    assert rejected > 30


@pytest.mark.parametrize(
    ("text", "seconds", "nanos"),
    [
        ("1970-01-01T00:00:00Z", 0, 0),
        ("0001-01-01T00:00:00Z", -62_135_596_800, 0),
        ("2026-12-01T13:37:44.81425Z", 1_796_132_264, 814_250_000),
        ("2026-12-01T13:37:44.000000001Z", 1_796_132_264, 1),
        ("9999-12-31T23:59:59.999999999Z", 253_402_300_799, 999_999_999),
    ],
)
def test_valid_timestamps_are_parsed(text: str, seconds: int, nanos: int) -> None:
    assert parse_time(text) == Timestamp(seconds, nanos)


@pytest.mark.parametrize(
    "text",
    ["", "now", "2026-12-01", "2026-13-01T00:00:00Z", "2026-12-01T00:00:00+01:00",
     "2026-12-01T00:00:00.0000000001Z", "0000-01-01T00:00:00Z", "٢026-12-01T00:00:00Z"],
)  # fmt: skip
def test_invalid_timestamps_are_rejected(text: str) -> None:
    with pytest.raises(DecodeError):
        parse_time(text)


@pytest.mark.parametrize("status", [None, {}, {"sync_info": {"latest_block_height": 5}}, [1]])
def test_a_malformed_status_is_rejected(status: object) -> None:
    with pytest.raises(DecodeError):
        parse_heights(status)
