"""Measure how far honest workers and a learner disagree across CPU settings.

A process for each vector width samples with each thread count, through the key-value cache. This
process then checks those tokens in one pass, as a learner does. A margin is at most twice the error
of a log-probability, so the errors bound the margins of all the near-ties that were not sampled.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from torchbft.calibration.simd import available_widths, run_with_width
from torchbft.features.rollouts.trainer.sampling import Tokens, complete, log_probs, padded
from torchbft.features.rollouts.trainer.task import PromptBatch, Task
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.rl import MAX_TOLERANCE, Rl
from torchbft.primitives.wording import plural
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import build_model, load_task
from torchbft.tensors.quantized import keep_layout_
from torchbft.tensors.state import AgreedState

SAFETY = 10.0
"""The factor between the tolerance and the largest margin that the measured errors allow."""


class SampledGroup(msgspec.Struct, frozen=True):
    """One prompt's completions, with the log-probabilities that their worker saw."""

    index: int
    seed: bytes
    completions: list[Tokens]
    log_probs: list[list[float]]


@dataclass(frozen=True)
class RolloutDrift:
    """The largest error of a log-probability, and the largest margin, among ``tokens`` tokens."""

    tokens: int
    error: float
    margin: float


@dataclass(frozen=True)
class RolloutCalibration:
    """A value for ``rl.tolerance``, which is never below the default, and what it rests on."""

    tolerance: float
    honest: dict[str, RolloutDrift]


def _prompt(task: Task, model: nn.Module, index: int) -> PromptBatch:
    """Return the first usable prompt from ``index`` on."""
    for at in range(index, index + len(task.train_set)):
        if (prompt := PromptBatch(task, model, [task.prompts[at % len(task.prompts)]])).tokens:
            return prompt
    raise prompt.errors[0]


def sample_group(task: Task, model: nn.Module, index: int, seed: bytes) -> SampledGroup:
    """Sample for one prompt, and record the logits on the way."""
    prompt, seen = _prompt(task, model, index), list[Tensor]()

    def record(module: nn.Module, inputs: object, output: Any) -> None:
        seen.append(getattr(output, "logits", output)[:, -1].clone())

    with model.register_forward_hook(record):
        completions = complete(prompt.sampler.generate(model, prompt.tokens, seed))
    own = log_probs(torch.stack(seen, dim=1), padded(completions), task.temperature).tolist()
    rows = [row[: len(tokens)] for row, tokens in zip(own, completions, strict=True)]
    return SampledGroup(index, seed, completions, rows)


def measure_drift(task: Task, model: nn.Module, groups: list[SampledGroup]) -> RolloutDrift:
    """Check sampled groups as a learner does."""
    errors, margin = list[float](), 0.0
    for group in groups:
        prompt = _prompt(task, model, group.index)
        check = prompt.sampler.check(model, prompt.tokens, group.seed, group.completions)
        margins_BL, own_BL = complete(check)
        margin = max(margin, float(margins_BL.max()))
        for own, theirs in zip(own_BL.tolist(), group.log_probs, strict=True):
            errors += (abs(one - other) for one, other in zip(own, theirs, strict=False))
    return RolloutDrift(len(errors), max(errors), margin)


def _load(spec: str, state: Path | None) -> tuple[Task, nn.Module]:
    if not isinstance(task := load_task(spec), Task):
        what, hint = f"{spec} is not a torchbft.rl.Task", "pass --task rl, or file.py:Class"
        raise ConfigError(what, code="rl-task-mismatch", where="--task", hint=hint)
    model = build_model(task, local_run()).eval()
    keep_layout_(model)
    if state is not None:
        AgreedState.load(state).load_into(model)
    return task, model


def calibrate_rollouts(
    spec: str, state: Path | None, prompts: int, progress: Callable[[str], None]
) -> RolloutCalibration:
    """Measure the tolerance for a task.

    Args:
        spec: A built-in task, or ``file.py:Class``.
        state: A checkpoint of the policy, or None for the initial one.
        prompts: The prompts to sample for in each setting.
        progress: Called with a line before each part of the work.

    Raises:
        ConfigError: The task is not for reinforcement learning, or a process failed.
    """
    (task, model), honest = _load(spec, state), dict[str, RolloutDrift]()
    with tempfile.TemporaryDirectory() as scratch:
        out = Path(scratch) / "groups.json"
        if state is None:  # another vector width would build a slightly different model
            AgreedState.initial(model).save(state := Path(scratch) / "policy.safetensors")
        for width in available_widths():
            progress(f"sampling with ATEN_CPU_CAPABILITY={width}")
            run_with_width(width, __name__, [out, width, spec, state, prompts], what="sampling")
            found = msgspec.json.decode(out.read_bytes(), type=dict[str, list[SampledGroup]])
            honest |= {name: measure_drift(task, model, groups) for name, groups in found.items()}
    bound = max(max(2 * one.error, one.margin) for one in honest.values())
    tolerance = max(float(f"{SAFETY * bound:.2g}"), Rl().tolerance)
    return RolloutCalibration(min(tolerance, MAX_TOLERANCE), honest)


def _sample_with_each_thread_count(out: str, width: str, spec: str, state: str, count: str) -> None:
    (task, model), found = _load(spec, Path(state)), {}
    for threads in sorted({1, 2, min(os.cpu_count() or 1, 16)}):
        torch.set_num_threads(threads)
        name = f"{width}, {plural(threads, 'thread')}"
        seeds = (f"{name}/{index}".encode() for index in range(int(count)))
        found[name] = [sample_group(task, model, *seed) for seed in enumerate(seeds)]
    Path(out).write_bytes(msgspec.json.encode(found))


if __name__ == "__main__":
    _sample_with_each_thread_count(*sys.argv[1:])
