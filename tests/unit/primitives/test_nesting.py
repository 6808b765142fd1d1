"""Limits on nesting do not depend on Python's recursion limit, which web3.py raises."""

import json
import re
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import torchbft
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.nesting import MAX_DEPTH, decode_json
from torchbft.primitives.toml import decode_toml

OWN_DATA = {
    "features/audit/calibration.py",
    "features/audit/bench.py",
    "bench/grid.py",
    "features/rollouts/calibration.py",
    "bench/speed.py",
    "features/chain/contract/encoding.py",
    "integrations/huggingface.py",
    "integrations/state_file.py",
    "integrations/trainer_state.py",
    "pytorch/round/optimizers/plateau.py",
    "pytorch/round/script/packing.py",
    "pytorch/export/saved_form.py",
    "features/scoring/trainer/device_faults.py",
}
"""Modules that parse JSON which this package or the user's own training wrote."""


@given(st.lists(st.text('"\\[]{}a'), min_size=MAX_DEPTH, max_size=MAX_DEPTH))
def test_the_json_limit_is_exact_whatever_the_strings_contain(strings):
    value = 0
    for index, text in enumerate(strings):
        value = [text, value] if index % 2 else {text: value}
    assert decode_json(json.dumps(value)) == value
    with pytest.raises(msgspec.DecodeError):
        decode_json(json.dumps([value]))


def test_invalid_unicode_is_a_decode_error():
    with pytest.raises(msgspec.DecodeError):
        decode_json(b'"\xff"')


def test_toml_has_the_same_limit():
    assert decode_toml("a = " + "[" * MAX_DEPTH + "'[['" + "]" * MAX_DEPTH, dict)
    with pytest.raises(DecodeError):
        decode_toml("a = " + "[" * (MAX_DEPTH + 1) + "]" * (MAX_DEPTH + 1), dict)


def test_no_module_parses_foreign_json_by_itself():
    root, parser = Path(torchbft.__file__).parent, re.compile(r"json\.(loads?|decode|Decoder)\(")
    found = {str(p.relative_to(root)) for p in root.rglob("*.py") if parser.search(p.read_text())}
    assert found == {*OWN_DATA, "primitives/nesting.py"}
