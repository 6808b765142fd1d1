"""``make test`` imports no framework to collect its tests."""

import subprocess
from pathlib import Path

import pytest

from warm_python import warm_python

ROOT = Path(__file__).parents[3]
FRAMEWORKS = (
    "accelerate",
    "datasets",
    "lightning",
    "openai",
    "peft",
    "transformers",
    "trl",
    "web3",
)
COLLECT = f"""
import sys, pytest
assert pytest.main(["--collect-only", "-p", "no:cacheprovider", *sys.argv[1:]]) == 0
print("imported:", *(name for name in {FRAMEWORKS} if name in sys.modules))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selection", "imported"),
    [("@tests/default-run.txt", ""), ("tests/unit/chain/test_client.py", " web3")],
)
def test_only_a_frameworks_own_tests_import_it(selection, imported):
    command = [*warm_python(), "-c", COLLECT, selection]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    assert output.splitlines()[-1] == f"imported:{imported}"
