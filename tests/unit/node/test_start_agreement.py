"""Different initial weights do not end a run, with real nodes and real training loops."""

import threading
from unittest.mock import Mock

import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.data import TensorDataset

import node_swarm
import torchbft
from node_swarm import PATIENT, LocalSwarm, run_swarm
from torchbft.node import shutdown, start_agreement
from torchbft.node.fingerprints import Fingerprints
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Task, dump_run
from torchbft.primitives.screening import Screening
from torchbft.protocols.initial_model import StartVerdict
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.verify.run import verify

DATA = TensorDataset(torch.linspace(-1, 1, 256).view(64, 4))


def build(seed):
    model = nn.Linear(4, 2)
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        nn.init.normal_(parameter, generator=generator)
    return model


def loss_fn(model, batch):
    return model(batch[0]).square().mean()


class Members:
    """A run that pins no model. Its trainers are plain loops in threads."""

    odd_frozen = ""
    """If set, all members freeze a tensor, and this one's node is expected to fail."""

    def __init__(self, directory, monkeypatch, count, version=6, timing=PATIENT):
        self.swarm = LocalSwarm(directory / "peers", count, rounds=2, timing=timing)
        run = replace(self.swarm.run, version=version, task=Task(), screening=Screening())
        for name, keys in self.swarm.keys.items():
            run = run.signed(name, keys.identity)
        self.swarm.run = run
        (directory / "run.toml").write_text(dump_run(run))
        monkeypatch.setattr(node_swarm, "Trainee", self._trainer)
        monkeypatch.setattr(shutdown, "LINGER_SECONDS", shutdown.LINGER_SECONDS)

    def _trainer(self, name, endpoint, *_):
        return threading.Thread(target=self._train, args=(name, endpoint), daemon=True)

    def _train(self, name, endpoint):
        model = build(self._seeds[name])
        model.weight.requires_grad_(not self.odd_frozen)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        link = ProcessLink(endpoint)
        # A node that exits at once might not have sent its root to every other.
        link.leave = lambda: None
        swarm = torchbft.join(self.swarm.run, model, optimizer, link=link, private=True)
        swarm.score_with(loss_fn)
        try:
            for batch in swarm.batches(DATA):
                self.starts.setdefault(name, model.bias.tolist())
                optimizer.zero_grad()
                loss_fn(model, batch).backward()
                optimizer.step()
            self._endings[name] = swarm.over.status
        except ConfigError as error:
            self._endings[name] = error.code

    def run(self, *seeds):
        """Return how the scripts end."""
        self._seeds = dict(zip(self.swarm.names, seeds, strict=True))
        self._endings = {}
        self.starts = {}

        async def story(swarm):
            shutdown.LINGER_SECONDS = 60.0
            for name in swarm.names:
                swarm.up(name)
            self._failing = swarm.tasks.pop(self.odd_frozen, None)
            await swarm.until(lambda: len(self._endings) == len(seeds))

        run_swarm(self.swarm, story)
        return {*self._endings.values()}


@pytest.mark.parametrize(("seeds", "adopted"), [((1, 2), 1), ((1, 2, 3, 3), 3)])
def test_members_adopt_one_model_and_are_warned(seeds, adopted, tmp_path, monkeypatch, caplog):
    members = Members(tmp_path, monkeypatch, len(seeds))
    assert members.run(*seeds) == {"finished"}
    assert [*members.starts.values()] == [build(adopted).bias.tolist()] * len(seeds)
    assert "trains from theirs" in caplog.text
    assert "judges none" not in caplog.text
    assert verify(tmp_path).ok


def test_if_none_is_safe_all_raise_and_the_corrected_scripts_run(tmp_path, monkeypatch):
    members = Members(tmp_path, monkeypatch, 4)
    assert members.run(1, 2, 3, 4) == {"initial-weights-mismatch"}
    assert members.run(5, 5, 5, 5) == {"finished"}
    assert [*members.starts.values()] == [build(5).bias.tolist()] * 4
    assert verify(tmp_path).ok


def test_a_lost_announcement_is_repeated_by_a_member_that_has_kept_its_model(tmp_path, monkeypatch):
    receive = Fingerprints.on_message
    lost = []

    def lossy(self, sender, message):
        if sender == "peer-b" and len(lost) < 10:
            lost.append(message)
        else:
            receive(self, sender, message)

    monkeypatch.setattr(Fingerprints, "on_message", lossy)
    monkeypatch.setattr(start_agreement, "ASK_SECONDS", 0.1)
    assert Members(tmp_path, monkeypatch, 2).run(1, 1) == {"finished"}
    assert len(lost) == 10


@pytest.mark.parametrize(("previous", "is_kept"), [(None, False), ("a round", True)])
def test_a_newcomer_does_not_wait_while_a_later_epoch_waits_for_it(previous, is_kept):
    node = Mock()
    node.effects.stopped = False
    node.state = Mock(phase=RoundPhase.READY, previous=previous)
    agreement = start_agreement.StartAgreement(node, Mock(), Mock(), Mock())
    agreement._verdict = lambda: StartVerdict("wait")
    node.model.confirm_start.side_effect = lambda: setattr(node.model, "is_start_pending", False)
    agreement.begin()
    assert node.model.confirm_start.called == is_kept


def test_other_frozen_tensors_are_not_adopted(tmp_path, monkeypatch, caplog):
    members = Members(tmp_path, monkeypatch, 4, timing=replace(node_swarm.TIMING, first_round=1.0))
    members.odd_frozen = "peer-d"
    assert members.run(1, 1, 1, 2) == {"finished", "frozen-tensor-mismatch"}
    assert "trains from theirs" not in caplog.text


def test_a_run_of_version_5_still_halts(tmp_path, monkeypatch):
    members = Members(tmp_path, monkeypatch, 2, version=5, timing=replace(PATIENT, root_floor=1.0))
    assert members.run(1, 2) == {"halted"}
