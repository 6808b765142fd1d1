"""Key rotation: exactly one of a member's keys signs each height, across any crash."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from checks import raises
from comet_run import CHAIN, NAMES, VOTING, proposal, vote
from torchbft.cometbft.privval.key_schedule import SCHEDULE_FILE, KeySchedule
from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.cometbft.privval.signer import PRECOMMIT, PREVOTE
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.protocol.messages import address_of
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.keys import SigningKey
from torchbft.storage import fsync as durable

FIRST = VOTING[NAMES[0]]
SECOND, THIRD, FOREIGN = (SigningKey.derive(bytes(32), name) for name in ("2", "3", "foreign"))
BLOCK = 7
"""This block rotates FIRST to SECOND, which signs from two heights later."""
CHANGE = (ValidatorUpdate(FIRST.public, 0), ValidatorUpdate(SECOND.public, 1))


class KeyHolder:
    """A member's key schedule, and the height that its application has committed."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.height = directory / "cometbft", BLOCK - 1
        self.directory.mkdir()
        self.keys = [SECOND]
        SignState.create(state_path(self.directory, FIRST.public), FIRST.public, CHAIN)
        self.schedule = self.open()

    def open(self) -> KeySchedule:
        self.schedule = KeySchedule(
            self.directory, CHAIN, FIRST, lambda: self.keys, lambda: self.height
        )
        return self.schedule

    def restarted(self) -> KeySchedule:
        self.schedule.close()
        return self.open()

    def public_key(self) -> bytes:
        """Return the key that CometBFT is given."""
        request = pb.Message(pub_key_request=pb.PubKeyRequest(chain_id=CHAIN))
        return self.schedule.answer(request).pub_key_response.pub_key.ed25519

    def signer(self, request: pb.Message) -> bytes | str:
        """Return the key that signs a request, or the error message."""
        answer = self.schedule.answer(request)
        vote_, proposal_ = answer.signed_vote_response, answer.signed_proposal_response
        error = vote_.error.description or proposal_.error.description
        assert bool(error) != bool(vote_.vote.signature or proposal_.proposal.signature)
        height = (
            request.sign_vote_request.vote.height or request.sign_proposal_request.proposal.height
        )
        return str(error) or self.schedule.signer_at(height).state.last.public


@pytest.fixture
def member(tmp_path: Path) -> Iterator[KeyHolder]:
    made = KeyHolder(tmp_path)
    yield made
    made.schedule.close()


def cast_by(key: SigningKey, request: pb.Message) -> pb.Message:
    """Mark a vote request as coming from an engine that believes it has this key."""
    request.sign_vote_request.vote.validator_address = address_of(key.public)
    return request


def test_a_rotated_key_signs_from_the_height_at_which_it_takes_effect(member: KeyHolder) -> None:
    assert member.public_key() == FIRST.public
    assert member.signer(cast_by(FIRST, vote(PREVOTE, BLOCK))) == FIRST.public
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    for member.height in (BLOCK - 1, BLOCK):
        assert member.public_key() == FIRST.public
    assert member.signer(cast_by(FIRST, vote(PRECOMMIT, BLOCK + 1))) == FIRST.public
    member.height = BLOCK + 1
    assert member.public_key() == member.schedule.reported_key == SECOND.public
    assert member.signer(cast_by(SECOND, vote(PREVOTE, BLOCK + 2))) == SECOND.public
    assert member.signer(proposal(BLOCK + 3)) == SECOND.public
    assert "precedes" in str(member.signer(proposal(BLOCK + 1))), (
        "the old key keeps its signing state"
    )
    assert not member.schedule.pending_keys()


def test_no_height_is_signed_by_two_keys(member: KeyHolder) -> None:
    """That holds even for an engine that has not asked for the new key yet."""
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    assert member.schedule.signer_at(BLOCK + 2).state.last.slot == (BLOCK + 1, 0, 3)
    for height, wrong in ((BLOCK + 1, SECOND), (BLOCK + 2, FIRST), (BLOCK + 3, FIRST)):
        assert "different key" in str(member.signer(cast_by(wrong, vote(PREVOTE, height))))
        assert member.schedule.signer_at(height).state.last.sequence == 0, "the slot is not used up"


def test_replayed_blocks_change_nothing(member: KeyHolder) -> None:
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    terms, height = member.schedule.terms, BLOCK + 5
    assert member.signer(vote(PREVOTE, height)) == SECOND.public
    for again in (BLOCK, BLOCK + 90):
        member.restarted().on_validator_updates(again, CHANGE)
        assert member.schedule.terms == terms
        assert "precedes" in str(member.signer(vote(PREVOTE, height - 1)))


def test_foreign_and_missing_keys_start_no_term(member: KeyHolder) -> None:
    member.keys = []
    member.schedule.on_validator_updates(BLOCK, (*CHANGE, ValidatorUpdate(FOREIGN.public, 1)))
    assert [term.public for term in member.schedule.terms] == [FIRST.public]
    member.keys = [SECOND]
    member.schedule.on_validator_updates(BLOCK, [ValidatorUpdate(SECOND.public, 0)])
    assert member.schedule.pending_keys() == [SECOND.public], "power 0 starts no term"
    member.schedule.on_validator_updates(BLOCK + 9, [ValidatorUpdate(SECOND.public, 1)])
    assert member.schedule.signer_at(BLOCK + 10).state.last.public == FIRST.public
    assert member.schedule.signer_at(BLOCK + 11).state.last.public == SECOND.public


