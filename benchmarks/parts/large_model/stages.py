"""One member's work in a round, stage by stage, with more members than a machine could run.

The trainer's and the node's own code run in one process, on real files. The other members' payloads
are variations of this member's. Sockets and the ledger are left out.
"""

from __future__ import annotations

import itertools
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from parts.large_model.models import adamw, build
from support.measuring import scratch_directory
from torch.utils.data import TensorDataset

from torchbft.features.screening.ledger.attempts import Attempt, ScreeningQuestion
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.node.machine_share import MachineShare
from torchbft.node.model_store import ModelStore
from torchbft.node.replay_log import RoundInputs
from torchbft.primitives import machine
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Feed
from torchbft.pytorch.extensions.base import JoinedMember
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.compression.mask import MaskReader
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.threads import using_threads

BATCH_SIZE, WARM_UP_ROUNDS = 2, 3
TRAINER, NODE = ("load", "encode"), ("receive", "aggregate", "step")
SAVING = ("save optimizer", "save residual", "save checkpoint")


class Cell(NamedTuple):
    """One kind of round. In a forced one, an attacker rules out aggregation on bits."""

    members: int
    threads: int
    is_forced: bool = False


class Stopwatch:
    """CPU and wall seconds by stage. A stage's time excludes that of the stages within it."""

    def __init__(self) -> None:
        self._seconds: defaultdict[str, np.ndarray] = defaultdict(lambda: np.zeros(2))
        self._stack = [""]
        self._since = self._now()

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """Count the body, or a decorated function, towards a stage."""
        self._switch()
        self._stack.append(name)
        try:
            yield
        finally:
            self._switch()
            self._stack.pop()

    def watching(self, name: str, owner: object, function: str) -> Any:
        """Return a context in which a function of the product counts towards a stage."""
        return patch.object(owner, function, self.stage(name)(getattr(owner, function)))

    def take(self) -> dict[str, np.ndarray]:
        """Return the times, and start again."""
        found = defaultdict(lambda: np.zeros(2), self._seconds)
        self._seconds.clear()
        return found

    def _switch(self) -> None:
        now = self._now()
        self._seconds[self._stack[-1]] += now - self._since
        self._since = now

    @staticmethod
    def _now() -> np.ndarray:
        return np.array([time.process_time(), time.perf_counter()])


def variation(payload: bytes | memoryview, own: MaskReader, seed: int, *, is_forcing: bool) -> Any:
    """Return another member's payload, in which a quarter of the signs and all scales differ."""
    levels, random = own.levels, np.random.default_rng(seed)
    data = np.frombuffer(payload, np.uint8).copy()
    signs = data[-len(levels.negative) :]
    flips = np.bitwise_and(*np.frombuffer(random.bytes(2 * len(signs)), np.uint8).reshape(2, -1))
    signs[:-1] ^= (flips if levels.idle is None else flips & ~levels.idle)[:-1]
    codes = data[: -len(signs)][-2 * len(levels.codes_G) :].view("<u2")
    codes += random.integers(0, 64, len(codes), np.uint16) * (codes > 0)
    if is_forcing:  # too small to be rescaled to the median
        codes[::8] -= np.uint16(10 << 7) * (codes[::8] > 0)
    return data.data


