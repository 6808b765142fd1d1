"""Network partitions: two halves finalize nothing, three of four go on, and all find together."""

from __future__ import annotations

import warnings
from pathlib import Path

import pytest
from comet_swarm import SECONDS, needs_cometbft, refused, told

CUT_SECONDS = 4.0
APART = ["--net", "--mount"]
NO_NETWORK = refused(
    ["unshare", *APART, "ip", "link", "add", "x", "type", "bridge"], "a network of its own"
) or refused(["tc", "-V"], "a network that loses packets")
pytestmark = [
    pytest.mark.integration,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
    pytest.mark.skipif(bool(NO_NETWORK), reason=NO_NETWORK),
]


def test_halves_finalize_nothing_three_go_on_and_all_find_together(tmp_path: Path) -> None:
    found = told("partition_story.py", tmp_path, CUT_SECONDS, apart=APART)
    assert found["finalized_in_two_halves"] == [0, 0, 0, 0]
    assert found["given_up_by_kernel"] == 4, (
        "connections that outlive a cut heal as late as it was long"
    )
    assert found["blocks_of_three"] >= 4
    if found["under_loss"] is None:
        warnings.warn("this kernel has no classifier in BPF: nothing was lost", stacklevel=1)
    else:
        assert found["under_loss"]["packets_lost"] > 0
    assert found["heal_seconds"] < SECONDS
    assert found["return_seconds"] < SECONDS
