"""A validator that double-votes in CometBFT is banned, and the run still verifies."""

from pathlib import Path
from typing import Any

import pytest
from comet_swarm import double_vote_evidence, needs_cometbft

from node_swarm import LocalSwarm, run_swarm
from torchbft.cometbft.rpc.client import RpcClient
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.runspec import Ledger, dump_run
from torchbft.verify.run import verify

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

A, ATTACKER = PeerId("peer-a"), PeerId("peer-d")
SIGNED_AT = Height(2)
"""A height that is in the past when the evidence is submitted."""
ROUNDS = 500
"""More than will run: the test stops the run itself."""


def private(host: Any, *names: str) -> Any:
    """Follow a chain of attributes, returning None if one does not exist yet."""
    for name in names:
        host = getattr(host, name, None)
    return host


def test_a_double_vote_bans_the_validator_and_the_run_verifies(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path / "peers", rounds=ROUNDS, ledger=Ledger(kind="cometbft"))
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))

    def convicted() -> list[PeerId]:
        machines = [private(swarm.hosts[name], "_machine") for name in swarm.names]
        return [
            name
            for name, machine in zip(swarm.names, machines, strict=True)
            if machine is not None
            and any(m.convicted and m.name == ATTACKER for m in machine.application.state.members)
        ]

    async def scenario(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(
            lambda: (
                (m := private(swarm.hosts[A], "_machine")) is not None
                and m.application.info().last_height > SIGNED_AT
            )
        )
        rpc: RpcClient = private(swarm.hosts[A], "_consensus", "_adapter", "_engine", "rpc")
        block = (await rpc.block(SIGNED_AT))["block"]
        # CometBFT accepts this unsigned field although it is longer than an Ed25519 signature.
        key, padding = swarm.keys[ATTACKER].voting, bytes(65)
        evidence = double_vote_evidence(key, block, extension_signature=padding)
        await rpc.call("broadcast_evidence", evidence=evidence)
        await swarm.until(lambda: len(convicted()) == len(swarm.names))
        ended = max(swarm.rounds(A), default=-1)
        await swarm.until(lambda: max(swarm.rounds(A), default=-1) > ended + 1)

    run_swarm(swarm, scenario)
    verdict = verify(tmp_path)
    assert verdict.problems == ()
    assert verdict.convicted == (ATTACKER,)
    assert verdict.checked["double votes"] == verdict.checked["convictions"] == 1
    assert {fault.peer for fault in verdict.faults if fault.proven} == {ATTACKER}
    assert ATTACKER not in verdict.rounds[-1].accepted
