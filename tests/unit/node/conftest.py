"""Fixtures for the model store and state sync: a small run with its states and updates."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
import torch
from torch import nn

from small_runs import run_among
from torchbft.node.model_store import ModelStore
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import RunSpec, Task, Training
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

NAMES = tuple(PeerId(f"peer-{letter}") for letter in "abcd")


def model() -> nn.Module:
    torch.manual_seed(5)
    return nn.Linear(3, 2)


def small_run() -> RunSpec:
    return run_among(NAMES, training=Training(rounds=5, inner_steps=2))


@dataclass
class StoredPeer:
    """A model store with its payloads and checkpoints. ``restarted()`` reopens the directory."""

    run: RunSpec
    pipeline: UpdatePipeline
    folder: Path
    initial: AgreedState
    store: PayloadStore
    checkpoints: CheckpointStore
    model_store: ModelStore

    def restarted(self) -> StoredPeer:
        return open_peer(self.run, self.folder, self.initial)

    def payload(self, value: float, round: int = 0) -> bytes:
        """Store an update whose values all equal ``value``, and return its root."""
        return self.store.put(self.encoded(value), Round(round))

    def encoded(self, value: float) -> bytes:
        values_D = torch.full((self.initial.layout.parameter_count,), value)
        update = Update(values_D, torch.zeros(0), torch.zeros(0, dtype=torch.int64))
        return self.pipeline.codec.encode(update)[0]

    def fields(self, round: int) -> LedgerFields:
        return LedgerFields(round + 1, 2 * (round + 1), 0, 0, bytes(32), bytes(32))

    def apply(self, round: int, value: float = 0.5) -> bytes:
        """Apply a round in which all four members sent the same update, and return the new root."""
        root = self.payload(value, round)
        applied = self.model_store.apply(
            round,
            self.model_store.current().root(),
            [(name, root) for name in NAMES],
            1,
            self.fields(round),
        )
        assert applied is not None
        assert applied.round == round
        return applied.root


def open_peer(run: RunSpec, folder: Path, initial: AgreedState) -> StoredPeer:
    folder.mkdir(exist_ok=True)
    pipeline = UpdatePipeline.from_run(run)
    store = PayloadStore(folder / "payloads")
    checkpoints = CheckpointStore(folder / "checkpoints")
    model_store = ModelStore(run, pipeline, folder, store)
    return StoredPeer(run, pipeline, folder, initial, store, checkpoints, model_store)


@pytest.fixture
def initial() -> AgreedState:
    return AgreedState.initial(model(), rule=UpdatePipeline.from_run(small_run()).rule)


@pytest.fixture
def peer(tmp_path: Path, initial: AgreedState) -> Callable[[str], StoredPeer]:
    """Return a factory for fresh peers, in a run whose file names the start root."""
    run = msgspec.structs.replace(small_run(), task=Task(start_root=initial.root().hex()))
    return lambda name: open_peer(run, tmp_path / name, initial)


@pytest.fixture
def started(peer: Callable[[str], StoredPeer], initial: AgreedState) -> StoredPeer:
    """Return a peer that holds the run's start state."""
    made = peer("me")
    made.model_store.attach(initial)
    return made
