"""The state transition of a group's ledger, its evidence, and the arithmetic on parts."""

from contextlib import suppress

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from call_evidence import is_call_fault_proof
from checks import raises
from torchbft.distributed.allreduce import application, arithmetic, reveals
from torchbft.distributed.allreduce import messages as m
from torchbft.distributed.allreduce.availability import ABSENT, EQUIVOCATED
from torchbft.distributed.allreduce.messages import MAX_STATEMENT_BYTES
from torchbft.distributed.allreduce.state import CALLS_AHEAD, CALLS_KEPT, GroupState, RankGroup
from torchbft.distributed.allreduce.transition import apply_block, tx_error
from torchbft.primitives.errors import DecodeError, PreconditionError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode

NAMES = tuple(PeerId(name) for name in "abcd")
KEYS = {name: SigningKey.derive(bytes(32), name) for name in NAMES}
GROUP = RankGroup(bytes(32), {name: KEYS[name].public for name in NAMES})
SPEC = m.CallSpec("all_reduce", "commitment", "sum", "float32", (2,))
SALT = bytes(32)
LEAVES = bytes(32)


def item(author: str, window: int, body: bytes, call: int = 1, signer: str = "") -> bytes:
    statement = m.CallItem(1, GROUP.id, call, author, window, body)
    return m.sign(statement, KEYS[PeerId(signer or author)])


def commit(
    author: str, *, digest: bytes | None = None, spec: m.CallSpec = SPEC, call: int = 1
) -> bytes:
    found = m.commitment(GROUP.id, call, author, SALT, LEAVES) if digest is None else digest
    return item(author, 0, encode(m.CallCommitment(spec, found)), call)


def timeout_vote(author: str, window: int, authors: set[int], call: int = 1) -> bytes:
    statement = m.CallWindowTimeout(1, GROUP.id, call, author, window, m.to_bitmap(authors, 4))
    return m.sign(statement, KEYS[PeerId(author)])


def reveal(author: str, salt: bytes = SALT, call: int = 1) -> bytes:
    return m.sign(m.CallReveal(1, GROUP.id, call, author, salt, LEAVES), KEYS[PeerId(author)])


def test_a_window_closes_only_when_all_items_are_final() -> None:
    state = GroupState(GROUP)
    apply_block(state, [commit(name) for name in "abc"])
    assert state.call(1).index == 0
    apply_block(state, [commit("d")])
    assert state.call(1).index == 1


def test_a_timeout_vote_counts_once_its_listed_items_are_final() -> None:
    state = GroupState(GROUP)
    apply_block(state, [commit("a"), commit("b")])
    apply_block(state, [timeout_vote(name, 0, {0, 1, 2}) for name in "abd"])
    assert state.call(1).index == 0  # c is listed but not yet final
    apply_block(state, [commit("c")])
    assert state.call(1).index == 1
    assert state.call(1).excluded == {PeerId("d"): ABSENT}


def test_two_timeout_votes_of_four_do_not_close_a_window() -> None:
    state = GroupState(GROUP)
    apply_block(state, [commit("a"), commit("b"), commit("c")])
    apply_block(state, [timeout_vote(name, 0, {0, 1, 2}) for name in "ab"])
    assert state.call(1).index == 0


def test_f_members_can_neither_include_nor_exclude_a_contribution() -> None:
    state = GroupState(GROUP)
    apply_block(state, [commit(name) for name in "abcd"])
    alone, all_ = bytes([0, 0, 0, 2]), bytes([2, 2, 2, 0])
    apply_block(state, [item("d", 1, alone), item("a", 1, all_), item("b", 1, all_)])
    assert state.call(1).accepted == NAMES[:3]
    assert state.call(1).over


def test_two_items_in_one_slot_convict_their_author() -> None:
    state = GroupState(GROUP)
    twice = [commit("a"), commit("a", digest=bytes(32))]
    assert apply_block(state, twice) == [PeerId("a")]
    found = state.convicted[PeerId("a")]
    assert found.fault == Fault.EQUIVOCATION
    assert is_call_fault_proof(found, GROUP)
    apply_block(state, [commit(name) for name in "bcd"])
    assert state.call(1).excluded[PeerId("a")] == EQUIVOCATED
    assert "convicted" in tx_error(state, item("a", 1, b""))


