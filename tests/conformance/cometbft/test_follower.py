"""The follower writes what the engine answers, resumes where it stopped, and believes nothing."""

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
from torchbft.protocols.cometbft.checks import Genesis
from torchbft.protocols.cometbft.messages import (
    ChainRecord,
    CometValidator,
    Timestamp,
    decode_record,
)
from torchbft.sim.cometbft_chain import ChainBuilder
from torchbft.storage.wal import AppendLog, read_log

CHAIN_ID = "chain-qgplkr"


class Replies:
    """Answers as recorded, up to ``head``; ``edit`` changes them, ``fail_at`` is a dead engine."""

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

    async def _told(self, method: str, height: int) -> Any:
        turn = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(turn.set_result, None)
        await turn  # others have theirs, as over a socket
        if height == self.fail_at:
            raise TorchbftError("the engine does not answer")
        answer = copy.deepcopy(self.recorded[str(height)][method])
        self.edit(method, height, answer)
        return answer

    async def blocks(self, first: int, last: int) -> tuple[list[Any], Any]:
        heights = range(first, last + 1)
        self.asked += heights
        return [await self._told("block", h) for h in heights], await self._told("commit", last)

    async def validators(self, height: int) -> Any:
        return await self._told("validators", height)


def followed_by(folder: Path, replies: Replies, **changes: Any) -> BlockFollower:
    """A follower of a chain with this genesis, but for ``changes``."""
    return BlockFollower(folder / "chain.log", replies, replace(replies.genesis, **changes))


def heights(path: Path) -> list[int]:
    return [decode_record(data).header.height for data in read_log(path)]


async def followed(path: Path, replies: Replies, seen: list[ChainRecord] | None = None) -> int:
    """Open, catch up, close; gives how many heights were appended."""
    follower = BlockFollower(
        path, replies, replies.genesis, (seen if seen is not None else []).append
    )
    try:
        return await follower.catch_up()
    finally:
        await follower.close(5.0) if not replies.fail_at else None


def test_the_whole_chain_is_written_and_read_back(
    recorded: dict[str, Any], chain: tuple[ChainRecord, ...], tmp_path: Path
) -> None:
    seen: list[ChainRecord] = []
    replies = Replies(recorded, 28)
    assert asyncio.run(followed(tmp_path / "chain.log", replies, seen)) == 28
    assert tuple(map(decode_record, read_log(tmp_path / "chain.log"))) == chain == tuple(seen)