def test_several_rotations_are_scheduled_in_order(member: KeyHolder) -> None:
    member.keys = [SECOND, THIRD]
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    member.schedule.on_validator_updates(BLOCK + 4, [ValidatorUpdate(THIRD.public, 1)])
    member.restarted()
    found = [
        member.schedule.signer_at(height).state.last.public for height in range(BLOCK, BLOCK + 8)
    ]
    assert found == 2 * [FIRST.public] + 4 * [SECOND.public] + 2 * [THIRD.public]


# Crashes and loss


class Crash(BaseException):
    """Simulates the process dying."""


def dying_at(step: int, monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Crash at the n-th disk operation. Return a function that counts the operations."""
    counts = [0]

    def counted(real: Callable[..., object]) -> Callable[..., object]:
        def effect(*arguments: object, **named: object) -> object:
            counts[0] += 1
            if counts[0] == step:
                raise Crash
            return real(*arguments, **named)

        return effect

    for name in ("replace", "fsync", "open"):
        monkeypatch.setattr(os, name, counted(getattr(os, name)))
    return lambda: counts[0]


def test_one_key_signs_each_height_after_a_crash_at_any_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The block is decided but not committed, so CometBFT replays it."""
    step, died = 0, True
    while died:
        step, died = step + 1, False
        directory = tmp_path / str(step)
        directory.mkdir()
        member = KeyHolder(directory)
        with monkeypatch.context() as patched:
            dying_at(step, patched)
            try:
                member.schedule.on_validator_updates(BLOCK, CHANGE)
            except Crash:
                died = True
        member.restarted()
        assert member.public_key() == FIRST.public
        assert member.signer(cast_by(FIRST, vote(PRECOMMIT, BLOCK))) == FIRST.public
        member.restarted().on_validator_updates(BLOCK, CHANGE)
        member.height = BLOCK + 1
        assert member.public_key() == SECOND.public
        assert member.signer(cast_by(SECOND, vote(PREVOTE, BLOCK + 2))) == SECOND.public
        assert member.schedule.signer_at(BLOCK + 1).state.last.slot == (BLOCK, 0, 3)
        member.schedule.close()
    assert step > 8, "two files, each with open, sync, rename and directory sync"


def test_the_term_is_durable_before_the_block_is_committed(
    member: KeyHolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    sync = durable.sync_directory
    monkeypatch.setattr(
        durable, "sync_directory", lambda directory: steps.append("sync") or sync(directory)
    )
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    assert steps == ["sync", "sync"]


def test_a_used_key_is_not_reinitialized_after_the_home_is_lost(member: KeyHolder) -> None:
    """CometBFT replays the rotation, but the record of what the key signed since is gone."""
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    for path in member.directory.iterdir():
        path.unlink()
    member.height = 0
    member.restarted().on_validator_updates(BLOCK, CHANGE)
    assert member.schedule.pending_keys() == []
    for height in (1, BLOCK + 2):
        assert "missing" in str(member.signer(vote(PREVOTE, height)))


def test_a_fresh_key_signs_nothing_below_a_snapshot(member: KeyHolder) -> None:
    member.keys = [SECOND, THIRD]
    member.schedule.raise_floor(BLOCK + 90)
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    member.schedule.on_validator_updates(BLOCK + 100, [ValidatorUpdate(THIRD.public, 1)])
    for height in (BLOCK, BLOCK + 90):
        assert f"{BLOCK + 90}" in str(member.signer(vote(PREVOTE, height)))
    assert member.signer(vote(PREVOTE, BLOCK + 91)) == SECOND.public
    assert member.schedule.signer_at(BLOCK + 102).state.last.slot == (BLOCK + 101, 0, 3)
    member.schedule.raise_floor(BLOCK + 200)
    assert member.signer(vote(PREVOTE, BLOCK + 92)) == SECOND.public, (
        "a key with a history is unaffected"
    )


def test_a_missing_sign_state_or_key_signs_nothing(member: KeyHolder) -> None:
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    state_path(member.directory, SECOND.public).unlink()
    member.restarted()
    assert "missing" in str(member.signer(vote(PREVOTE, BLOCK + 2)))
    assert member.public_key() == FIRST.public, "the current key is still reported"
    member.keys = []
    assert "missing" in str(member.signer(vote(PREVOTE, BLOCK + 2)))
    assert member.signer(vote(PREVOTE, BLOCK)) == FIRST.public


@pytest.mark.parametrize("content", [b"", b"x" * 80])
def test_a_damaged_schedule_file_is_reported(member: KeyHolder, content: bytes) -> None:
    (member.directory.parent / SCHEDULE_FILE).write_bytes(content)
    with pytest.raises(StorageError, match=SCHEDULE_FILE):
        member.restarted()


def test_a_schedule_file_of_another_run_is_rejected(member: KeyHolder) -> None:
    member.schedule.on_validator_updates(BLOCK, CHANGE)
    with raises(StorageError, "wrong-run"):
        KeySchedule(member.directory, "0" * 40, FIRST)


def test_other_requests_work_without_a_sign_state(member: KeyHolder) -> None:
    state_path(member.directory, FIRST.public).unlink()
    ping = member.schedule.answer(pb.Message(ping_request=pb.Ping()))
    assert ping.WhichOneof("sum") == "ping_response"
    with pytest.raises(DecodeError):
        member.schedule.answer(pb.Message())
    foreign = pb.Message(pub_key_request=pb.PubKeyRequest(chain_id="other"))
    assert "chain ID" in member.schedule.answer(foreign).pub_key_response.error.description
    for height in (-5, 0, 2**62 + 1):
        assert isinstance(member.signer(vote(PREVOTE, height)), str)