INVALID = {
    "noise": b"\x93",
    "another's signature": item("a", 0, b"", signer="b"),
    "a reveal": reveal("a"),
    "a non-member": m.sign(m.CallItem(1, GROUP.id, 1, "z", 0, b""), KEYS[NAMES[0]]),
    "another group": m.sign(m.CallItem(1, b"\1" * 32, 1, "a", 0, b""), KEYS[NAMES[0]]),
    "a window far ahead": item("a", 3, b""),
    "an oversized bitmap": m.sign(
        m.CallWindowTimeout(1, GROUP.id, 1, "a", 0, b"\xff"), KEYS[NAMES[0]]
    ),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_transactions_are_rejected(name: str) -> None:
    state = GroupState(GROUP)
    assert tx_error(state, INVALID[name]) is not None
    apply_block(state, [INVALID[name]])
    assert not state.calls


def test_duplicates_and_surplus_statements_are_rejected() -> None:
    state = GroupState(GROUP)
    apply_block(state, [commit("a")])
    assert tx_error(state, commit("a")) == "already on the ledger"
    apply_block(state, [timeout_vote("b", 0, {0})])
    assert tx_error(state, timeout_vote("b", 0, {1})) == "the slot is full"


def test_old_calls_are_dropped() -> None:
    state = GroupState(GROUP)
    for call in range(0, 2 * CALLS_KEPT, CALLS_AHEAD):
        apply_block(state, [commit(name, call=call) for name in "ab"])
    assert min(state.calls) >= state.newest - CALLS_KEPT > 0
    assert tx_error(state, commit("c", call=0)) is not None


def test_the_validity_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(application, "CACHE_BYTES", 1000)
    app = application.CollectiveApplication(GROUP)
    assert app.tx_error(bytes(MAX_STATEMENT_BYTES + 1)) is not None
    assert not app._errors
    for number in range(100):
        assert app.tx_error(bytes([number]) * 100) is not None
        assert sum(map(len, app._errors)) <= 1100


def test_each_member_has_a_quota_of_calls_far_ahead() -> None:
    state, far = GroupState(GROUP), range(2**62 - CALLS_AHEAD - 10, 2**62)
    apply_block(state, [commit("a", call=number) for number in far])
    assert (sorted(state.calls), state.newest) == ([*far[:CALLS_AHEAD]], 0)
    assert tx_error(state, commit("a", call=far[-1])) is not None
    assert tx_error(state, item("a", 1, b"", call=far[0])) is None
    assert tx_error(state, commit("b", call=far[-1])) is None


def test_attackers_alone_cannot_age_out_calls() -> None:
    """Otherwise a call far ahead would push the honest members' calls out of the kept range."""
    state = GroupState(GROUP)
    for _ in range(4):
        ahead = max(state.calls, default=0) + CALLS_AHEAD
        apply_block(state, [commit("a", call=ahead)])
    assert state.newest == 0
    assert tx_error(state, commit("b", call=0)) is None
    assert len(state.calls) <= 1 + CALLS_AHEAD


def test_only_genuine_evidence_verifies() -> None:
    good = reveals.bad_reveal_evidence(commit("a"), reveal("a", salt=b"\1" * 32))
    assert is_call_fault_proof(good, GROUP)
    forged = {
        "a matching reveal": reveals.bad_reveal_evidence(commit("a"), reveal("a")),
        "another call": reveals.bad_reveal_evidence(commit("a"), reveal("a", b"\1" * 32, call=2)),
        "another author": replace(good, accused="b"),
        "another signer": replace(
            good,
            statements=(
                good.statements[0],
                m.sign(m.CallReveal(1, GROUP.id, 1, "a", b"\1" * 32, LEAVES), KEYS[NAMES[1]]),
            ),
        ),
        "one statement": replace(good, statements=good.statements[:1]),
        "noise": replace(good, statements=(b"", b"")),
        "another fault": replace(good, fault=Fault.EQUIVOCATION),
        "a non-member": replace(good, accused="z"),
        "the same twice": Evidence(Fault.EQUIVOCATION, "a", 1, (commit("a"), commit("a"))),
        "two timeout votes": Evidence(
            Fault.EQUIVOCATION, "a", 1, (timeout_vote("a", 0, {0}), timeout_vote("a", 0, {1}))
        ),
    }
    assert [name for name, one in forged.items() if is_call_fault_proof(one, GROUP)] == []


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=200))
def test_random_bytes_are_rejected_without_raising(data: bytes) -> None:
    with suppress(DecodeError):
        m.parse(data)
    assert tx_error(GroupState(GROUP), data) is not None


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_any_flipped_bit_invalidates_a_transaction(data: st.DataObject) -> None:
    tx = bytearray(commit("a"))
    tx[data.draw(st.integers(0, len(tx) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert tx_error(GroupState(GROUP), bytes(tx)) is not None


def test_a_group_must_be_sorted_and_nonempty() -> None:
    with raises(PreconditionError, "invalid-group"):
        RankGroup(bytes(32), {NAMES[1]: b"", NAMES[0]: b""})
    with raises(PreconditionError, "invalid-group"):
        RankGroup(bytes(32), {})


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
def test_floats_are_added_in_order_in_at_least_float32(dtype: torch.dtype) -> None:
    rows = [
        torch.randn(70_000, generator=torch.Generator().manual_seed(i)).to(dtype) for i in range(5)
    ]
    wide = torch.float64 if dtype == torch.float64 else torch.float32
    total = rows[0].to(wide)
    for row in rows[1:]:
        total = total + row.to(wide)
    spec = replace(SPEC, dtype=arithmetic.dtype_name(dtype))
    kept = [row.clone() for row in rows]
    assert torch.equal(arithmetic.combine(spec, rows, 5), total.to(dtype))
    scaled = arithmetic.combine(spec, rows, 7)
    assert torch.equal(scaled, (total * (7 / 5)).to(dtype))
    mean = arithmetic.combine(replace(spec, op="mean"), rows, 7)
    assert torch.equal(mean, (total / 5).to(dtype))
    assert all(torch.equal(a, b) for a, b in zip(kept, rows, strict=True))


def test_integers_are_added_exactly_and_never_scaled() -> None:
    rows = [torch.tensor([2**60 + 1]), torch.tensor([3])]
    spec = replace(SPEC, dtype="int64")
    assert arithmetic.combine(spec, rows, 4).tolist() == [2**60 + 4]
    small = [torch.tensor([100, -3], dtype=torch.int8), torch.tensor([101, 0], dtype=torch.int8)]
    assert arithmetic.combine(replace(spec, op="mean"), small, 4).tolist() == [100, -1]
    for op, want in (("min", 3), ("max", 2**60 + 1)):
        assert arithmetic.combine(replace(spec, op=op), rows, 4).tolist() == [want]


@pytest.mark.parametrize(
    ("op", "dtype", "code"),
    [
        ("mean", "bool", "unsupported-op"),
        ("band", "float32", "unsupported-op"),
        ("max", "complex64", "unsupported-op"),
        ("sum", "uint16", "unsupported-dtype"),
    ],
)
def test_unsupported_operations_are_rejected(op: str, dtype: str, code: str) -> None:
    with raises(PreconditionError, code) as caught:
        arithmetic.check_spec(replace(SPEC, op=op, dtype=dtype), 4)
    assert dtype in caught.value.what


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 300), st.integers(1, 33))
def test_parts_cover_a_tensor_exactly_once(elements: int, parts: int) -> None:
    vector = torch.arange(elements, dtype=torch.float32)
    pieces = arithmetic.split_parts(vector, parts)
    assert torch.equal(torch.cat(pieces), vector)
    assert max(map(len, pieces)) - min(map(len, pieces)) <= 1
    spec = replace(SPEC, shape=(elements,))
    sizes = [arithmetic.part_bytes(spec, parts, part) for part in range(parts)]
    assert sizes == [arithmetic.as_bytes(piece).nbytes for piece in pieces]
    assert all(
        torch.equal(arithmetic.tensor_from_bytes(bytes(arithmetic.as_bytes(piece)), spec), piece)
        for piece in pieces
    )


def test_a_part_digest_depends_on_group_call_and_index() -> None:
    piece = torch.zeros(4)
    found = {
        arithmetic.part_digest(group, call, part, arithmetic.as_bytes(piece))
        for group in (bytes(32), b"\1" * 32)
        for call in (1, 2)
        for part in (0, 1)
    }
    assert len(found) == 8


def test_a_convicted_member_listed_in_timeout_votes_does_not_block_a_window() -> None:
    """It equivocated in a later call first, so its item for this call can never be finalized."""
    state = GroupState(GROUP)
    apply_block(state, [commit("a"), commit("b")])
    apply_block(state, [timeout_vote(name, 0, {0, 1, 3}) for name in "abc"])
    assert not state.call(1).over
    twice = [commit("d", call=2), commit("d", call=2, digest=bytes(32))]
    assert apply_block(state, twice) == [PeerId("d")]
    assert state.call(1).over
