"""Fuzz ``mask`` and ``sparseloco``.

Any tensor encodes to a payload that decodes, and any bytes decode to a canonical update or raise
DecodeError, in bounded memory. ``guided.py`` applies the same checks with coverage guidance.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from torch import Tensor

from checks import raises
from lowbit_payloads import (
    LAYOUTS,
    NAMES,
    STATE,
    check_influence,
    framed,
    read_checked,
    section_of,
    update_of,
    valid_payload,
)
from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression import get_codec, rice
from torchbft.tensors.compression.levels import Levels
from torchbft.tensors.matrix.update_rows import UpdateRows
from torchbft.tensors.step import parameter_step

SIZE = STATE.layout.parameter_count
MEMORY_LIMIT = 128 * SIZE
"""A few int64 temporaries per parameter, and the interpreter's own objects."""
FLOAT32 = np.finfo(np.float32)
EXTREMES = (0.0, FLOAT32.smallest_subnormal, FLOAT32.tiny, 2.0**-100, 1.0, 2.0**120, FLOAT32.max)

each_codec = pytest.mark.parametrize("name", NAMES)
seeded = settings(max_examples=40, deadline=None, derandomize=True, database=None)


def check_round_trip(name: str, values_D: Tensor, layout: int = 0, turn: int = 0) -> None:
    """The payload decodes, the residual holds the rest, and the rest is no more than the input."""
    codec = get_codec(name)
    payload, pending = codec.encode(update_of(values_D, LAYOUTS[layout]), turn=turn)
    assert len(payload) <= codec.payload_bytes(LAYOUTS[layout])
    reader = read_checked(name, payload)
    assert reader is not None
    rest_D = values_D.double() - reader.update().parameters_D.double()
    assert torch.equal(pending.settled(accepted=True).values_D, rest_D.float())
    assert rest_D.norm() <= values_D.double().norm()
    check_influence(name, reader)


