"""An engine whose disk is full ends, and the others go on; with room again it signs again."""

from __future__ import annotations

from pathlib import Path

import pytest
from comet_swarm import needs_cometbft, refused, told

NO_DISK = refused(["unshare", "--mount", "mount", "-t", "tmpfs", "none", "/mnt"], "a small disk")
pytestmark = [
    pytest.mark.integration,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
    pytest.mark.skipif(bool(NO_DISK), reason=NO_DISK),
]


def test_an_engine_on_a_full_disk_ends_and_comes_back_with_room(tmp_path: Path) -> None:
    found = told("disk_story.py", tmp_path, apart=["--mount"])
    assert found["blocks_of_the_others"] == 2
    *others, last = found["restarts"]
    assert others == [0, 0, 0]
    assert last >= 2
