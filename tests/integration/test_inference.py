"""The inference examples on real processes and sockets, with a Byzantine rank."""

import re
from pathlib import Path

import pytest
import torch
from ranks import Ranks

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


def test_tensor_parallelism_excludes_the_byzantine_rank(ranks: Ranks) -> None:
    printed = ranks.printed(4, EXAMPLES / "tensor_parallel.py")
    found = re.search(r"one honest process: (\S+)\nrank 2 returned a wrong part\n", printed)
    assert found, printed
    assert float(found[1]) < 1e-5
    assert "does not count" not in printed, "a justified complaint must not cause a warning"


def test_a_vote_among_ranks_outvotes_the_byzantine_rank(ranks: Ranks) -> None:
    printed = ranks.printed(4, EXAMPLES / "vote_inference.py")
    assert "four ranks: 10 of 10 correct" in printed
    flagged = printed.partition("outliers: ")[2].strip()
    assert flagged in ("rank-002", "")  # empty if it was never drawn: one run in a thousand


@pytest.mark.slow
def test_a_rank_that_drafts_badly_costs_only_passes(ranks: Ranks, tmp_path: Path) -> None:
    with ranks.started(*[[Path(__file__).with_name("drafting_ranks.py"), tmp_path]] * 4) as out:
        print(out.read())
    for rank in range(4):
        found = torch.load(tmp_path / f"{rank}.pt")
        assert found == {"honest": (True, 2), "wrong": (True, 16), "not tokens": (True, 16)}