def test_a_restart_goes_on_where_the_log_ends(recorded: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "chain.log"
    replies = Replies(recorded, 9)
    assert asyncio.run(followed(path, replies)) == 9
    assert asyncio.run(followed(path, replies)) == 0
    replies.head = 20
    assert asyncio.run(followed(path, replies)) == 11
    assert heights(path) == list(range(1, 21)) == replies.asked


def test_a_gap_from_a_crash_is_refilled_at_start(recorded: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "chain.log"
    replies = Replies(recorded, 12)
    asyncio.run(followed(path, replies))
    path.write_bytes(path.read_bytes()[:-40])
    replies.head = 14
    assert asyncio.run(followed(path, replies)) == 3
    assert heights(path) == list(range(1, 15))


def test_an_engine_that_dies_in_between_costs_nothing(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    async def story() -> None:
        replies = Replies(recorded, 20)
        follower = followed_by(tmp_path, replies)
        replies.fail_at = 10
        with pytest.raises(TorchbftError, match="does not answer"):
            await follower.catch_up()
        assert follower.height == BLOCKS_PER_BATCH == 8
        replies.fail_at = 0
        assert await follower.catch_up() == 12
        await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == list(range(1, 21))


def test_closing_fetches_the_last_commit_first(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def story() -> None:
        replies = Replies(recorded, 3)
        follower = followed_by(tmp_path, replies)
        await follower.catch_up()
        replies.head = 5
        await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == [1, 2, 3, 4, 5]


def test_two_calls_at_once_write_each_height_once(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def story() -> None:
        follower = followed_by(tmp_path, Replies(recorded, 8))
        done = await asyncio.gather(follower.catch_up(), follower.catch_up())
        assert sorted(done) == [0, 8]
        await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == list(range(1, 9))


def test_an_engine_that_started_from_a_snapshot(recorded: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "chain.log"
    assert asyncio.run(followed(path, Replies(recorded, 4))) == 4
    assert asyncio.run(followed(path, Replies(recorded, 12, first=9))) == 4
    assert heights(path) == [1, 2, 3, 4, 9, 10, 11, 12]


def others(*logs: list[bytes]) -> PeerBlockSource:
    """Members with these records, of which each gives two at a time."""

    async def have(height: int) -> AsyncGenerator[list[bytes], None]:
        for log in logs:
            yield log[height - 1 : height + 1]

    return have


def test_what_the_engine_never_had_comes_from_other_members(
    recorded: dict[str, Any], chain: tuple[ChainRecord, ...], tmp_path: Path
) -> None:
    """Two of them lie, and one has a log with a gap, of which it gives nothing."""
    theirs = [encode(record) for record in chain]
    changed = [encode(msgspec.structs.replace(record, txs=(b"another",))) for record in chain]

    async def story() -> None:
        gap = followed_by(tmp_path, Replies(recorded, 12, first=9))
        assert list(gap.records_from(0)) == []
        await gap.catch_up()
        assert list(gap.records_from(1)) == list(gap.records_from(9)) == []
        await gap.close(5.0)

        replies = Replies(recorded, 28, first=20)
        (tmp_path / "whole").mkdir()
        path = tmp_path / "whole" / "chain.log"
        having = others([], changed, [b"noise"] * 28, theirs[9:], theirs)
        follower = BlockFollower(path, replies, replies.genesis, others=having)
        assert await follower.catch_up() == 28
        assert min(replies.asked) >= 20
        assert list(follower.records_from(1)) == theirs
        assert list(follower.records_from(27)) == theirs[26:]
        assert list(follower.records_from(29)) == []
        await follower.close(5.0)
        assert tuple(map(decode_record, read_log(path))) == chain

    asyncio.run(story())


def test_a_log_waits_for_the_blocks_before_it_but_not_for_ever(
    recorded: dict[str, Any], chain: tuple[ChainRecord, ...], tmp_path: Path
) -> None:
    log: list[bytes] = []
    replies = Replies(recorded, 12, first=9)

    async def story() -> None:
        follower = BlockFollower(
            tmp_path / "chain.log", replies, replies.genesis, others=others(log)
        )
        for _ in range(MAX_FAILED_BACKFILLS):
            assert await follower.catch_up() == 0
        log.extend(encode(record) for record in chain[:4])
        assert await follower.catch_up() == 4
        for _ in range(MAX_FAILED_BACKFILLS - 1):
            assert await follower.catch_up() == 0
        assert await follower.catch_up() == 4
        await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == [1, 2, 3, 4, 9, 10, 11, 12]


SETS_CHANGE = 16
"""A height before which the validators of the recorded chain changed: the set is asked for then."""


@pytest.mark.parametrize(
    ("method", "path", "value", "says"),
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
def test_a_false_answer_is_not_written(
    recorded: dict[str, Any], tmp_path: Path, method: str, path: str, value: Any, says: str
) -> None:
    """``after`` is the next block, which holds the commit; only the last one's is asked for."""
    at = SETS_CHANGE if method == "validators" else 5
    edited = ("block", at + 1) if method == "after" else (method, at)

    def edit(asked: str, height: int, answer: Any) -> None:
        if (asked, height) == edited:
            *steps, last = [int(s) if s.isdigit() else s for s in path.split(".")]
            for step in steps:
                answer = answer[step]
            answer[last] = value

    async def story() -> None:
        replies = Replies(recorded, at if method == "commit" else at + 3)
        replies.edit = edit
        follower = followed_by(tmp_path, replies)
        with pytest.raises(DecodeError, match=says):
            await follower.catch_up()
        assert follower.height == at - 1
        replies.edit, replies.head = lambda method, height, answer: None, at + 3
        await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == list(range(1, at + 4))


def test_evidence_of_before_a_restart_is_told_again(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    """The peer may have died between the log and what it says of a liar."""
    replies = Replies(recorded, 15)
    asyncio.run(followed(tmp_path / "chain.log", replies))
    replies.head = 17
    seen: list[ChainRecord] = []
    asyncio.run(followed(tmp_path / "chain.log", replies, seen))
    assert [record.header.height for record in seen] == [14, 16, 17]


def test_evidence_of_a_kind_that_takes_more_than_f_liars(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    def edit(method: str, height: int, answer: Any) -> None:
        if (method, height) == ("block", 14):
            kind = "tendermint/LightClientAttackEvidence"
            answer["block"]["evidence"]["evidence"][0]["type"] = kind

    replies = Replies(recorded, 15)
    replies.edit = edit
    with pytest.raises(DecodeError, match="LightClientAttack") as caught:
        asyncio.run(followed(tmp_path / "chain.log", replies))
    assert caught.value.code == "unsupported-evidence"
    assert heights(tmp_path / "chain.log") == list(range(1, 14))


def test_an_engine_that_goes_on_from_other_blocks(recorded: dict[str, Any], tmp_path: Path) -> None:
    """As one whose home folder was emptied: each block holds by itself, and none follows ours."""
    key = SigningKey.derive(bytes(32), "another")
    start = Timestamp(1_700_000_000, 0)
    genesis = Genesis(CHAIN_ID, start, (CometValidator(key.public, 10),), bytes(32), b"")
    maker = ChainBuilder(genesis, [key])
    log = AppendLog(tmp_path / "chain.log")
    for _ in range(4):
        log.append(encode(maker.block()))
    log.close()
    replies = Replies(recorded, 8)
    replies.genesis = genesis
    with pytest.raises(DecodeError, match="block 5"):
        asyncio.run(followed(tmp_path / "chain.log", replies))
    assert heights(tmp_path / "chain.log") == [1, 2, 3, 4]


def test_another_chains_engine_at_the_port(recorded: dict[str, Any], tmp_path: Path) -> None:
    async def story() -> None:
        follower = followed_by(tmp_path, Replies(recorded, 8), chain_id="another")
        with pytest.raises(DecodeError, match="wrong chain id"):
            await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == []


def test_a_log_of_something_else_is_not_appended_to(
    recorded: dict[str, Any], tmp_path: Path
) -> None:
    log = AppendLog(tmp_path / "chain.log")
    log.append(b"something else")
    log.close()
    with pytest.raises(CorruptLogError, match="record 0 "):
        followed_by(tmp_path, Replies(recorded, 8))


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"time": Timestamp(1_700_000_000, 0)}, "genesis time"),
        ({"consensus_hash": bytes(32)}, "consensus parameters"),
        ({"app_hash": bytes(32)}, "application hash"),
        ({"validators": (CometValidator(bytes(32), 10),)}, "validators"),
    ],
)
def test_a_chain_that_starts_from_another_genesis(
    recorded: dict[str, Any], tmp_path: Path, change: dict[str, Any], says: str
) -> None:
    """It holds by itself, under the same name; neither an engine's is taken over nor a log's."""

    async def story() -> None:
        follower = followed_by(tmp_path, Replies(recorded, 8), **change)
        with pytest.raises(DecodeError, match=f"block 1: .*{says}"):
            await follower.close(5.0)

    asyncio.run(story())
    assert heights(tmp_path / "chain.log") == []
    asyncio.run(followed(tmp_path / "chain.log", Replies(recorded, 2)))
    with pytest.raises(CorruptLogError, match=f"record 0 belongs to another run: .*{says}"):
        followed_by(tmp_path, Replies(recorded, 8), **change)
    log = AppendLog(tmp_path / "later.log")
    log.append(list(read_log(tmp_path / "chain.log"))[1])
    log.close()
    (tmp_path / "later.log").replace(tmp_path / "chain.log")
    assert followed_by(tmp_path, Replies(recorded, 8), **change).height == 2, "after a snapshot"


def damaged(answer: Any, random: Random) -> None:
    """Put something that nobody expects somewhere into a JSON value."""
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
def test_reading_answers_is_total(recorded: dict[str, Any], seed: int) -> None:
    random = Random(seed)
    refused = 0
    for _ in range(150):
        told = copy.deepcopy(recorded["heights"][str(random.choice([5, 14, 20]))])
        damaged(told[random.choice(["block", "commit", "validators"])], random)
        try:
            record, data = parse_record(
                told["block"], parse_commit(told["commit"]), parse_validators(told["validators"])
            )
        except DecodeError:
            refused += 1
            continue
        assert decode_record(data) == record
    assert refused > 30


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
def test_times(text: str, seconds: int, nanos: int) -> None:
    assert parse_time(text) == Timestamp(seconds, nanos)


@pytest.mark.parametrize(
    "text",
    ["", "now", "2026-12-01", "2026-13-01T00:00:00Z", "2026-12-01T00:00:00+01:00",
     "2026-12-01T00:00:00.0000000001Z", "0000-01-01T00:00:00Z", "٢026-12-01T00:00:00Z"],
)  # fmt: skip
def test_what_is_no_time(text: str) -> None:
    with pytest.raises(DecodeError):
        parse_time(text)


@pytest.mark.parametrize("status", [None, {}, {"sync_info": {"latest_block_height": 5}}, [1]])
def test_a_status_that_says_nothing(status: object) -> None:
    with pytest.raises(DecodeError):
        parse_heights(status)
