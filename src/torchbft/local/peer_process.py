"""Run a local peer's node or trainer in a new interpreter, on machines that cannot fork.

The process builds again what a fork would have inherited: from the run's directory, and from a
``Recipe`` on its command line.
"""

from __future__ import annotations

import socket
import sys
from pathlib import Path

from torchbft.local.attackers import install_attack
from torchbft.local.supervisor import run_role
from torchbft.local.swarm import LocalRun, Recipe, open_local_run, run_node_of, run_trainer_of
from torchbft.primitives.ids import PeerId
from torchbft.primitives.nesting import decode_json

ROLES = {"node": run_node_of, "trainer": run_trainer_of}


def reopen_run(recipe: Recipe, *, with_task: bool) -> LocalRun:
    """Return a run that another process has created, with its attack installed."""
    local = open_local_run(recipe, with_task=with_task)
    if (attack := recipe.attack) is not None:
        oracle = Path(attack.oracle) if attack.oracle else None
        install_attack(local, attack.name, attack.attackers, attack.strength, oracle)
    return local


def main(role: str, encoded_recipe: str, name: str, descriptor: str) -> int:
    """Run one process of a peer, and return its exit code."""

    def run(name: PeerId, sock: socket.socket) -> int:
        local = reopen_run(decode_json(encoded_recipe, Recipe), with_task=role == "trainer")
        return ROLES[role](local, name, sock)

    return run_role(run, PeerId(name), socket.socket(fileno=int(descriptor)))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
