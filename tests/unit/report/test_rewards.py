"""Views of a run with rollouts show its reward, and no loss."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from rich.console import Console

from run_directories import make_spec
from torchbft.cli.status import status_data
from torchbft.primitives.rl import Rl
from torchbft.report.dashboard.history import RunHistory
from torchbft.report.run_view import load_run_view
from torchbft.report.terminal import render_status


@pytest.mark.parametrize("rl", [Rl(), UNSET])
def test_status_and_the_dashboard_show_a_reward_only_with_rollouts(make_run, rl):
    view, history, console = load_run_view(make_run(2)), RunHistory(), Console(record=True)
    view.spec = replace(make_spec(), rl=rl)
    reward = -view.peers["peer-a"].last_evaluation.loss
    history.record(view, 1)
    console.print(render_status(view, now=0.0, width=100))
    text = console.export_text()
    assert ("reward" in text, f"{reward:.4f}" in text, "loss" not in text) == (bool(rl),) * 3
    assert history.series(0, 1).get("reward") == ([reward] if rl else None)
    assert status_data(view, 0.0)["peers"]["peer-a"]["reward"] == (reward if rl else None)
