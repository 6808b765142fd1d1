"""The kill benchmark's choice of victims."""

from types import SimpleNamespace

import kill
import pytest


@pytest.mark.parametrize(("finished", "kills"), [("", 5), ("abc", 0)])
def test_killing_stops_once_a_peer_has_finished(tmp_path, monkeypatch, finished, kills):
    """Otherwise every remaining kill hits the last peer, which never gets to catch up."""
    monkeypatch.setattr(kill, "read_peer_phase", lambda _, name: "finished" * (name in finished))
    local = SimpleNamespace(names=tuple("abcd"), peer_directory=lambda name: tmp_path)
    killer, supervisor = kill.Killer(local, 5, 0, 0.0), SimpleNamespace(kill=lambda *_: True)
    while killer.remaining:
        killer._kill(supervisor)
    assert len(killer.victims) == kills
