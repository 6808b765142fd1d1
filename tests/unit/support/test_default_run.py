"""``make test`` imports no framework that it does not use."""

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
def test_collecting_the_default_run_imports_only_what_the_chains_vectors_need():
    """``conformance/test_chain_formats.py`` uses web3, which shows that an import is noticed."""
    command = [*warm_python(), "-c", COLLECT, "@tests/default-run.txt"]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    assert output.splitlines()[-1] == "imported: web3"
