"""How far apart honest answers are on this machine, and how near a cheat's come.

Honest machines run one model with other thread counts, vector widths, batches or precisions; all of
that is done here, in processes of their own where torch must start anew. A cheat that wants to save
memory or time rounds the weights. ε is put between the two.

Shapes: T positions, V words or classes.
"""

from __future__ import annotations

import copy
import math
import os
import platform
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.data import Feed
from torchbft.pytorch.task import Task, load_task
from torchbft.tensors.state import AgreedState
from torchbft.tensors.verification.tolerance import NUMERIC, Tolerance

WIDTHS = ("default", "avx2", "avx512")
"""Vector widths that torch can be told to use, the first being none at all."""

BATCH = 16
DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16}
ALPHAS = (0.1, 0.3, 0.5, 0.7, 0.9)
"""Not 0 or 1, with which a lie in the text alone, or in the logits alone, would not be seen."""

BEYOND = 4
"""Times the honest spread: nearer cheats are taken for honest ones, so that ε is at least twice the
spread that was seen."""

ROUNDING = 2.0**-52
"""What a distance of equal answers may come to, since it is worked out in float64."""

SECONDS = 600
"""Bound of one process."""


@dataclass(frozen=True)
class Calibration:
    """One distance. honest: the largest to an answer that was computed plainly; lies: by cheat, the
    smallest. Both from one half of the requests; the shares are of the other half: of honest
    answers beyond ε, and of each cheat's."""

    tolerance: Tolerance
    honest: float
    cheats: Mapping[str, float]
    false_alarms: float
    detected: Mapping[str, float]


Answers = Sequence[tuple[list[int], Tensor]]
"""To each request: the likeliest word at each position, and the logits (T, V)."""


def calibrate(
    task: str, state: Path | None, steps: int, samples: int, dtypes: Sequence[str]
) -> list[Calibration]:
    """Measure every distance for a task's model: an agreed state, or one trained here. The first
    finding is that of texts with logits, at the alpha that tells most apart."""
    loaded = load_task(task)
    model = _model(loaded, state, steps)
    with tempfile.TemporaryDirectory() as folder:
        weights = Path(folder) / "model.safetensors"
        save_file({name: value.clone() for name, value in model.state_dict().items()}, weights)
        with ThreadPoolExecutor() as pool:
            ways = [pool.submit(_elsewhere, w, task, weights, samples, dtypes) for w in widths()]
        plain, *variants = [answers for way in ways for answers in way.result()]
    lies: dict[str, Answers] = {
        "another word": [([-1, *words[1:]], logits) for words, logits in plain]
    }
    cheats = {
        "int8 weights": rounded(model),
        "bfloat16 weights": copy.deepcopy(model).bfloat16().float(),
    }
    for name, cheat in cheats.items():
        if name.split()[0] not in dtypes:
            lies[name] = with_words(outputs(loaded, cheat, samples, 1, torch.float32))
    mixed = [Tolerance("text_and_logits", alpha=alpha) for alpha in ALPHAS]
    best = max((found(each, plain, variants, lies) for each in mixed), key=separation)
    del lies["another word"]  # the others look at logits alone
    return [best, *(found(Tolerance(name), plain, variants, lies) for name in NUMERIC)]


def widths() -> tuple[str, ...]:
    """Those that this processor has: told to use a wider one, torch dies of it."""
    widest = torch.backends.cpu.get_cpu_capability().lower()
    return WIDTHS[: WIDTHS.index(widest) + 1] if widest in WIDTHS else WIDTHS[:1]


def found(
    tolerance: Tolerance, plain: Answers, variants: Sequence[Answers], lies: Mapping[str, Answers]
) -> Calibration:
    """Put ε between honest answers and cheats, on one half of the requests; try it on the other."""
    pairs = tolerance.distance == "text_and_logits"

    def apart(other: Answers) -> list[float]:
        both = zip(plain, other, strict=True)
        return [tolerance(a, b) if pairs else tolerance(a[1], b[1]) for a, b in both]

    half = len(plain) // 2
    honest = [apart(variant) for variant in variants]
    lying = {name: apart(lie) for name, lie in lies.items()}
    spread = max(max(distances[:half]) for distances in honest)
    nearest = {name: min(distances[:half]) for name, distances in lying.items()}
    epsilon = between(spread, nearest.values())

    def beyond(distances: Sequence[float]) -> float:
        return sum(distance > epsilon for distance in distances) / len(distances)

    return Calibration(
        Tolerance(tolerance.distance, epsilon, tolerance.alpha),
        spread,
        nearest,
        beyond([distance for distances in honest for distance in distances[half:]]),
        {name: beyond(distances[half:]) for name, distances in lying.items()},
    )


def between(honest: float, lies: Iterable[float]) -> float:
    """ε: as many times the honest spread as the nearest cheat is times ε. A cheat that is not well
    beyond the spread cannot be told apart; ε is twice the spread if none can."""
    spread = max(honest, ROUNDING)
    beyond = [distance for distance in lies if distance > BEYOND * spread]
    return math.sqrt(spread * min(beyond)) if beyond else 2 * spread