def peak_bytes(work: Callable[[], object]) -> int:
    """Return the most memory that Python and NumPy held at once during ``work``."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def has_distinct_bit_flips(name: str) -> bool:
    """Whether a payload and all that decode with one bit of its section flipped differ in value."""
    values_D = torch.randn(SIZE, generator=torch.Generator().manual_seed(0)) ** 5
    values_D[:7] = 0.0  # a group with scale zero
    update, codec = update_of(values_D), get_codec(name)
    section = section_of(codec.encode(update)[0], STATE.layout)
    number = int.from_bytes(section, "little")
    decoded = []
    for flip in (0, *(1 << bit for bit in range(8 * len(section)))):
        changed = (number ^ flip).to_bytes(len(section), "little")
        if reader := read_checked(name, framed(name, changed, update)):
            decoded.append((reader.update().parameters_D + 0.0).numpy().tobytes())
    assert len(decoded) > 1, "no flip reached the values"
    return len(set(decoded)) == len(decoded)


@each_codec
def test_constant_tensors_of_any_magnitude_round_trip(name: str) -> None:
    for turn, value in enumerate(EXTREMES):
        for sign in (1.0, -1.0):
            check_round_trip(name, torch.full((SIZE,), sign * float(value)), turn=turn)


@each_codec
def test_an_update_without_tensors_round_trips(name: str) -> None:
    check_round_trip(name, torch.zeros(0), layout=2)


@each_codec
@seeded
@given(data=st.data(), layout=st.integers(0, 1), turn=st.integers(0, 2**40))
def test_any_finite_tensor_round_trips(
    name: str, data: st.DataObject, layout: int, turn: int
) -> None:
    finite = st.floats(width=32, allow_nan=False, allow_infinity=False)
    values = st.one_of(finite, st.sampled_from(EXTREMES))
    drawn = data.draw(arrays(np.float32, LAYOUTS[layout].parameter_count, elements=values))
    check_round_trip(name, torch.from_numpy(drawn), layout, turn)


@each_codec
@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_one_non_finite_value_makes_the_payload_invalid(name: str, value: float) -> None:
    codec, values_D = get_codec(name), torch.ones(SIZE)
    values_D[SIZE // 2] = value
    for turn in range(3):
        with raises(DecodeError, "payload-invalid-values"):
            codec.decode(codec.encode(update_of(values_D), turn=turn)[0], STATE.layout)


@each_codec
@settings(seeded, max_examples=100)
@given(data=st.data(), layout=st.integers(0, 2), is_reframed=st.booleans())
def test_edited_payloads_decode_canonically_or_are_rejected(
    name: str, data: st.DataObject, layout: int, is_reframed: bool
) -> None:
    payload = valid_payload(name, layout)
    edited = bytearray(section_of(payload, LAYOUTS[layout]) if is_reframed else payload)
    for _ in range(data.draw(st.integers(1, 3))):
        start, patch = data.draw(st.integers(0, len(edited))), data.draw(st.binary(max_size=8))
        edited[start : start + data.draw(st.sampled_from([len(patch), 0, 1, 64]))] = patch
    if is_reframed:  # gets past the header's length checks
        update = update_of(torch.zeros(LAYOUTS[layout].parameter_count), LAYOUTS[layout])
        edited = framed(name, bytes(edited), update)
    if reader := read_checked(name, bytes(edited)):
        check_influence(name, reader)


@each_codec
def test_truncated_payloads_are_rejected(name: str) -> None:
    payload = valid_payload(name)
    assert not any(read_checked(name, payload[:length]) for length in range(len(payload)))


@pytest.mark.slow
@each_codec
def test_no_bit_flip_gives_a_second_encoding_of_an_update(name: str) -> None:
    assert has_distinct_bit_flips(name)


@pytest.mark.slow
def test_bit_flips_find_a_decoder_that_is_not_canonical(monkeypatch: pytest.MonkeyPatch) -> None:
    validate = Levels.validate

    def accept_non_canonical(levels: Levels) -> None:
        if not np.isfinite(levels.scales()).all() or levels.scales().max() > 2.0**120:
            validate(levels)

    monkeypatch.setattr(Levels, "validate", accept_non_canonical)
    assert not has_distinct_bit_flips(NAMES[0])


@each_codec
def test_huge_counts_do_not_increase_memory_use(name: str) -> None:
    payload = valid_payload(name)
    assert read_checked(name, payload)
    for offset in range(8, 72, 8):  # the header's lengths, and the counts that open a section
        for count in (2**24, 2**40, 2**64 - 1):
            claim = payload[:offset] + count.to_bytes(8, "little") + payload[offset + 8 :]
            assert peak_bytes(lambda claim=claim: read_checked(name, claim)) < MEMORY_LIMIT


def test_the_memory_check_sees_a_large_array() -> None:
    assert peak_bytes(lambda: np.zeros(MEMORY_LIMIT, np.uint8)) >= MEMORY_LIMIT


def test_the_influence_check_sees_a_missing_defence(monkeypatch: pytest.MonkeyPatch) -> None:
    name = NAMES[2]
    huge = read_checked(name, get_codec(name).encode(update_of(torch.full((SIZE,), 1e9)))[0])
    monkeypatch.setattr(
        parameter_step,
        "clipped_rows",
        lambda readers, layout, f: UpdateRows([(readers[0], layout)] * len(readers), layout),
    )
    with pytest.raises(AssertionError):
        check_influence(name, huge)


@settings(seeded, max_examples=300)
@given(data=st.binary(max_size=6), count=st.integers(0, 12), universe=st.integers(0, 300))
def test_a_rice_code_is_canonical_or_rejected(data: bytes, count: int, universe: int) -> None:
    try:
        positions = rice.decode(memoryview(data), count, universe)
    except DecodeError:
        return
    assert positions.tolist() == sorted(set(positions.tolist()) & set(range(universe)))
    assert (len(positions), rice.encode(positions, universe)) == (count, data)
