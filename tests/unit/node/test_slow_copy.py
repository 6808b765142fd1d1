"""A node catches up although copying the state takes longer than many rounds."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from node_swarm import LocalSwarm, honest, run_swarm
from torchbft.net.payloads.plane import ROUNDS_SERVED, DataPlane
from torchbft.node.model_store import ModelStore
from torchbft.node.state_sync import service
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Timing

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")
JOINS_AT, COPY_ROUNDS = 3, ROUNDS_SERVED + 3


@pytest.mark.slow
def test_the_rounds_missed_during_a_copy_are_aggregated_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held: list[Any] = []
    adopted: list[tuple[ModelStore, int]] = []
    is_copying, has_arrived = threading.Event(), threading.Event()
    fetch, adopt = DataPlane.fetch, ModelStore.adopt

    def slow_fetch(plane: DataPlane, *arguments: Any, **options: bool) -> None:
        if options.get("transient") and not adopted:
            held.append((plane, *arguments))
        else:
            fetch(plane, *arguments, **options)

    def counted_adopt(store: ModelStore, state: Any) -> None:
        adopted.append((store, state.round))
        adopt(store, state)

    def payload(name: PeerId, round_: int) -> bytes:
        if round_ == JOINS_AT:
            is_copying.wait()
        if round_ == JOINS_AT + COPY_ROUNDS:
            has_arrived.wait()
        return honest(name, round_)

    async def story(swarm: LocalSwarm) -> None:
        for name in (A, B, C):
            swarm.up(name, payload)
        await swarm.until(lambda: JOINS_AT in swarm.trainees[A].opened)
        host = swarm.up(D)
        await swarm.until(lambda: bool(held and host._model.state_sync._protocol.vouched()))
        is_copying.set()
        last = JOINS_AT + COPY_ROUNDS - 1  # a root signed as the copy arrives would start another
        await swarm.until(lambda: host._model.state_sync._protocol._recent[-1].round == last)
        for arguments in held:
            fetch(*arguments, transient=True)
        model = host._model._model
        await swarm.until(lambda: model.current().round == last + 1)
        # Any member whose ledger lags may copy a state, so count only this one's, and only so far.
        copies = [round_ for store, round_ in adopted if store is model]
        assert len(copies) == 1
        assert copies[0] <= JOINS_AT
        assert swarm.notices(D).count("is behind") == 1
        has_arrived.set()
        await swarm.finished()

    monkeypatch.setattr(service, "RETRY_SECONDS", 0.5)
    monkeypatch.setattr(service, "STALLED_RETRIES", 1000)
    monkeypatch.setattr(DataPlane, "fetch", slow_fetch)
    monkeypatch.setattr(ModelStore, "adopt", counted_adopt)
    timing = Timing(commit_floor=0.2, attest_floor=20.0, first_round=1.0)
    swarm = LocalSwarm(tmp_path, rounds=JOINS_AT + COPY_ROUNDS + 2, timing=timing)
    try:
        run_swarm(swarm, story)
    finally:
        is_copying.set()
        has_arrived.set()
    assert len({swarm.root(name) for name in swarm.names}) == 1
