"""A node that keeps the agreed state in memory, and writes a checkpoint every few rounds."""

import itertools
import os
import random
import shutil
from contextlib import ExitStack, closing

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from thinning import seeds
from torchbft.node.machine_share import MachineShare
from torchbft.node.model_store import ModelStore
from torchbft.primitives.filemap import map_file
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import Storage
from torchbft.primitives.site_metrics import SiteReport
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.storage import save_pace, state_images
from torchbft.storage.checkpoints import stored_rounds
from torchbft.storage.metrics_file import append_record
from torchbft.storage.payloads import PayloadStore
from torchbft.storage.retention import update_policy
from torchbft.tensors import state as state_module
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

pytestmark = pytest.mark.skipif(not state_images.are_supported(), reason="images need Linux")
RUN = local_run(4, training={"inner_steps": 1, "rounds": 40}, aggregation={"codec": "mask"})
LIGHT = replace(RUN, aggregation=replace(RUN.aggregation, aggregate_bits=4))


class Node:
    def __init__(self, folder, stack, run=RUN, every=4, in_memory=True):
        folder.mkdir()
        self.folder, self.stack, self.run = folder, stack, run
        self.settings = LocalSettings(0, every or 1, in_memory, saves_by_time=not every)
        self.restart()
        torch.manual_seed(0)
        self.model.attach(initial_state(nn.Linear(70, 50), run))

    def restart(self):
        """Forget all that is not on the disk, as a kill does."""
        share = self.stack.enter_context(closing(MachineShare(self.settings)))
        self.store, self.replayed = PayloadStore(self.folder / "payloads"), []
        self.pipeline = UpdatePipeline.from_run(self.run)
        self.model = ModelStore(self.run, self.pipeline, self.folder, self.store, share)
        self.model.resume(self.replayed.append)

    def play(self, *numbers):
        for number in numbers:
            state, accepted = self.model.current(), []
            for peer in range(4):
                draw = torch.Generator().manual_seed(10 * number + peer)
                values = torch.randn(state.layout.parameter_count, generator=draw)
                update = Update(values, state.float_buffers_B, state.int_buffers_I, state.layout)
                payload, _ = self.pipeline.codec.encode(update, turn=state.inner_step)
                accepted.append((f"m{peer}", self.store.put(payload, number)))
            ledger = LedgerFields(number + 1, state.inner_step + 1, 0, 0, bytes(32), bytes(32))
            self.model.apply(number, state.root(), accepted, 1, ledger)
        return self.root

    @property
    def root(self):
        return self.model.current().root()

    @property
    def checkpoints(self):
        return stored_rounds(self.folder / "checkpoints")

    def mapped(self):
        """Return the current state as a trainer holds it."""
        return AgreedState.decode(map_file(self.model.saved().file.fileno()), trusted=True)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(state_module, "MIN_MAPPED_BYTES", 0)
    with ExitStack() as stack:
        yield lambda name="a", **options: Node(tmp_path / name, stack, **options)


@pytest.mark.parametrize("run", [RUN, LIGHT], ids=["updates", "aggregates"])
def test_a_kill_after_any_round_loses_neither_its_state_nor_the_one_before(node, run):
    rare, plain = node(run=run), node("plain", run=run, every=1, in_memory=False)
    for number in (0, 1, 2, 3, 4, 6, 8, 9):  # two are void
        before, expected = plain.root, plain.play(number)
        assert rare.play(number) == expected
        shutil.rmtree(rare.folder / "payloads")  # as if they were pruned
        rare.restart()
        assert (rare.root, rare.model.disk.load_errors) == (expected, [])
        assert rare.model.by_root(before) is not None
        assert rare.model.saved().path.read_bytes() == plain.model.saved().path.read_bytes()
    assert (rare.checkpoints, rare.replayed) == ([4, 9], [9])
    assert [path.name for path in (rare.folder / "replay").iterdir()] == ["9"]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("voided", [0, 2, 3, 4])
def test_a_round_is_rolled_back_wherever_the_checkpoints_are(node, voided, restarts):
    rare = node()
    before = rare.play(*range(voided))
    rare.play(voided)
    if restarts:
        rare.restart()
    assert rare.model.rollback(voided)
    assert rare.root == before
    rare.restart()
    assert rare.root == before
    expected = node("plain", every=1, in_memory=False).play(*range(voided), voided + 1)
    assert rare.play(voided + 1) == expected
    rare.restart()
    assert rare.root == expected


@pytest.mark.parametrize("name", ["record", "[0-9a-f]*"])
def test_a_damaged_record_ends_the_replay_at_a_true_state(node, name):
    rare = node()
    first = rare.play(0)
    rare.play(1, 2)
    path = next((rare.folder / "replay/1").glob(name))
    path.write_bytes(path.read_bytes()[:-1] + bytes([path.read_bytes()[-1] ^ 1]))
    rare.restart()
    assert rare.root == first
    assert str(path) in rare.model.disk.load_errors[0]


