"""States, payloads and round steps match their frozen hashes. A difference is a format change.

``conformance/cases.py`` checks that they do not depend on thread count or SIMD width.

``python tests/conformance/tensors/test_frozen_tensors.py`` rewrites the hashes. Run it only to
approve such a change.
"""

from __future__ import annotations

import hashlib
import json
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))
from tensor_cases import CASES  # noqa: E402

FROZEN = HERE / "frozen.json"


def found(name: str) -> str:
    return hashlib.sha256(CASES[name]()).hexdigest()


def test_every_case_is_frozen() -> None:
    assert json.loads(FROZEN.read_text()).keys() == CASES.keys()


@pytest.mark.parametrize("name", CASES)
def test_the_bytes_match_their_frozen_hash(name: str) -> None:
    assert found(name) == json.loads(FROZEN.read_text())[name]


if __name__ == "__main__":
    FROZEN.write_text(json.dumps({name: found(name) for name in CASES}, indent=1) + "\n")
