"""Gossip runs over real processes and sockets, and the commands that read them."""

import json
import sys
from pathlib import Path

import gossip_member
import pytest
from msgspec.structs import replace

from report_page import Page
from thinning import further
from torchbft.cli.main import main
from torchbft.features.gossip.node.host import STARVED
from torchbft.features.gossip.node.losses import CANDIDATES_FOLDER, NO_LOSS
from torchbft.features.gossip.protocol.topology import topology_of
from torchbft.local.attackers import install_attack
from torchbft.local.outcome import assess_run
from torchbft.local.supervisor import Supervisor
from torchbft.local.swarm import SwarmPlan, create_local_run, preload, run_swarm, wait_for_peers
from torchbft.node.launch import run_node
from torchbft.node.telemetry.status import read_status
from torchbft.primitives.runspec import Gossip, Task, Timing, dump_run
from torchbft.report.run_view import load_run_view
from torchbft.storage.wal import AppendLog
from torchbft.verify.run import verify

sys.path.insert(0, str(Path(__file__).parent / "cometbft"))

from comet_swarm import needs_cometbft

SECONDS = 300.0
PATIENT = Timing(commit_floor=30.0, open_floor=30.0, attest_floor=30.0)
"""No member may miss a step because the machine is busy."""

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]


def create(plan, timing=PATIENT, **changes):
    local = create_local_run(plan)
    local.run = replace(local.run, timing=timing, signatures=(), **changes)
    for name, keys in local.keys.items():
        local.run = local.run.signed(name, keys.identity)
    (plan.out / "run.toml").write_text(dump_run(local.run))
    return local


