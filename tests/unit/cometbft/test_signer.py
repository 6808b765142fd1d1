"""The privval signer signs at most one message per height, round and step, across any crash."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from hypothesis import given, settings
from hypothesis import strategies as st

from checks import raises
from comet_run import CHAIN, NAMES, VOTING, proposal, vote
from torchbft.cometbft.framing import encode_delimited
from torchbft.cometbft.privval.sign_state import FILE_BYTES, SLOT_BYTES, SLOTS, SignState
from torchbft.cometbft.privval.signer import (
    PRECOMMIT,
    PREVOTE,
    STEPS,
    PrivvalSigner,
    canonical_proposal,
    canonical_vote,
)
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.primitives.errors import DecodeError, MisuseError, StorageError

KEY = VOTING[NAMES[0]]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    SignState.create(tmp_path / "state", KEY.public, CHAIN)
    return tmp_path / "state"


@pytest.fixture
def signer(path: Path) -> Iterator[PrivvalSigner]:
    made = PrivvalSigner(CHAIN, KEY, SignState(path, KEY.public, CHAIN))
    yield made
    made.state.close()


def signed(signer: PrivvalSigner, request: pb.Message) -> pb.Vote | pb.Proposal | str:
    """Return the signed vote or proposal, or the error message."""
    answer = signer.answer(request)
    vote_, proposal_ = answer.signed_vote_response, answer.signed_proposal_response
    if vote_.error.description or proposal_.error.description:
        assert not vote_.vote.signature
        assert not proposal_.proposal.signature
        return str(vote_.error.description or proposal_.error.description)
    return vote_.vote if answer.HasField("signed_vote_response") else proposal_.proposal


def reopened(signer: PrivvalSigner) -> PrivvalSigner:
    """Return the signer as it would be after a restart."""
    signer.state.close()
    return PrivvalSigner(CHAIN, KEY, SignState(signer.state.path, KEY.public, CHAIN))


# Canonical encoding

# Written out from CometBFT's canonical.proto: tag, then value, field after field.
_BLOCK = "0a20" + "01" * 32 + "1224" + "0801" + "1220" + "01" * 32
_CHAIN = "28" + CHAIN.encode().hex()
_PREVOTE = "0801" + "110500000000000000" + "190200000000000000" + "2248" + _BLOCK
_PROPOSAL = "0820" + "110500000000000000" + "20ffffffffffffffffff01" + "2a48" + _BLOCK


def with_length_prefix(body: str) -> bytes:
    return bytes.fromhex(f"{len(body) // 2 & 0x7F | 0x80:02x}{len(body) // 2 >> 7:02x}" + body)


def test_canonical_bytes_match_the_specification(signer: PrivvalSigner) -> None:
    canonical = canonical_vote(vote(PREVOTE, 5, 2).sign_vote_request.vote, CHAIN)
    assert encode_delimited(canonical) == with_length_prefix(
        _PREVOTE + "2a0408091005" + "32" + _CHAIN
    )
    other = canonical_proposal(proposal(5).sign_proposal_request.proposal, CHAIN)
    assert encode_delimited(other) == with_length_prefix(_PROPOSAL + "32020809" + "3a" + _CHAIN)


def test_a_nil_vote_has_no_block_id_and_always_a_timestamp() -> None:
    request = vote(PRECOMMIT, 5, of=None).sign_vote_request.vote
    request.ClearField("timestamp")
    body = "0802" + "110500000000000000" + "2a00" + "32" + _CHAIN
    canonical = canonical_vote(request, CHAIN)
    assert encode_delimited(canonical) == bytes.fromhex(f"{len(body) // 2:02x}" + body)


def test_the_signature_is_plain_ed25519_over_the_canonical_bytes(signer: PrivvalSigner) -> None:
    answer = signed(signer, vote(PREVOTE, 5))
    assert isinstance(answer, pb.Vote)
    public = Ed25519PublicKey.from_public_bytes(KEY.public)
    public.verify(answer.signature, encode_delimited(canonical_vote(answer, CHAIN)))


def test_unknown_fields_are_not_signed(signer: PrivvalSigner) -> None:
    request = vote(PREVOTE, 5).sign_vote_request.vote
    extra = pb.Vote.FromString(request.SerializeToString() + bytes.fromhex("fa7f0161"))
    nested = request.block_id.SerializeToString() + bytes.fromhex("fa7f0161")
    extra.block_id.ParseFromString(nested)
    assert canonical_vote(extra, CHAIN) == canonical_vote(request, CHAIN)
    plain = canonical_vote(request, CHAIN).SerializeToString()
    assert canonical_vote(extra, CHAIN).SerializeToString() == plain


def test_bytes_in_a_torchbft_domain_are_never_signed_as_foreign() -> None:
    with pytest.raises(MisuseError):
        KEY.sign_foreign(b"torchbft/1/ledger/vote\0body")


# Double-sign protection


def test_the_public_key_is_given_only_for_the_right_chain(signer: PrivvalSigner) -> None:
    request = pb.Message(pub_key_request=pb.PubKeyRequest(chain_id=CHAIN))
    assert signer.answer(request).pub_key_response.pub_key.ed25519 == KEY.public
    request.pub_key_request.chain_id = "other"
    assert "chain ID" in signer.answer(request).pub_key_response.error.description
    ping = signer.answer(pb.Message(ping_request=pb.Ping()))
    assert ping.WhichOneof("sum") == "ping_response"


def test_a_height_is_signed_step_by_step(signer: PrivvalSigner) -> None:
    for request in (proposal(1), vote(PREVOTE, 1), vote(PRECOMMIT, 1), vote(PREVOTE, 2, of=None)):
        assert not isinstance(signed(signer, request), str)
    assert signer.state.last.slot == (2, 0, 2)


@pytest.mark.parametrize(
    "later",
    [
        vote(PREVOTE, 4, 9),
        vote(PRECOMMIT, 5, 2),
        proposal(5, 3),
        vote(PREVOTE, 5, 3, of=2),
        vote(PREVOTE, 5, 3, of=None),
        vote(PREVOTE, 5, 3, of=2, seconds=10),
    ],
    ids=["height", "round", "step", "other-block", "no-block", "other-block-and-time"],
)
def test_earlier_and_conflicting_messages_are_rejected(
    signer: PrivvalSigner, later: pb.Message
) -> None:
    first = signed(signer, vote(PREVOTE, 5, 3))
    assert isinstance(first, pb.Vote)
    assert isinstance(signed(signer, later), str)
    assert signer.state.last.slot == (5, 3, 2)
    again = reopened(signer)
    assert isinstance(signed(again, later), str)
    assert signed(again, vote(PREVOTE, 5, 3)) == first
    again.state.close()


@pytest.mark.parametrize(
    "ask",
    [
        lambda seconds: vote(PREVOTE, 5, 3, seconds=seconds),
        lambda seconds: vote(PRECOMMIT, 5, 3, of=None, seconds=seconds),
        lambda seconds: proposal(5, 3, pol_round=1, seconds=seconds),
    ],
)
def test_a_repeated_request_gets_the_existing_signature(
    signer: PrivvalSigner, ask: Callable[[int], pb.Message]
) -> None:
    first = signed(signer, ask(9))
    assert not isinstance(first, str)
    assert signed(signer, ask(9)) == first
    assert signed(signer, ask(99)) == first, "the old time belongs to the old signature"
    again = reopened(signer)
    assert signed(again, ask(1)) == first
    assert again.state.last.sequence == 1
    again.state.close()


def test_a_proposal_with_another_pol_round_conflicts(signer: PrivvalSigner) -> None:
    assert not isinstance(signed(signer, proposal(5, 3, pol_round=1)), str)
    assert "conflicting" in str(signed(signer, proposal(5, 3, pol_round=2)))


def edited(request: pb.Message, **fields: object) -> pb.Message:
    message = pb.Message.FromString(request.SerializeToString())
    which = message.sign_vote_request if message.HasField("sign_vote_request") else None
    target = which.vote if which is not None else message.sign_proposal_request.proposal
    for name, value in fields.items():
        setattr(target, name, value)
    return message


def without_parts(request: pb.Message) -> pb.Message:
    message = pb.Message.FromString(request.SerializeToString())
    message.sign_vote_request.vote.block_id.ClearField("part_set_header")
    return message


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (edited(vote(PREVOTE, 1), type=32), "vote type"),
        (edited(vote(PREVOTE, 1), type=0), "vote type"),
        (edited(vote(PREVOTE, 1), height=0), "height 0"),
        (edited(vote(PREVOTE, 1), height=-1), "height -1"),
        (edited(vote(PREVOTE, 1), height=2**62 + 1), f"height {2**62 + 1}"),
        (edited(vote(PREVOTE, 1), round=-1), "round -1"),
        (edited(vote(PRECOMMIT, 1), extension=b"x"), "extensions"),
        (without_parts(vote(PREVOTE, 1)), "invalid block ID"),
        (edited(proposal(1), type=1), "invalid proposal"),
        (edited(proposal(1), pol_round=0), "pol_round"),
        (edited(proposal(1, 2), pol_round=2), "pol_round"),
        (edited(proposal(1), pol_round=-2), "pol_round"),
    ],
)
def test_invalid_requests_are_rejected_and_change_no_state(
    signer: PrivvalSigner, request_: pb.Message, reason: str
) -> None:
    assert reason in str(signed(signer, request_))
    assert signer.state.last.sequence == 0


def test_invalid_block_ids_and_timestamps_are_rejected(signer: PrivvalSigner) -> None:
    short = vote(PREVOTE, 1)
    short.sign_vote_request.vote.block_id.hash = b"short"
    assert "invalid block ID" in str(signed(signer, short))
    odd = vote(PREVOTE, 1)
    odd.sign_vote_request.vote.timestamp.nanos = 10**9
    assert "timestamp" in str(signed(signer, odd))
    none = proposal(1)
    none.sign_proposal_request.proposal.ClearField("block_id")
    assert "invalid proposal" in str(signed(signer, none))


def test_another_chain_is_rejected(signer: PrivvalSigner) -> None:
    request = vote(PREVOTE, 1)
    request.sign_vote_request.chain_id = "f" * 40
    assert "chain ID" in str(signed(signer, request))


@pytest.mark.parametrize("request_", [pb.Message(), pb.Message(ping_response=pb.Ping())])
def test_a_non_request_raises(signer: PrivvalSigner, request_: pb.Message) -> None:
    with pytest.raises(DecodeError):
        signer.answer(request_)


# The signing state file


def test_a_lost_sign_state_is_never_recreated(path: Path) -> None:
    path.unlink()
    with raises(StorageError, "sign-state-lost") as caught:
        SignState(path, KEY.public, CHAIN)
    assert "rotate" in caught.value.hint


def test_a_sign_state_is_created_only_once(path: Path) -> None:
    with raises(StorageError, "sign-state-exists"):
        SignState.create(path, KEY.public, CHAIN)


def test_a_second_process_is_locked_out(signer: PrivvalSigner) -> None:
    with raises(StorageError, "sign-state-locked"):
        SignState(signer.state.path, KEY.public, CHAIN)


@pytest.mark.parametrize(("public", "chain"), [(b"x" * 32, CHAIN), (KEY.public, "0" * 40)])
def test_a_sign_state_of_another_key_or_chain_is_rejected(
    path: Path, public: bytes, chain: str
) -> None:
    with raises(StorageError, "sign-state-mismatch"):
        SignState(path, public, chain)


def test_the_floor_applies_only_to_a_key_that_never_signed(
    signer: PrivvalSigner,
) -> None:
    signer.state.raise_floor(7)
    signer.state.raise_floor(5)
    again = reopened(signer)
    assert "7" in str(signed(again, vote(PREVOTE, 7)))
    assert isinstance(signed(again, vote(PREVOTE, 8)), pb.Vote)
    again.state.raise_floor(100)
    assert isinstance(signed(again, vote(PREVOTE, 9)), pb.Vote)
    again.state.close()


def test_damage_to_old_slots_is_tolerated_but_not_to_all(
    signer: PrivvalSigner,
) -> None:
    for height in (1, 2, 3):
        signed(signer, vote(PREVOTE, height))
    data = bytearray(signer.state.path.read_bytes())
    for slot in (0, SLOTS):  # the second signature's slot and its copy
        data[slot * SLOT_BYTES + 50] ^= 1
    signer.state.path.write_bytes(data)
    again = reopened(signer)
    assert again.state.last.height == 3
    again.state.close()
    for slot in (1, 1 + SLOTS):
        data[slot * SLOT_BYTES + 50] ^= 1
    signer.state.path.write_bytes(data)
    with raises(StorageError, "sign-state-damaged"):
        SignState(signer.state.path, KEY.public, CHAIN)


@pytest.mark.parametrize("count", [1, 2, 3])
def test_no_single_damaged_byte_rolls_the_state_back(signer: PrivvalSigner, count: int) -> None:
    for height in range(1, count + 1):
        signed(signer, vote(PREVOTE, height, of=1))
    newest, path = signer.state.last, signer.state.path
    signer.state.close()
    whole = path.read_bytes()
    assert len(whole) == FILE_BYTES
    written = len(whole[:SLOT_BYTES].rstrip(b"\0")) + 8
    with path.open("r+b", buffering=0) as file:
        for at in (at for at in range(FILE_BYTES) if at % SLOT_BYTES < written):
            os.pwrite(file.fileno(), bytes([whole[at] ^ 0x40]), at)
            state = SignState(path, KEY.public, CHAIN)
            assert state.last == newest, at
            state.close()
            os.pwrite(file.fileno(), whole[at : at + 1], at)
        os.pwrite(file.fileno(), b"~", count % SLOTS * SLOT_BYTES + 50)
    again = PrivvalSigner(CHAIN, KEY, SignState(path, KEY.public, CHAIN))
    assert "conflicting" in str(signed(again, vote(PREVOTE, count, of=2)))
    again.state.close()


def test_a_file_without_copies_gains_them(signer: PrivvalSigner) -> None:
    for height in (1, 2):
        signed(signer, vote(PREVOTE, height))
    path = signer.state.path
    path.write_bytes(path.read_bytes()[: SLOTS * SLOT_BYTES])
    again = reopened(signer)
    assert again.state.last.height == 2
    for height in (3, 4):
        signed(again, vote(PREVOTE, height))
    whole = path.read_bytes()
    assert whole[: SLOTS * SLOT_BYTES] == whole[SLOTS * SLOT_BYTES :]
    again.state.close()


# Crashes


class Crash(BaseException):
    """Simulates the process dying."""


EFFECTS = (
    "before the write",
    "inside the write",
    "between the copies",
    "after the write",
    "after the sync",
)
"""At the last point the signature is durable but unreleased. Before that it may be lost."""


class DyingDisk:
    """Crashes at one point while saving a signature. ``kept`` selects what reaches the disk."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, effect: str, kept: bool) -> None:
        self._effect, self._kept = effect, kept
        self._write, self._sync = os.pwrite, os.fdatasync
        monkeypatch.setattr(os, "pwrite", self.pwrite)
        monkeypatch.setattr(os, "fdatasync", self.fdatasync)

    def pwrite(self, descriptor: int, data: memoryview, offset: int) -> int:
        if self._effect == "before the write":
            raise Crash
        if self._effect == "inside the write":
            self._write(descriptor, bytes(data)[: 40 if self._kept else 200], offset)
            raise Crash
        if self._effect == "between the copies" and offset >= SLOTS * SLOT_BYTES:
            self._write(descriptor, bytes(data)[: 200 * self._kept], offset)
            raise Crash
        if self._effect == "after the write" and not self._kept:
            raise Crash  # the page never reached the disk
        return self._write(descriptor, data, offset)

    def fdatasync(self, descriptor: int) -> None:
        self._sync(descriptor)
        raise Crash


