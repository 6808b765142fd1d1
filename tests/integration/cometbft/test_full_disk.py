"""An engine with a full disk exits while the others continue, and recovers once there is space."""

from __future__ import annotations

from pathlib import Path

import pytest
from comet_swarm import needs_cometbft, run_isolated, skip_reason

NO_DISK = skip_reason(
    ["unshare", "--mount", "mount", "-t", "tmpfs", "none", "/mnt"], "a small disk"
)
pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
    pytest.mark.skipif(bool(NO_DISK), reason=NO_DISK),
]


def test_an_engine_recovers_from_a_full_disk(tmp_path: Path) -> None:
    found = run_isolated("full_disk_scenario.py", tmp_path, namespaces=["--mount"])
    assert found["blocks_of_the_others"] == 2
    *others, last = found["restarts"]
    assert others == [0, 0, 0]
    assert last >= 2
