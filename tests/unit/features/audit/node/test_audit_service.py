"""The node keeps and limits the openings of a bisection, in a run that pins no start state."""

from unittest.mock import Mock

import pytest

from node_swarm import initial_state
from torchbft.features.audit import interface as io
from torchbft.features.audit.ledger import queries
from torchbft.features.audit.node import AuditService
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.features.audit.storage import AuditFiles, max_opening_bytes
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.sim.round.harness import RoundHarness


def disputing(folder, version, openings):
    """Return a node whose ledger has a dispute with that many openings, and their roots."""
    run = audited_run("abcd", rounds=1, version=version, rate=1.0)
    part = Audits(lambda claim: claim.member == "d")
    part.wrong_step = lambda claim: 7
    harness = RoundHarness(run, parts=[part])

    def roots():
        cases = (case for case in queries.audits(harness.state).cases if case.is_disputed)
        return [root for case in cases for root, _ in queries.openings_of(harness.state, case)]

    harness.start()
    assert harness.cluster.run(60.0, lambda: len(roots()) == openings)
    node = Mock(run=run, me="a", folder=folder, state=harness.state)
    node.model.missing_start_root, node.model.current = None, initial_state
    node.model.saved().state, node.model.saved().path = initial_state(), folder / "state"
    (folder / "state").touch()
    return node, roots()


def test_pruning_spares_every_opening_of_a_bisection(tmp_path):
    (node, roots), files = disputing(tmp_path, 3, openings=3), AuditFiles(tmp_path)
    assert {case.claim.start_root for case in queries.audits(node.state).cases} == {b""}
    for root in (*roots, bytes(32)):
        files.path("openings", root).touch()
    AuditService(node).on_plan(io.AuditPlan(1, (), ()))
    assert {x.name for x in files.directory("openings").iterdir()} == {x.hex() for x in roots}
    node.notice.assert_not_called()


@pytest.mark.parametrize("version", [2, LATEST_VERSION])
def test_an_opening_of_a_bisection_holds_one_state(tmp_path, monkeypatch, version):
    node, (root,) = disputing(tmp_path, version, openings=1)
    node.payloads.keep.return_value = False
    monkeypatch.setattr("asyncio.get_running_loop", Mock())
    steps = node.run.training.inner_steps
    length = max_opening_bytes(initial_state().layout, steps, has_states=False) + 1
    AuditService(node).on_plan(io.AuditPlan(1, (), (io.WantedOpening(root, length, ("d",)),)))
    assert node.data.fetch.called == (version == 2)


@pytest.mark.parametrize("claimed", [3, 3000])
def test_a_known_opening_with_an_overstated_length_does_not_count_as_received(tmp_path, claimed):
    node, (root,) = disputing(tmp_path, 3, openings=1)
    service = AuditService(node)
    AuditFiles(tmp_path).path("openings", root).write_bytes(b"abc")
    service._on_stored(io.WantedOpening(root, claimed, ("d",)))
    node.effects.feed.assert_called_once_with(io.OpeningChecked(root, claimed, claimed == 3))