@pytest.mark.parametrize("kept", [False, True])
@pytest.mark.parametrize("effect", EFFECTS)
@pytest.mark.parametrize("before", [0, 1, 2])
def test_no_slot_is_signed_twice_after_a_crash_at_any_point(
    signer: PrivvalSigner, monkeypatch: pytest.MonkeyPatch, effect: str, kept: bool, before: int
) -> None:
    for height in range(1, before + 1):
        assert not isinstance(signed(signer, vote(PREVOTE, height)), str)
    with monkeypatch.context() as patched:
        DyingDisk(patched, effect, kept)
        with pytest.raises(Crash):
            signer.answer(vote(PREVOTE, 5, of=1))
    again = reopened(signer)
    for height in range(1, before + 1):
        assert isinstance(signed(again, vote(PREVOTE, height, of=2)), str)
    other, same = signed(again, vote(PREVOTE, 5, of=2)), signed(again, vote(PREVOTE, 5, of=1))
    assert isinstance(other, str) != isinstance(same, str), "exactly one of the two is signed"
    if effect == "after the sync":
        assert isinstance(other, str)
    again.state.close()


def test_a_signature_is_durable_before_it_is_released(
    signer: PrivvalSigner, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    write, sync = os.pwrite, os.fdatasync

    def pwrite(descriptor: int, data: memoryview, offset: int) -> int:
        steps.append("write")
        return write(descriptor, data, offset)

    def fdatasync(descriptor: int) -> None:
        steps.append("sync")
        sync(descriptor)

    monkeypatch.setattr(os, "pwrite", pwrite)
    monkeypatch.setattr(os, "fdatasync", fdatasync)
    signer.answer(vote(PREVOTE, 5))
    assert steps == ["write", "write", "sync"]


def test_a_disk_error_stops_the_signer(
    signer: PrivvalSigner, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "fdatasync", full)
        assert "disk is full" in str(signed(signer, vote(PREVOTE, 5)))
    assert "disk is full" in str(signed(signer, vote(PREVOTE, 6))), "nothing more until reopened"
    again = reopened(signer)
    assert not isinstance(signed(again, vote(PREVOTE, 6)), str)
    again.state.close()


REQUESTS = st.builds(
    lambda kind, height, round_, of, seconds: (
        proposal(height, round_, of or 1, seconds=seconds)
        if kind == 32
        else vote(kind, height, round_, of, seconds)
    ),
    st.sampled_from([PREVOTE, PRECOMMIT, 32]),
    st.integers(1, 3),
    st.integers(0, 1),
    st.sampled_from([None, 1, 2]),
    st.integers(1, 3),
)


@settings(max_examples=60, deadline=None)
@given(steps=st.lists(st.tuples(REQUESTS, st.booleans()), max_size=25))
def test_any_sequence_with_restarts_signs_one_message_per_slot(
    steps: list[tuple[pb.Message, bool]], tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = tmp_path_factory.mktemp("signer") / "state"
    SignState.create(path, KEY.public, CHAIN)
    signer = PrivvalSigner(CHAIN, KEY, SignState(path, KEY.public, CHAIN))
    seen: dict[tuple[int, int, int], bytes] = {}
    newest = (0, 0, 0)
    for request, restart in steps:
        answer = signed(signer, request)
        if not isinstance(answer, str):
            slot = (answer.height, answer.round, STEPS[answer.type])
            assert slot >= newest
            newest = slot
            assert seen.setdefault(slot, answer.signature) == answer.signature
        signer = reopened(signer) if restart else signer
    signer.state.close()


def test_the_file_format_is_frozen(tmp_path: Path) -> None:
    """A version that could not read older files would lose every key's signing state."""
    SignState.create(tmp_path / "state", KEY.public, "c" * 40)
    state = SignState(tmp_path / "state", KEY.public, "c" * 40)
    state.save((5, 1, 2), b"signed", b"s" * 64)
    state.close()
    whole = (tmp_path / "state").read_bytes()
    assert whole == 2 * whole[: SLOTS * SLOT_BYTES]
    assert hashlib.sha256(whole[: SLOTS * SLOT_BYTES]).hexdigest() == (
        "ce43df1143d375d02a2a9e3362c4f3a76b7b55c622fc9059cdb382ee7c44f66b"
    )
