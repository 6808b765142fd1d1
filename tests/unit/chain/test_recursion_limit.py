"""web3.py's dependencies must not let deeply nested input crash a node."""

import subprocess
import sys

import pytest

CHECK = "import sys; limit = sys.getrecursionlimit(); {}; print(sys.getrecursionlimit() == limit)"


@pytest.mark.parametrize(("first", "is_kept"), [("torchbft.chain", True), ("sys", False)])
def test_importing_the_chain_package_first_keeps_the_recursion_limit(first, is_kept):
    code = CHECK.format(f"import {first}, py_ecc")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == str(is_kept)
