"""The views show the training loss of a member that never evaluates."""

import pytest
from msgspec.structs import replace
from rich.console import Console

from torchbft.cli.status import status_data
from torchbft.report.dashboard.history import RunHistory
from torchbft.report.html import _training_charts
from torchbft.report.run_view import load_run_view
from torchbft.report.terminal import render_status


@pytest.mark.parametrize("loss", [2.5, None])
def test_every_view_shows_a_training_loss_without_evaluations(make_run, loss):
    view, history, console = load_run_view(make_run(2)), RunHistory(), Console(record=True)
    for peer in view.peers.values():
        peer.evaluations.clear()
        peer.add(replace(peer.rounds[1], train_loss=loss))
    history.record(view, 1)
    console.print(render_status(view, now=0.0, width=100))
    assert ("train 2.5000" in console.export_text()) == bool(loss)
    assert (history.series(0, 1)["train_loss"] == [2.5]) == bool(loss)
    assert ("Training loss" in "".join(_training_charts(view))) == bool(loss)
    assert status_data(view, 0.0)["peers"]["peer-a"]["train_loss"] == loss