def separation(finding: Calibration) -> tuple[float, float]:
    """How many times the honest spread the nearest cheat is away, in powers of two; of equals the
    alpha nearest to one half."""
    ratio = min(finding.cheats.values()) / max(finding.honest, ROUNDING)
    return round(math.log2(max(ratio, ROUNDING))), -abs(finding.tolerance.alpha - 0.5)


def machine_info() -> dict[str, Any]:
    """Where it was measured."""
    return {
        "machine": platform.machine(),
        "cores": os.cpu_count(),
        "torch": str(torch.__version__),
        "vectors": torch.backends.cpu.get_cpu_capability(),
    }


def save_calibration(finding: Calibration, measured: Mapping[str, Any], path: Path) -> None:
    """Keep it where ``torchbft.vote`` finds it, with what it was measured on."""
    facts = {"honest": finding.honest, "lies": dict(finding.cheats), **measured}
    msgspec.structs.replace(finding.tolerance, measured=facts).save(path)


# -- answers


def _model(task: Task, state: Path | None, steps: int) -> nn.Module:
    torch.manual_seed(0)
    model = task.build_model()
    if state is not None:
        AgreedState.load(state).load_into(model)
        return model.eval()
    optimizer, rng = task.build_optimizer(model), torch.Generator().manual_seed(0)
    feed = Feed(task.train_set, BATCH)
    order = torch.randint(feed.samples, (steps * BATCH,), generator=rng).tolist()
    for batch in feed.batches(order):
        optimizer.zero_grad()
        task.loss(model, batch, rng).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return model.eval()


def rounded(model: nn.Module) -> nn.Module:
    """A copy whose weights are rounded to 255 levels for each tensor."""
    cheaper = copy.deepcopy(model)
    with torch.no_grad():
        for weights in cheaper.parameters():
            step = weights.abs().max().clamp_min(1e-30) / 127
            weights.copy_((weights / step).round() * step)
    return cheaper


def outputs(
    task: Task, model: nn.Module, samples: int, batch: int, dtype: torch.dtype
) -> list[Tensor]:
    """The model's output to the last samples of the train set, one (T, V) for each."""
    seen: list[Tensor] = []

    def cast(_: nn.Module, given: tuple[Any, ...]) -> tuple[Any, ...]:
        return tuple(it.to(dtype) if _is_float(it) else it for it in given)

    def keep(_: nn.Module, given: object, output: Any) -> None:
        if not isinstance(output, Tensor) or output.dim() < 2:
            message = "the model must return one tensor of shape (batch, ..., classes)"
            raise ConfigError(message, code="unsupported-model-output")
        seen.extend(it.reshape(-1, output.shape[-1]).float() for it in output)

    hooks = [model.register_forward_pre_hook(cast), model.register_forward_hook(keep)]
    feed, rng = Feed(task.train_set, batch), torch.Generator().manual_seed(0)
    with torch.no_grad():
        for given in feed.batches(range(feed.samples - samples, feed.samples)):
            task.loss(model.to(dtype), given, rng)
    for hook in hooks:
        hook.remove()
    return seen


def _is_float(given: object) -> bool:
    return isinstance(given, Tensor) and given.is_floating_point()


def with_words(logits: Iterable[Tensor]) -> Answers:
    return [(logits_TV.argmax(-1).tolist(), logits_TV) for logits_TV in logits]


def _elsewhere(
    width: str, task: str, weights: Path, samples: int, dtypes: Sequence[str]
) -> list[Answers]:
    """All variants of a process with this vector width."""
    out = weights.with_name(f"{width}.safetensors")
    done = subprocess.run(
        [sys.executable, "-m", __name__, task, str(weights), str(samples), str(out), *dtypes],
        env={**os.environ, "ATEN_CPU_CAPABILITY": width},
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    if done.returncode:
        told = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
        message = f"the model failed with ATEN_CPU_CAPABILITY={width}: {told[-1]}"
        raise ConfigError(message, code="measurement-failed")
    found = load_file(out)
    names = dict.fromkeys(name.rpartition("/")[0] for name in sorted(found))
    return [with_words(found[f"{name}/{i}"] for i in range(samples)) for name in names]


def _variants(task: str, weights: str, samples: str, out: str, *dtypes: str) -> None:
    """What a process of its own does: every count of threads, batch and precision."""
    loaded = load_task(task)
    model = loaded.build_model()
    model.load_state_dict(load_file(weights))
    model.eval()
    found: dict[str, Tensor] = {}
    for threads in {1, 2, os.cpu_count() or 1}:
        torch.set_num_threads(threads)
        for batch in (1, BATCH):
            for dtype in dtypes:
                given = outputs(loaded, model, int(samples), batch, DTYPES[dtype])
                name = f"{dtype}, {threads} threads, batches of {batch}"
                found |= {f"{name}/{i}": it.contiguous() for i, it in enumerate(given)}
    save_file(found, out)


if __name__ == "__main__":
    _variants(*sys.argv[1:])
