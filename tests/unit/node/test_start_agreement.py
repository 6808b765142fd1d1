"""Different initial weights do not end a run, with real nodes and real training loops."""

import threading
from contextlib import nullcontext

import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.data import TensorDataset

import node_swarm
import torchbft
from checks import raises
from node_swarm import PATIENT, LocalSwarm, run_swarm
from torchbft.errors import UnfinishedError
from torchbft.node import shutdown, start_agreement
from torchbft.node.driver import PeerHost
from torchbft.node.model_store import ModelStore
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import Task, dump_run
from torchbft.primitives.screening import Screening
from torchbft.protocols import initial_model
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.solo import local_run
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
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

    is_frozen = False
    scales = None
    """The value of a buffer at each member."""
    failing = ""
    """A member whose node is expected to fail."""

    def __init__(self, directory, monkeypatch, count, version=LATEST_VERSION, timing=PATIENT):
        self.swarm = LocalSwarm(directory / "peers", count, rounds=2, timing=timing)
        run = replace(self.swarm.run, version=version, task=Task(), screening=Screening())
        for name, keys in self.swarm.keys.items():
            run = run.signed(name, keys.identity)
        self.swarm.run = run
        (directory / "run.toml").write_text(dump_run(run))
        monkeypatch.setattr(start_agreement, "DESCRIPTION_SECONDS", 0.2)
        monkeypatch.setattr(node_swarm, "Trainee", self._trainer)
        monkeypatch.setattr(shutdown, "LINGER_SECONDS", shutdown.LINGER_SECONDS)

    def _trainer(self, name, endpoint, *_):
        return threading.Thread(target=self._train, args=(name, endpoint), daemon=True)

    def _train(self, name, endpoint):
        model = build(self._seeds[name])
        model.weight.requires_grad_(not self.is_frozen)
        if self.scales:
            model.register_buffer("scale", torch.tensor(self.scales[name]))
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
        except (ConfigError, UnfinishedError) as error:
            self._endings[name] = error.code
            self.errors[name] = error

    def is_over(self):
        return len(self._endings) == len(self._seeds)

    def run(self, *seeds):
        """Return how the scripts end."""
        self._seeds = dict(zip(self.swarm.names, seeds, strict=True))
        self._endings = {}
        self.starts = {}
        self.errors = {}

        async def story(swarm):
            shutdown.LINGER_SECONDS = 60.0
            for name in swarm.names:
                swarm.up(name)
            self._failing = swarm.tasks.pop(self.failing, None)
            await swarm.until(self.is_over)

        run_swarm(self.swarm, story)
        return {*self._endings.values()}


@pytest.mark.parametrize(
    ("seeds", "adopted", "version"), [((1, 2), 1, 6), ((1, 2, 3, 3), 3, LATEST_VERSION)]
)
def test_members_adopt_one_model(seeds, adopted, version, tmp_path, monkeypatch, caplog):
    members = Members(tmp_path, monkeypatch, len(seeds), version)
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


def test_lost_announcements_are_repeated(tmp_path, monkeypatch):
    receive = PeerHost._on_fingerprint
    lost = []

    def lossy(self, sender, message):
        if sender == "peer-b" and len(lost) < 10:
            lost.append(message)
        else:
            receive(self, sender, message)

    monkeypatch.setattr(PeerHost, "_on_fingerprint", lossy)
    monkeypatch.setattr(initial_model, "REPEAT_SECONDS", 0.1)
    assert Members(tmp_path, monkeypatch, 2).run(1, 1) == {"finished"}
    assert len(lost) == 10


@pytest.mark.parametrize("is_frozen_here", [False, True])
def test_only_a_members_own_frozen_marks_count(is_frozen_here, tmp_path):
    def state(seed, frozen):
        model = nn.Sequential(build(0), build(seed)).bfloat16()
        model.get_submodule(frozen).requires_grad_(False)
        return AgreedState.initial(model, rule=pipeline.rule, version=run.version)

    run = local_run(4)
    pipeline = UpdatePipeline.from_run(run)
    store = ModelStore(run, pipeline, tmp_path, None)
    own = state(1, "1" if is_frozen_here else "0")
    offered = state(2, "0" if is_frozen_here else "1")
    store.attach(own, is_pending=True)
    if is_frozen_here:
        with raises(HaltError, "frozen-tensor-mismatch"):
            store.adopt(offered)
    else:
        store.adopt(offered)
        saved = AgreedState.load(store.start.path)
        assert (saved.root(), saved.layout.frozen) == (offered.root(), own.layout.frozen)


@pytest.mark.parametrize("seeds", [(1, 1), (1, 2)])
def test_a_sites_constants_are_never_replaced(seeds, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(initial_model, "REPEAT_SECONDS", 0.2)
    members = Members(tmp_path, monkeypatch, 2)
    members.scales = {"peer-a": [1e6, 5.0], "peer-b": [1e6, 80.0]}
    members.failing = "peer-b"
    members.is_over = lambda: members.errors and "it differs at peer-b" in script_log(caplog)
    members.run(*seeds)
    assert "(scale) are not the same here and at peer-a" in members.errors["peer-b"].what
    assert members.errors["peer-b"].hint.endswith("--local scale")
    assert "(scale) are not the same here and at peer-b" in script_log(caplog)


def test_constants_that_differ_by_rounding_are_adopted(tmp_path, monkeypatch):
    members = Members(tmp_path, monkeypatch, 2)
    members.scales = {"peer-a": 1.0, "peer-b": 1.000001}
    assert members.run(1, 1) == {"finished"}


def script_log(caplog):
    return " ".join(x.getMessage() for x in caplog.records if x.name.startswith("torchbft.pytorch"))


def test_other_frozen_tensors_are_not_adopted(tmp_path, monkeypatch, caplog):
    members = Members(tmp_path, monkeypatch, 4, timing=replace(node_swarm.TIMING, first_round=1.0))
    members.is_frozen = True
    members.failing = "peer-d"
    assert members.run(1, 1, 1, 2) == {"finished", "frozen-tensor-mismatch"}
    assert "trains from theirs" not in caplog.text


def test_a_run_of_version_5_still_halts(tmp_path, monkeypatch):
    members = Members(tmp_path, monkeypatch, 2, version=5, timing=replace(PATIENT, root_floor=1.0))
    assert members.run(1, 2) == {"halted"}


@pytest.mark.parametrize(
    ("own_steps", "other_steps", "accepted", "is_adopted"),
    [
        (0, 0, "", True),
        (0, 60, "", True),
        (60, 0, "", False),
        (60, 60, "", False),
        (60, 60, "weights", True),
    ],
)
def test_pretrained_weights_are_not_replaced(
    own_steps, other_steps, accepted, is_adopted, tmp_path, monkeypatch
):
    def state(seed, steps):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        for x in torch.randn(steps, 32, 32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), x[:, :4].argmax(1)).backward()
            optimizer.step()
        return AgreedState.initial(model, rule=pipeline.rule, version=run.version)

    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", accepted)
    run = local_run(2)
    pipeline = UpdatePipeline.from_run(run)
    store = ModelStore(run, pipeline, tmp_path, None)
    store.attach(own := state(1, own_steps), is_pending=True)
    with nullcontext() if is_adopted else raises(HaltError, "initial-weights-mismatch"):
        store.adopt(other := state(2, other_steps))
    assert store.current().root() == (other if is_adopted else own).root()
