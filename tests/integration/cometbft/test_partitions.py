"""Network partitions: two halves finalize nothing, three of four continue, and all reconnect."""

from __future__ import annotations

import warnings
from pathlib import Path

import pytest
from comet_swarm import needs_cometbft, run_isolated, skip_reason

PARTITION_SECONDS = 4.0
NAMESPACES = ["--net", "--mount"]
NO_NETWORK = skip_reason(
    ["unshare", *NAMESPACES, "ip", "link", "add", "x", "type", "bridge"], "a network of its own"
) or skip_reason(["tc", "-V"], "a network that loses packets")
pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
    pytest.mark.skipif(bool(NO_NETWORK), reason=NO_NETWORK),
]


def test_a_partition_halts_only_a_minority_and_heals(tmp_path: Path) -> None:
    """The scenario fails if a partition does not heal."""
    found = run_isolated(
        "partition_scenario.py", tmp_path, PARTITION_SECONDS, namespaces=NAMESPACES
    )
    assert found["finalized_in_two_halves"] == [0, 0, 0, 0]
    assert found["given_up_by_kernel"] == 4, "connections that outlive a partition heal late"
    assert found["blocks_of_three"] >= 4
    if found["under_loss"] is None:
        warnings.warn("this kernel has no BPF classifier, so no packets were dropped", stacklevel=1)
    else:
        assert found["under_loss"]["packets_lost"] > 0