def test_a_compressed_run_survives_an_attacker_and_a_crash(tmp_path, capsys):
    out, attacker, victim = tmp_path / "run", "peer-2", "peer-5"
    gossip = Gossip(topology="exponential")
    local = create(SwarmPlan(out=out, peers=6, rounds=24, codec="mask:parts=2", gossip=gossip))
    install_attack(local, "dissensus", [attacker], None)
    honest, graph, killed, strangers = local.without([attacker]), topology_of(local.run), [], set()

    def watch(supervisor):
        for name in honest:
            status = read_status(local.peer_directory(name) / "status.json")
            if status and status.phase in ("train", "gossip") and status.round < 23:
                strangers.update({*status.connected} - {*graph.neighbours[name]})
                if name == victim and status.round >= 2 and not killed:
                    killed.append(supervisor.kill(victim))

    status, _ = run_swarm(local, honest, seconds=SECONDS, quiet=True, tick=watch)
    verdict = verify(out)
    result = assess_run(local, {}, [attacker], status, None, verdict)
    assert (status, killed, strangers) == ("finished", [True], set())
    assert result["honest_roots_equal"]
    assert result["ledger_verified"], verdict.problems
    assert result["named"] == [attacker]
    assert result["accuracy"] > 90
    assert result["compression_ratio"] > 10
    assert result["consensus_distance"] > 0
    assert [ended.round for ended in verdict.rounds] == [23]
    assert attacker not in load_run_view(out).agreed(20).accepted

    def command(*arguments):
        capsys.readouterr()
        assert main([*map(str, arguments), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    assert command("verify", out)["unchecked"]
    assert main(["status", str(out)]) == 0
    assert "closing round" in capsys.readouterr().out
    exported = command("export", out)
    assert (exported["final"], exported["root"]) == (True, result["root"])
    shown = command("status", out)
    assert (shown["phase"], shown["rounds"], len(shown["gossip"]["edges"])) == ("finished", 24, 12)
    assert len(command("report", out)["gossip"]["consensus_distance"]) == 24
    html = (out / "report.html").read_text()
    assert all(
        title in html for title in ("The gossip graph", "Consensus distance", "Bytes per edge")
    )
    assert "spectral gap" in Page(html).section("gossip")

    log = AppendLog(local.peer_directory(honest[0]) / "gossip.log")
    log.append(log[1][:-1] + bytes([log[1][-1] ^ 1]))
    log.close()
    assert ["gossip.log" in problem.where for problem in verify(out).problems] == [True]


def test_a_harmful_member_is_left_out_of_the_mixes_and_the_closing_round_is_screened(
    tmp_path, capsys
):
    out, attacker = tmp_path / "run", "peer-2"
    local = create(SwarmPlan(out=out, peers=4, rounds=6, gossip=Gossip(topology="complete")))
    install_attack(local, "sign_flip", [attacker], None)
    honest = local.without([attacker])
    status, _ = run_swarm(local, honest, seconds=SECONDS, quiet=True)
    verdict, view = verify(out), load_run_view(out)
    assert (status, verdict.problems) == ("finished", ())
    for name in honest:
        records = view.peers[name].gossip.values()
        assert [record.unchecked for record in records] == [""] * 6
        assert (attacker,) in [record.excluded for record in records]
        assert not (local.peer_directory(name) / CANDIDATES_FOLDER).exists()
    closing = verdict.summaries["screening"]
    assert (closing.screened, closing.tried, closing.rejected) == (1, 1, ())
    assert assess_run(local, {}, [attacker], status, None, verdict)["accuracy"] > 90
    assert main(["status", str(out)]) == 0
    assert "24 of 24" in capsys.readouterr().out


def test_members_that_a_crashed_hub_left_without_neighbours_sign_one_root(tmp_path):
    hub, edges = "peer-1", (("peer-1", "peer-2"), ("peer-1", "peer-3"), ("peer-1", "peer-4"))
    gossip = Gossip(topology="edges", edges=(*edges, ("peer-3", "peer-4")))
    plan = SwarmPlan(out=tmp_path / "run", peers=4, rounds=5, gossip=gossip)
    local = create(plan, replace(PATIENT, commit_floor=2.0))
    honest = local.without([hub])

    def crash_hub(supervisor):
        supervisor.peers[hub].is_abandoned = True
        supervisor.kill(hub)

    status, _ = run_swarm(local, honest, seconds=SECONDS, quiet=True, tick=crash_hub)
    verdict, view = verify(local.plan.out), load_run_view(local.plan.out)
    assert (status, verdict.problems) == ("finished", ())
    assert {view.peers[name].ended.root for name in honest} == {verdict.last_signed.root}
    assert verdict.rounds[0].void, "peer-2 is starved, and abstains until it is needed"
    trace = (local.peer_directory("peer-2") / "trace.jsonl").read_text()
    assert STARVED in trace


@pytest.mark.parametrize(
    ("engine", "topology", "staleness"),
    [
        ("embedded", "ring", 4),
        further("embedded", "complete", 0),
        pytest.param("cometbft", "ring", 0, marks=needs_cometbft),
    ],
)
def test_a_plain_loop_abstains_and_stops_by_vote(tmp_path, engine, topology, staleness):
    gossip = Gossip(topology=topology, staleness=staleness)
    plan = SwarmPlan(tmp_path / "run", peers=4, rounds=5000, kind=engine, gossip=gossip)
    local = create(plan, task=Task())
    preload(local)
    folders = {name: local.peer_directory(name) for name in local.names}
    supervisor = Supervisor(
        folders,
        lambda name, sock: run_node(local.run, name, folders[name], sock),
        lambda name, sock: gossip_member.train(
            local.run, name, sock, local.task.train_set, tmp_path / name
        ),
    )
    supervisor.start()
    try:
        status = wait_for_peers(supervisor, local, local.names, lambda: None, seconds=SECONDS)
    finally:
        supervisor.stop()
    verdict = verify(plan.out)
    assert (status, verdict.problems) == ("finished", ())
    results = [json.loads((tmp_path / name).read_text()) for name in local.names]
    end = ["finished", "stopped early by vote", verdict.last_signed.root]
    assert [result["end"] for result in results] == [end] * 4
    assert all(len(result["rounds"]) < 1000 for result in results)
    assert load_run_view(plan.out).peers["peer-1"].last_evaluation.accuracy > 0.8
    if topology == "complete":  # a ring tolerates no attacker, so it checks nothing
        peers = load_run_view(plan.out).peers
        assert [peers[name].gossip[0].unchecked for name in local.names] == ["", "", "", NO_LOSS]