class Member:
    """A trainer and its node."""

    def __init__(self, name: str, run: RunSpec, folder: Path, stack: ExitStack) -> None:
        self.run, self.watch = run, Stopwatch()
        self.model, self.samples, self.loss_of = build(name)
        self.optimizer = adamw(self.model)
        self.pipeline, self.store = UpdatePipeline.from_run(run), PayloadStore(folder / "payloads")
        share = stack.enter_context(closing(MachineShare(machine.LocalSettings.from_environment())))
        self.node = ModelStore(run, self.pipeline, folder, self.store, share)
        self.node.attach(initial_state(self.model, run, folder))
        self.state = self._mapped()
        self.work = LocalRound(
            self.model, [self.optimizer], [], run, start=self.state, residual_folder=folder
        )
        self.work.weights.is_watched = False  # a script without ``on_round``
        self.work.resume(self.state)
        for stage, owner, function in (
            ("save optimizer", self.work.kept, "finish"),
            ("save residual", self.work.feedback, "submit"),
            ("save residual", self.work.feedback, "settle"),
            ("save checkpoint", CheckpointStore, "save"),
            ("aggregate", ModelStore, "_aggregate"),
        ):
            stack.enter_context(self.watch.watching(stage, owner, function))

    def _mapped(self) -> AgreedState:
        """Return the node's state as a trainer gets it."""
        return AgreedState.decode(map_file(self.node.saved().file.fileno()), trusted=True)

    def play(self, cell: Cell, *, screens: bool = False) -> dict[str, np.ndarray]:
        """Play a round, and return the time of each stage."""
        stage, number = self.watch.stage, Round(self.state.round)
        with stage("load"):
            self.work.begin(RoundStart(number, None, self.state))
        self.optimizer.zero_grad(set_to_none=False)
        batch = self.samples[torch.randint(len(self.samples), (BATCH_SIZE,))]
        self.loss_of(self.model, batch).backward()
        self.optimizer.step()
        self.work.batch_done()
        with stage("encode"):
            payload = self.work.finish().payload
        with using_threads(lambda: cell.threads):
            accepted = self._receive(payload, cell)
            f = (cell.members - 1) // 3
            ledger = LedgerFields(number + 1, number + 1, 0, 0, bytes(32), bytes(32))
            if screens:
                self._screen(
                    RoundInputs(number, self.node.current().root(), ledger, tuple(accepted), f)
                )
            with stage("step"):
                self.node.apply(number, self.node.current().root(), accepted, f, ledger)
        with stage("load"):
            self.state = self._mapped()
            self.work.settle(RoundOutcome(number, True, False, "", self.state))
        for _, root in accepted:
            self.store.path(root).unlink()
        return self.watch.take()

    def _receive(self, payload: bytes | memoryview, cell: Cell) -> list[tuple[PeerId, bytes]]:
        own, accepted = self.pipeline.codec.read(payload, self.state.layout), []
        assert isinstance(own, MaskReader)
        for index in range(cell.members):
            other = variation(payload, own, index, is_forcing=cell.is_forced and not index)
            with self.watch.stage("receive"):
                root = self.store.put(other, Round(self.state.round))
                assert self.node.payload_error(root) is None
            accepted.append((PeerId(f"m{index:03}"), root))
        return accepted

    def _screen(self, inputs: RoundInputs) -> None:
        """Time a quiet round's check, by a trainer that waits for the round's outcome."""
        timed = self.watch.stage("model passes")
        loss = timed(lambda model, batch: self.loss_of(model, *batch))
        feed = Feed(TensorDataset(self.samples), BATCH_SIZE)
        member = JoinedMember(NodeClient(None), "judge", (0, 1), print, awaits_weights=lambda: True)
        judge = UpdateJudge(self.run, self.model, loss, feed, {}, member=member)
        judge.memory.check = lambda *_: (False, {})  # an alarm would repeat the check
        file = self.node.prepare(inputs).path
        backward = timed(torch.autograd.grad)
        with patch.object(torch.autograd, "grad", backward), self.watch.stage("screening"):
            layout, codec = self.state.layout, self.pipeline.codec
            updates = {
                author: codec.open(self.store.path(root), layout, validated=True)
                for author, root in inputs.accepted
            }
            candidates = RoundCandidates(
                self.pipeline, self.state, updates, inputs.f, inputs.ledger
            )
            candidate = AgreedState.load(file, initial_values={}, trusted=True)
            question = ScreeningQuestion(inputs.round, Attempt(), inputs.f, bytes(32))
            if judge.judge(candidates, candidate, question) is None:
                raise SystemExit("the judge abstained, so its figure would be too low")


def measure(
    name: str, cells: list[Cell], repeats: int, save_every: int, screened: list[int]
) -> dict[str, Any]:
    """Return nanoseconds per parameter. The rounds must be a multiple of ``save_every``.

    The stages that do not depend on the cell are means over all rounds, and the others medians.
    """
    assert repeats * len(cells) % save_every == 0, "or saving would get the wrong share"
    print(f"{name}, saving every {save_every}...", file=sys.stderr, flush=True)
    settings = {"training": {"inner_steps": 1, "batch_size": BATCH_SIZE, "rounds": 1000}}
    run = local_run(4, aggregation={"codec": "mask"}, screening={}, **settings)
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, {machine.SAVE_EVERY: str(save_every)}))
        member = Member(name, run, stack.enter_context(scratch_directory()), stack)
        for _ in range(WARM_UP_ROUNDS):
            member.play(cells[0])
        rounds = [(cell, member.play(cell)) for _, cell in itertools.product(range(repeats), cells)]
        judged = {count: member.play(Cell(count, 1), screens=True) for count in screened}
        size = member.state.layout.parameter_count

    def per_parameter(average: Callable[..., float], seconds: Iterator[float]) -> float:
        return round(float(average(seconds)) * 1e9 / size, 2)

    def row(cell: Cell) -> dict[str, Any]:
        own = [times for kind, times in rounds if kind == cell]
        cpu = {x: per_parameter(statistics.median, (times[x][0] for times in own)) for x in NODE}
        walls = (times["aggregate"][1] + times["step"][1] for times in own)
        return cell._asdict() | cpu | {"node_wall": per_parameter(statistics.median, walls)}

    means = {}
    for stage in (*TRAINER, *SAVING):
        means[stage] = per_parameter(statistics.mean, (times[stage][0] for _, times in rounds))
    rows = [*map(row, cells)]
    for each in rows:
        each["total"] = round(sum(means.values()) + sum(each[stage] for stage in NODE), 2)
    return {
        "model": name,
        "parameters": size,
        "save_every": save_every,
        "every_cell": means,
        "cells": rows,
        "screening": {
            count: {
                x: round(float(times[x][0]) * 1e9 / size, 1) for x in ("screening", "model passes")
            }
            for count, times in judged.items()
        },
    }
