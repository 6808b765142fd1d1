"""A member whose setup differs stops before its first update, with real nodes and sockets."""

import threading

import pytest
import torch
from msgspec.structs import replace
from torch import nn

import node_swarm
from node_swarm import PATIENT, LocalSwarm, honest, initial_state, run_swarm
from torchbft.node import fingerprints
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import Task
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.tensors.state import AgreedState

A, B, C, D, E, F, G = (f"peer-{letter}" for letter in "abcdefg")
SAME = {"rates": bytes(32), "generator": bytes(32), "step": bytes(192), "source": bytes(32)}
OTHER = SAME | {"rates": b"x" * 32}


class Loops:
    """A run whose trainers announce ``setups``, or nothing for None, and submit in every round."""

    def __init__(
        self, directory, monkeypatch, count=4, members=None, version=LATEST_VERSION, **fields
    ):
        self.swarm = swarm = LocalSwarm(directory, count, rounds=2, timing=PATIENT, version=version)
        changed = tuple(replace(x, **(members or {}).get(x.name, {})) for x in swarm.run.members)
        swarm.run = replace(swarm.run, members=changed, **fields)
        for name, keys in swarm.keys.items():
            swarm.run = swarm.run.signed(name, keys.identity)
        self.setups, self.errors = dict.fromkeys(swarm.names, SAME), {}
        self.initial = dict.fromkeys(swarm.names, initial_state(version))
        monkeypatch.setattr(node_swarm, "Trainee", self._trainer)
        monkeypatch.setattr(fingerprints, "HOLD_SECONDS", node_swarm.LIMIT)

    def _trainer(self, name, endpoint, *_):
        return threading.Thread(target=self._train, args=(name, endpoint), daemon=True)

    def _train(self, name, endpoint):
        link = ProcessLink(endpoint)
        link.start(self.initial[name])
        if self.setups[name] is not None:
            link.announce_setup(self.setups[name])
        try:
            while isinstance(start := link.next_round(), RoundStart):
                link.submit(start.round, honest(name, start.round), bytes(32))
                link.outcome(start.round)
        except ConfigError as error:
            self.errors[name] = error
        endpoint.close()

    def first_round(self, then=None):
        """Return the members whose updates round 0 accepts."""

        async def story(swarm):
            for name in swarm.names:
                swarm.up(name)
            await swarm.until(lambda: self.ended(0))
            if then is not None:
                await then(swarm)

        run_swarm(self.swarm, story)
        return self.swarm.rounds(A)[0].accepted

    def ended(self, number):
        return (self.swarm.folder / A / "trace.jsonl").exists() and number in self.swarm.rounds(A)


def test_the_odd_member_abstains_and_takes_part_once_it_is_fixed(tmp_path, monkeypatch):
    loops = Loops(tmp_path, monkeypatch)
    loops.setups[D] = OTHER

    async def fix(swarm):
        await swarm.until(lambda: D in loops.errors and "schedule of peer-d" in swarm.notices(A))
        assert loops.errors.pop(D).code == "setup-differs"
        await swarm.down(D)
        loops.setups[D] = SAME
        swarm.up(D)
        await swarm.finished()

    assert loops.first_round(fix) == (A, B, C)
    assert (loops.swarm.rounds(A)[1].accepted, loops.errors) == ((A, B, C, D), {})


def test_equal_setups_stop_nobody(tmp_path, monkeypatch):
    loops = Loops(tmp_path, monkeypatch)
    loops.setups[D] = SAME | {"source": b"x" * 32}
    assert (loops.first_round(), loops.errors) == ((A, B, C, D), {})


def test_another_initial_model_stops_its_member_before_version_6(tmp_path, monkeypatch):
    """Later, it adopts the others' model; see ``test_start_agreement``."""
    loops = Loops(tmp_path, monkeypatch, version=5, task=Task())
    torch.manual_seed(6)
    loops.initial[D] = AgreedState.initial(nn.Linear(3, 2), version=5)
    assert loops.first_round(lambda swarm: swarm.until(lambda: D in loops.errors)) == (A, B, C)
    assert str(tmp_path / D) in loops.errors[D].hint


def test_the_wait_ends_if_the_others_announce_nothing(tmp_path, monkeypatch):
    loops = Loops(tmp_path, monkeypatch)
    monkeypatch.setattr(fingerprints, "HOLD_SECONDS", 2.0)
    loops.setups = {A: SAME, B: None, C: None, D: None}
    assert (loops.first_round(), loops.errors) == ((A, B, C, D), {})


@pytest.mark.slow
def test_members_behind_nat_compare_their_setups(tmp_path, monkeypatch):
    """Only those three announce anything, and no two of them keep a connection."""
    hidden = {name: {"host": "", "validator": False} for name in (E, F, G)}
    idle = {name: {"contributor": False} for name in (B, C, D)}
    loops = Loops(tmp_path, monkeypatch, 7, hidden | idle)
    loops.setups |= dict.fromkeys((A, B, C, D)) | {G: OTHER}
    monkeypatch.setattr(fingerprints, "HOLD_SECONDS", 10 * node_swarm.LIMIT)

    async def story(swarm):
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: loops.ended(0) and G in loops.errors)

    run_swarm(loops.swarm, story)
    assert loops.swarm.rounds(A)[0].accepted == (A, E, F)
