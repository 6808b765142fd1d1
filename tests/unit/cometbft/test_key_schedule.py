"""A member's voting keys in turn: which signs a height, whatever dies in between."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from comet_run import CHAIN, NAMES, VOTING, proposal, vote
from torchbft.cometbft.privval.key_schedule import TERMS, KeySchedule
from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.cometbft.privval.signer import PRECOMMIT, PREVOTE
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.cometbft.messages import address_of
from torchbft.storage import fsync as durable

FIRST = VOTING[NAMES[0]]
SECOND, THIRD, FOREIGN = (SigningKey.derive(bytes(32), name) for name in ("2", "3", "foreign"))
BLOCK = 7
"""It rotates FIRST to SECOND, which votes from the height after next."""
CHANGE = (ValidatorUpdate(FIRST.public, 0), ValidatorUpdate(SECOND.public, 1))


class Member:
    """A member's folder, and the height that its application has committed."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.height = folder / "cometbft", BLOCK - 1
        self.folder.mkdir()
        self.keys = [SECOND]
        SignState.create(state_path(self.folder, FIRST.public), FIRST.public, CHAIN)
        self.terms = self.open()

    def open(self) -> KeySchedule:
        self.terms = KeySchedule(self.folder, CHAIN, FIRST, lambda: self.keys, lambda: self.height)
        return self.terms

    def restarted(self) -> KeySchedule:
        self.terms.close()
        return self.open()

    def asked(self) -> bytes:
        """The key that the engine is told."""
        request = pb.Message(pub_key_request=pb.PubKeyRequest(chain_id=CHAIN))
        return self.terms.answer(request).pub_key_response.pub_key.ed25519

    def signer(self, request: pb.Message) -> bytes | str:
        """Whose signature a request gets, or why it gets none."""
        answer = self.terms.answer(request)
        vote_, proposal_ = answer.signed_vote_response, answer.signed_proposal_response
        told = vote_.error.description or proposal_.error.description
        assert bool(told) != bool(vote_.vote.signature or proposal_.proposal.signature)
        asked = (
            request.sign_vote_request.vote.height or request.sign_proposal_request.proposal.height
        )
        return str(told) or self.terms.at(asked).state.last.public


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    made = Member(tmp_path)
    yield made
    made.terms.close()


def by(key: SigningKey, request: pb.Message) -> pb.Message:
    """A request of an engine that takes this for its key."""
    request.sign_vote_request.vote.validator_address = address_of(key.public)
    return request


def test_a_rotated_key_signs_from_the_height_on_where_it_is_in_force(member: Member) -> None:
    assert member.asked() == FIRST.public
    assert member.signer(by(FIRST, vote(PREVOTE, BLOCK))) == FIRST.public
    member.terms.follow(BLOCK, CHANGE)
    for member.height in (BLOCK - 1, BLOCK):
        assert member.asked() == FIRST.public
    assert member.signer(by(FIRST, vote(PRECOMMIT, BLOCK + 1))) == FIRST.public
    member.height = BLOCK + 1
    assert member.asked() == member.terms.told == SECOND.public
    assert member.signer(by(SECOND, vote(PREVOTE, BLOCK + 2))) == SECOND.public
    assert member.signer(proposal(BLOCK + 3)) == SECOND.public
    assert "is before" in str(member.signer(proposal(BLOCK + 1))), "the old key knows its own slots"
    assert not member.terms.waiting()


def test_no_height_is_signed_by_two_keys(member: Member) -> None:
    """Not even one below the new key's first, or for an engine that has not asked again."""
    member.terms.follow(BLOCK, CHANGE)
    assert member.terms.at(BLOCK + 2).state.last.slot == (BLOCK + 1, 0, 3)
    for height, wrong in ((BLOCK + 1, SECOND), (BLOCK + 2, FIRST), (BLOCK + 3, FIRST)):
        assert "votes with another key" in str(member.signer(by(wrong, vote(PREVOTE, height))))
        assert member.terms.at(height).state.last.sequence == 0, "the slot is not used up"


def test_blocks_that_come_again_change_nothing(member: Member) -> None:
    member.terms.follow(BLOCK, CHANGE)
    terms, height = member.terms.terms, BLOCK + 5
    assert member.signer(vote(PREVOTE, height)) == SECOND.public
    for again in (BLOCK, BLOCK + 90):
        member.restarted().follow(again, CHANGE)
        assert member.terms.terms == terms
        assert "is before" in str(member.signer(vote(PREVOTE, height - 1)))


def test_keys_of_others_and_keys_that_are_not_there_begin_nothing(member: Member) -> None:
    member.keys = []
    member.terms.follow(BLOCK, (*CHANGE, ValidatorUpdate(FOREIGN.public, 1)))
    assert [term.public for term in member.terms.terms] == [FIRST.public]
    member.keys = [SECOND]
    member.terms.follow(BLOCK, [ValidatorUpdate(SECOND.public, 0)])
    assert member.terms.waiting() == [SECOND.public], "power 0 begins nothing"
    member.terms.follow(BLOCK + 9, [ValidatorUpdate(SECOND.public, 1)])
    assert member.terms.at(BLOCK + 10).state.last.public == FIRST.public
    assert member.terms.at(BLOCK + 11).state.last.public == SECOND.public


