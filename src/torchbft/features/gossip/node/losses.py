"""Have the trainer measure the models that a member's screen asks about, in a side job."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec

from torchbft.features.gossip.protocol.screen import Losses, Measurement
from torchbft.net.effect_loop import EffectLoop
from torchbft.node.jobs import JobQueue
from torchbft.primitives.wire import Count, Wire, encode

MIX_JOB = "mix"
CANDIDATES_FOLDER = "gossip-candidates"
NO_LOSS = "the trainer has no loss function to judge with"
FAILED = "the trainer failed to measure the loss, or has exited"


class MixRequest(Wire, frozen=True):
    """A ``Measurement`` of state files. The trainer returns MessagePack losses, or nothing."""

    files: tuple[str, ...]
    batches: Count
    seed: bytes


class TrainerLosses:
    """Answers one ``Measurement`` at a time. Call its methods on the event loop."""

    def __init__(self, folder: Path, jobs: JobQueue, effects: EffectLoop) -> None:
        self._folder = folder.absolute() / CANDIDATES_FOLDER
        self._jobs = jobs
        self._effects = effects
        self._then: Callable[[Losses], None] | None = None
        self._why_stopped = ""

    def measure(self, asked: Measurement, then: Callable[[Losses], None]) -> None:
        """Call ``then`` once, with the losses or with why there are none."""
        self._then = then
        if self._why_stopped:
            self._answer(self._why_stopped)
        else:
            self._effects.in_thread(lambda: self._write(asked), self._submit)

    def stop(self, reason: str) -> None:
        """Answer the pending measurement and all later ones with ``reason``."""
        self._why_stopped = reason
        self._jobs.cancel(MIX_JOB, None)
        self._answer(reason)

    def remove_files(self) -> None:
        """Delete the models that were written for the trainer."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def _write(self, asked: Measurement) -> MixRequest:
        self.remove_files()
        self._folder.mkdir(exist_ok=True)
        files = []
        for index, state in enumerate(asked.models):
            path = self._folder / f"{index}.safetensors"
            with path.open("wb") as file:  # not synced, because no restart reads it
                file.writelines(state.encode_chunks(frozen=False))
            files.append(str(path))
        return MixRequest(tuple(files), asked.batches, asked.seed)

    def _submit(self, request: MixRequest) -> None:
        if not self._why_stopped:
            self._jobs.submit(MIX_JOB, None, encode(request), self._on_result)

    def _on_result(self, result: bytes | None) -> None:
        if result is None:
            self._answer(FAILED)
        elif result:
            self._answer(msgspec.msgpack.decode(result, type=list[list[float]]))
        else:
            self.stop(NO_LOSS)  # or every step would write its files in vain

    def _answer(self, losses: Losses) -> None:
        then = self._then
        self._then = None
        if then is not None and not self._effects.stopped:
            then(losses)
