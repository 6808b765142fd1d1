"""Real members in network namespaces, on lossy long-distance links, with two behind NAT."""

import socket
import sys
from pathlib import Path

import pytest

from thinning import further
from torchbft.local.swarm import SwarmPlan, create_local_run, wait_for_peers
from torchbft.node.ipc import IpcEndpoint
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import EngineName, Timing
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.train import train_with
from torchbft.verify.run import verify

sys.path.insert(0, str(Path(__file__).parent / "cometbft"))

from comet_swarm import needs_cometbft
from parts.wan.network import Link, WideAreaNetwork, address, support_error
from parts.wan.swarms import ended_rounds, has_one_model, place_members, started

BEHIND_NAT = (2, 3)
SECONDS = 400.0
PATIENT = Timing(commit_floor=200.0, open_floor=200.0, attest_floor=200.0, first_round=200.0)
"""No member may miss a round because the machine is busy, or while it reconnects."""

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("features"),
    pytest.mark.skipif(bool(support_error()), reason=support_error()),
]


@pytest.mark.parametrize(
    "engine", [further("embedded"), pytest.param("cometbft", marks=needs_cometbft)]
)
def test_members_behind_nat_count_after_a_silent_cut_and_a_new_address(
    tmp_path: Path, engine: EngineName
) -> None:
    """Both routers forget their connections after the first round, and one changes its address."""
    out, rounds = tmp_path / "run", 4
    plan = SwarmPlan(out, peers=4, voters=2, rounds=rounds, kind=engine, codec="mask", overlap=True)
    local = create_local_run(plan)
    place_members(local, BEHIND_NAT, timing=PATIENT)
    uncut = list(BEHIND_NAT)

    def trainer(name: PeerId, sock: socket.socket) -> int:
        train_with(local.task, ProcessLink(IpcEndpoint(sock)), local.run, peer=name)
        return 0

    def cut() -> None:
        while uncut and ended_rounds(local, local.names[0]):
            net.reset_router(uncut.pop(), is_changed=bool(uncut))

    with WideAreaNetwork(4, Link(), BEHIND_NAT) as net, started(local, net, trainer) as peers:
        assert wait_for_peers(peers, local, local.names, cut, seconds=SECONDS) == "finished"
        assert not [peer for peer in peers.peers.values() if peer.restarts]
    assert not uncut
    assert has_one_model(local)
    verdict = verify(out)
    assert verdict.ok
    assert [each.void for each in verdict.rounds] == [False] * rounds
    assert verdict.rounds[-1].accepted == local.names
    # A member that is cut off just as a round is decided copies the state, and abstains meanwhile.
    missed = [x for each in verdict.rounds for x in each.results if x.outcome != "accepted"]
    assert {(x.outcome, x.detail) for x in missed} <= {("abstained", "catching up")}


def test_the_router_lets_connections_out_but_not_in_and_forgets_them_when_reset() -> None:
    with WideAreaNetwork(2, Link(loss=0.0), [1]) as net:
        with net.socket(1) as hidden, net.socket(0) as caller:
            hidden.bind(("", 7))
            hidden.listen()
            caller.settimeout(1.0)
            with pytest.raises(TimeoutError):
                caller.connect((address(1), 7))
        with net.socket(0) as server, net.socket(1) as first, net.socket(1) as second:
            server.bind((address(0), 7))
            server.listen()
            first.connect((address(0), 7))
            old, (before, _) = server.accept()
            net.reset_router(1, is_changed=True)
            second.connect((address(0), 7))
            new, (after, _) = server.accept()
            assert (before, after) == (address(1), address(1, is_changed=True))
            with old, new:
                first.sendall(b"x")
                old.settimeout(1.0)
                with pytest.raises(TimeoutError):
                    old.recv(1)