def test_several_rotations(member: Member) -> None:
    member.keys = [SECOND, THIRD]
    member.terms.follow(BLOCK, CHANGE)
    member.terms.follow(BLOCK + 4, [ValidatorUpdate(THIRD.public, 1)])
    member.restarted()
    found = [member.terms.at(height).state.last.public for height in range(BLOCK, BLOCK + 8)]
    assert found == 2 * [FIRST.public] + 4 * [SECOND.public] + 2 * [THIRD.public]


# --- crashes and loss -----------------------------------------------------------------------------


class Crash(BaseException):
    """The process dies here."""


def dying_at(step: int, monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Die at the n-th effect on the disk; gives how many there were."""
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


def test_whatever_survives_a_crash_one_key_signs_a_height(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The block is decided and not committed: the engine hands it over again."""
    step, died = 0, True
    while died:
        step, died = step + 1, False
        folder = tmp_path / str(step)
        folder.mkdir()
        member = Member(folder)
        with monkeypatch.context() as patched:
            dying_at(step, patched)
            try:
                member.terms.follow(BLOCK, CHANGE)
            except Crash:
                died = True
        member.restarted()
        assert member.asked() == FIRST.public
        assert member.signer(by(FIRST, vote(PRECOMMIT, BLOCK))) == FIRST.public
        member.restarted().follow(BLOCK, CHANGE)
        member.height = BLOCK + 1
        assert member.asked() == SECOND.public
        assert member.signer(by(SECOND, vote(PREVOTE, BLOCK + 2))) == SECOND.public
        assert member.terms.at(BLOCK + 1).state.last.slot == (BLOCK, 0, 3)
        member.terms.close()
    assert step > 8, "state and terms: each a file, its sync, its name, its folder's sync"


def test_the_term_is_durable_before_the_block_is_committed(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    sync = durable.sync_directory
    monkeypatch.setattr(
        durable, "sync_directory", lambda folder: steps.append("sync") or sync(folder)
    )
    member.terms.follow(BLOCK, CHANGE)
    assert steps == ["sync", "sync"]


def test_without_its_folder_a_key_that_had_a_term_is_not_begun_anew(member: Member) -> None:
    """The file of the terms lies beside the keys: the engine fetches the block of the rotation
    again, and what the key signed since is lost."""
    member.terms.follow(BLOCK, CHANGE)
    for path in member.folder.iterdir():
        path.unlink()
    member.height = 0
    member.restarted().follow(BLOCK, CHANGE)
    assert member.terms.waiting() == []
    for height in (1, BLOCK + 2):
        assert "lost" in str(member.signer(vote(PREVOTE, height)))


def test_below_a_snapshot_a_key_that_never_signed_here_signs_nothing(member: Member) -> None:
    member.keys = [SECOND, THIRD]
    member.terms.pass_over(BLOCK + 90)
    member.terms.follow(BLOCK, CHANGE)
    member.terms.follow(BLOCK + 100, [ValidatorUpdate(THIRD.public, 1)])
    for height in (BLOCK, BLOCK + 90):
        assert f"{BLOCK + 90}" in str(member.signer(vote(PREVOTE, height)))
    assert member.signer(vote(PREVOTE, BLOCK + 91)) == SECOND.public
    assert member.terms.at(BLOCK + 102).state.last.slot == (BLOCK + 101, 0, 3)
    member.terms.pass_over(BLOCK + 200)
    assert member.signer(vote(PREVOTE, BLOCK + 92)) == SECOND.public, "it knows its past"


def test_a_lost_state_or_key_signs_nothing_and_says_what_to_do(member: Member) -> None:
    member.terms.follow(BLOCK, CHANGE)
    state_path(member.folder, SECOND.public).unlink()
    member.restarted()
    assert "lost" in str(member.signer(vote(PREVOTE, BLOCK + 2)))
    assert member.asked() == FIRST.public, "what is due is told all the same"
    member.keys = []
    assert "lost" in str(member.signer(vote(PREVOTE, BLOCK + 2)))
    assert member.signer(vote(PREVOTE, BLOCK)) == FIRST.public


@pytest.mark.parametrize("content", [b"", b"x" * 80])
def test_a_damaged_file_is_said(member: Member, content: bytes) -> None:
    (member.folder.parent / TERMS).write_bytes(content)
    with pytest.raises(StorageError, match="damaged"):
        member.restarted()


def test_a_file_of_another_run_is_refused(member: Member) -> None:
    member.terms.follow(BLOCK, CHANGE)
    with pytest.raises(StorageError, match="another run's"):
        KeySchedule(member.folder, "0" * 40, FIRST)


def test_other_requests_are_answered_whatever_is_lost(member: Member) -> None:
    state_path(member.folder, FIRST.public).unlink()
    ping = member.terms.answer(pb.Message(ping_request=pb.Ping()))
    assert ping.WhichOneof("sum") == "ping_response"
    with pytest.raises(DecodeError):
        member.terms.answer(pb.Message())
    foreign = pb.Message(pub_key_request=pb.PubKeyRequest(chain_id="other"))
    assert "another chain" in member.terms.answer(foreign).pub_key_response.error.description
    for height in (-5, 0, 2**62 + 1):
        assert isinstance(member.signer(vote(PREVOTE, height)), str)
