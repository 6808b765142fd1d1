"""A state that is streamed to a file, or collected in memory, has the frozen root and bytes.

The fingerprints come from an implementation that stepped whole vectors.
"""

from dataclasses import replace

import pytest

from streamed_rounds import CASES, fingerprint, round_arguments, start_state
from torchbft.tensors import state as state_module
from torchbft.tensors.advance import advance, aggregate_round, step_stream

FINGERPRINTS = {
    "1-dense": ["d1b8b0f03e8f", "85655c30ad84", "6b01152fbc34"],
    "2-dense": ["67c456e808e6", "c8532a0c72be", "48fedfa8102e"],
    "2-mask": ["6de0c8fa1f1a", "d0c86fd8c1e7", "19b256de7e7f"],
    "2-no-momentum": ["f6605606bd72", "8ff805e37c52", "eb4654523c36"],
    "2-custom": ["b02984f01537", "28f48aa2ce42", "d1e9e15c6273"],
    "3-dense": ["9f783bdef98b", "3d45d22cbe4b", "195759ac1897"],
    "3-mask": ["d4e1d0195692", "cb6e4720c203", "29bf38f15f01"],
    "3-one-part": ["41a13b6295bd", "1c4344e2ae38", "a462adc0739f"],
    "3-sparse": ["d072a97ade7b", "d8e0e5490119", "331092786688"],
    "3-plain": ["fc2695a9886e", "35bb3a3cfaf9", "011f4a7124ac"],
}


def streamed(state, updates, options, path):
    aggregate = aggregate_round(state, updates, **options)
    stream = step_stream(state, aggregate, options["outer"], options["ledger"])
    stream.write(path)
    return stream.load(path)


@pytest.mark.parametrize("case", CASES)
def test_both_destinations_give_the_frozen_root_and_bytes(case, tmp_path, monkeypatch):
    monkeypatch.setattr(state_module, "MIN_MAPPED_BYTES", 0)
    state = start_state(case)
    for number, expected in enumerate(FINGERPRINTS[case]):
        updates, options = round_arguments(case, state)
        collected, _ = advance(state, updates, **options)
        assert fingerprint(collected.root(), collected.encode()) == expected
        state = streamed(state, updates, options, path := tmp_path / str(number))
        assert fingerprint(state.root(), path.read_bytes()) == expected


def test_the_root_of_a_streamed_state_needs_no_second_pass(tmp_path, monkeypatch):
    state = start_state("2-mask")
    state = streamed(state, *round_arguments("2-mask", state), tmp_path / "state")
    monkeypatch.setattr(state_module, "stream", lambda *_: 1 / 0)
    state.root()
    with pytest.raises(ZeroDivisionError):
        replace(state).root()