def test_a_state_that_a_lagging_trainer_maps_never_changes(node):
    rare = node(every=100)
    rare.play(0)
    held = [rare.mapped()]
    expected = [held[0].encode()]
    rare.play(1, 2, 3, 4)
    assert not rare.checkpoints, "a third image was enough"
    for number in (5, 6, 7):
        held.append(rare.mapped())
        expected.append(held[-1].encode())
        rare.play(number)
    assert rare.checkpoints, "with every image held, a state goes to the disk"
    assert [state.encode() for state in held] == expected
    saved = rare.checkpoints
    held.clear()
    rare.play(8, 9)
    assert rare.checkpoints == saved


def test_two_images_serve_a_trainer_that_keeps_up(node):
    rare, files = node(every=100), set()
    for number in range(6):
        rare.play(number)
        held = rare.mapped()
        files.add(os.fstat(held.mapped.obj.descriptor).st_ino)
    assert len(files) == 2


def test_without_the_readers_lock_a_mapped_state_would_change(node, monkeypatch):
    monkeypatch.setattr(state_images.StateImage, "claim", lambda _: True)
    rare = node(every=100)
    rare.play(0)
    held = rare.mapped()
    before = held.parameters_D.clone()
    rare.play(1)
    assert not torch.equal(held.parameters_D, before)


def test_a_job_finds_a_state_without_a_checkpoint_by_its_path(node):
    rare = node()
    stored = rare.model.stored_by_root(root := rare.play(0))
    rare.play(1, 2, 3)
    assert AgreedState.load(stored.path).root() == root


def test_a_machine_with_little_memory_writes_every_round(node):
    small = node(in_memory=False)
    small.play(0, 1)
    assert small.checkpoints == [1, 2]
    assert not (small.folder / "replay").exists()


def test_kept_rounds_and_the_final_model_get_a_checkpoint(node):
    rare = node(every=100)
    update_policy(rare.folder, RUN, rounds=[1])
    root = rare.play(0, 1, 2, 3)
    assert rare.checkpoints == [2]
    rare.model.save_final()
    rare.restart()
    assert (rare.checkpoints, rare.replayed, rare.root) == ([2, 3, 4], [], root)


def test_a_round_that_is_named_once_it_has_ended_gets_a_checkpoint(node):
    rare = node(every=100)
    root = rare.play(0, 1)
    update_policy(rare.folder, RUN, rounds=[1])
    last = rare.play(2, 3)
    assert AgreedState.load(rare.folder / "checkpoints/round-2.safetensors").root() == root
    rare.restart()
    assert (rare.checkpoints, rare.root) == ([2], last)


def test_a_forked_worker_does_not_hold_an_image(node):
    rare = node(every=100)
    rare.play(0)
    first = rare.model.saved().file.name
    held = [rare.mapped()]
    inherited = os.dup(held[0].mapped.obj.descriptor)  # shares the lock, as a fork does
    held.clear()
    rare.play(1, 2)
    os.close(inherited)
    assert rare.model.saved().file.name == first


@pytest.mark.parametrize("seed", seeds(2, 6))
def test_any_mix_of_kills_settings_voids_and_lagging_readers_gives_the_same_roots(node, seed):
    draw, run = random.Random(seed), (RUN, LIGHT)[seed % 2]
    rare, plain, held = node(run=run), node("plain", run=run, every=1, in_memory=False), []
    for number in range(14):
        assert rare.play(number) == plain.play(number)
        if draw.random() < 0.4:
            rare.settings = LocalSettings(0, draw.choice([1, 2, 3, 7]), draw.random() < 0.8)
            rare.restart()
        if draw.random() < 0.2:
            assert [each.model.rollback(number) for each in (rare, plain)] == [True, True]
        assert rare.root == plain.root
        held = [*held[draw.randrange(3) :], (rare.mapped(), plain.model.current().encode())]
        assert all(state.encode() == expected for state, expected in held)


@pytest.mark.parametrize(
    ("round_seconds", "budget", "saved"),
    [
        (400, 1 << 30, [16, 17, 18]),
        (60, 1 << 30, [6, 11, 16]),
        (0, 1 << 30, [1, 17]),
        (0, 1, [16, 17, 18]),
    ],
)
def test_saves_of_a_second_take_a_small_share_of_the_time(
    node, monkeypatch, round_seconds, budget, saved
):
    ticks = itertools.count()
    trained = 0
    monkeypatch.setattr(save_pace, "monotonic", lambda: trained + next(ticks))
    monkeypatch.setattr(save_pace, "MIN_BYTES", 0)
    timed = node(run=replace(RUN, storage=Storage(payload_budget_bytes=budget)), every=0)
    for number in range(18):
        trained += round_seconds
        root = timed.play(number)
    timed.restart()
    assert (timed.checkpoints, timed.root) == (saved, root)


def test_a_round_gets_a_checkpoint_if_the_next_one_is_no_better(node):
    rare = node(every=100)
    for number, loss in enumerate([5.0, 4.0, 3.0, 3.5, 3.2, 3.6]):
        root = rare.play(number)
        append_record(rare.folder, SiteReport(number, "a", {"loss": loss}))
    rare.restart()
    assert (rare.checkpoints, rare.replayed, rare.root) == ([3], [3, 4, 5], root)
