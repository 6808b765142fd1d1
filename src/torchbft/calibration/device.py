"""Train a small model on this machine's accelerator, for ``torchbft doctor --device``.

Shape suffixes: D parameter values, B samples, T tokens, C channels, R rows.
"""

from __future__ import annotations

import math
import os
import platform
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from torchbft.calibration.planned_run import planned_run, train_as_member
from torchbft.features.audit.calibration import MARGIN
from torchbft.features.screening.calibration import REVERSED
from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch
from torchbft.pytorch.devices import tf32_operators
from torchbft.pytorch.links.base import RoundStart, RunOver
from torchbft.pytorch.sharding import box, transfer
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.task import Task, start_state
from torchbft.pytorch.train import train_with
from torchbft.runfile.planner.codecs import COMPACT, TWO_BITS
from torchbft.tensors.state import AgreedState

CODECS = ("compact", "float32", "bfloat16", "int8", "sparseloco", "mask")
VOCABULARY, WIDTH, HEADS, LENGTH, SAMPLES = 64, 128, 4, 32, 32
MAX_DISTANCE = 0.25
"""How far a run may end from the CPU's, as a share of the distance that training covers. Adam and
quantization magnify rounding, while a wrong kernel gives about 1."""
PLANNED_CODECS = {"compact": COMPACT.name, "two bits": TWO_BITS.name}
MAX_EXTRA_BYTES = 1.0
"""Per parameter, above the plain loop's peak. A copy of the model would take 4."""
CPU = torch.device("cpu")
_VARIABLES = (
    *("CUDA_VISIBLE_DEVICES", "CUDA_LAUNCH_BLOCKING", "NVIDIA_TF32_OVERRIDE"),
    *("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"),
)


class DeviceError(RuntimeError):
    """The device computed a wrong result."""


def _uniform(seed: int, count: int) -> Tensor:
    """Return numbers in [0, 1) that are the same on every machine, unlike torch's."""
    return torch.from_numpy((np.random.PCG64(seed).random_raw(count) >> np.uint64(40)) * 2.0**-24)


class _Model(nn.Module):
    """Has an embedding, a convolution, attention and a normalization."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.convolution = nn.Conv1d(WIDTH, WIDTH, 3, padding=1, bias=False)
        self.attention = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        for seed, weight in enumerate(self.parameters()):
            weight.detach().copy_((_uniform(seed, weight.numel()).view(weight.shape) - 0.5) / 4)

    def forward(self, tokens_BT: Tensor) -> Tensor:
        """Return the loss of predicting each token's successor in the vocabulary."""
        hidden_BTC = self.convolution(self.embedding(tokens_BT).mT).mT
        heads = self.attention(hidden_BTC).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        queries, keys, values = heads.unbind()
        mixed = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        hidden_BTC = functional.layer_norm(hidden_BTC + mixed.transpose(1, 2).flatten(2), [WIDTH])
        targets = (tokens_BT.flatten() + 1) % VOCABULARY
        return functional.cross_entropy(self.head(hidden_BTC).flatten(0, 1), targets)


class _TrialTask(Task):
    """Draws each batch from its step's seed, because a ``SoloNode`` restarts its data order."""

    tokens_BT = (_uniform(99, SAMPLES * LENGTH) * VOCABULARY).long().view(SAMPLES, LENGTH)
    train_set = TensorDataset(tokens_BT)

    def __init__(self, device: torch.device) -> None:
        self.device = device

    def build_model(self) -> nn.Module:
        return _Model().to(self.device)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=1e-3)

    def loss(self, model: nn.Module, batch: Batch, rng: torch.Generator) -> Tensor:
        rows = torch.randint(SAMPLES, (len(batch[0]),), generator=rng)
        loss: Tensor = model(self.tokens_BT[rows].to(self.device))
        return loss

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        return model(self.tokens_BT[:2].to(self.device)).item(), None


class _Node(SoloNode):
    """Keeps the latest agreed state, and ends the trainer when the round ``crash_at`` begins."""

    state: AgreedState
    crash_at: int | None = None

    def next_round(self) -> RoundStart | RunOver:
        start = super().next_round()
        assert start.state is not None, "the member has offered one"
        self.state = start.state
        if isinstance(start, RoundStart) and start.round == self.crash_at:
            raise InterruptedError
        return start


class DeviceTrial:
    """The checks of the current accelerator, or of the CPU if there is none.

    Each returns what it measured, or raises. They change torch's settings for the whole process.
    """

    def __init__(self) -> None:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # for deterministic products
        accelerator = torch.accelerator.current_accelerator()
        self.device = accelerator if accelerator and torch.accelerator.is_available() else CPU
        self._default_tf32 = tf32_operators()
        # With ``warn_only``, CUDA's attention kernels stay nondeterministic.
        torch.use_deterministic_algorithms(True, warn_only=self.device.type != "cuda")
        _allow_tf32(is_allowed=False)

    def describe(self) -> str:
        """Return the device, its libraries and the system."""
        parts = [self.device.type]
        if self.device.type == "cuda":
            gpu = torch.cuda.get_device_properties(self.device)
            parts = [
                f"{gpu.name}, capability {gpu.major}.{gpu.minor}, {gpu.total_memory >> 20} MiB",
                f"HIP {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}",
                f"{torch.cuda.mem_get_info()[0] >> 20} MiB free",
                f"{torch.cuda.device_count()} visible",
                f"cuDNN {torch.backends.cudnn.version()}",  # type: ignore[no-untyped-call]
                f"allocator {torch.cuda.get_allocator_backend()}",
                f"TF32 by default in {' and '.join(self._default_tf32) or 'nothing'}",
            ]
        parts += [f"{name}={os.environ[name]}" for name in _VARIABLES if name in os.environ]
        return "; ".join([*parts, platform.platform(), torch.backends.cpu.get_cpu_capability()])

    def checks(self) -> dict[str, Callable[[], str]]:
        """Return the checks by name."""
        checks: dict[str, Callable[[], str]] = {
            f"codec {codec}": partial(self._check_codec, codec) for codec in CODECS
        }
        for label, codec in PLANNED_CODECS.items():
            checks[f"planned run with {label}"] = partial(self._check_planned, codec)
        checks["transfer"] = self._check_transfer
        checks["repeat"] = self._check_repeat
        checks["restart"] = self._check_restart
        is_cuda = self.device.type == "cuda"
        for precision in ("float32", "tf32", "bfloat16") if is_cuda else ("float32", "bfloat16"):
            checks[f"gradients in {precision}"] = partial(self._fingerprint, precision)
        return checks

    def _check_codec(self, codec: str) -> str:
        run = _trial_run(codec)
        start_D = start_state(_TrialTask(CPU), run).parameters_D
        own_D, expected_D = (_train(device, run).parameters_D for device in (self.device, CPU))
        distance = float((own_D - expected_D).norm() / (expected_D - start_D).norm())
        found = f"after two rounds, the relative distance from the CPU's model is {distance:.1e}"
        if not distance <= MAX_DISTANCE:
            raise DeviceError(found)
        return found

    def _check_planned(self, codec: str) -> str:
        run = planned_run(codec, overlap=True)
        own, expected = (train_as_member(device, run) for device in (self.device, CPU))
        distance = float((own.change_D - expected.change_D).norm() / expected.change_D.norm())
        dropped = [" ".join(names) or "none" for names in own.node.dropped]
        memory = "this device reports no peak of memory"
        if own.plain_bytes:
            memory = (
                f"the peak of memory is {own.member_bytes:,} bytes against {own.plain_bytes:,} in"
                f" the plain loop ({own.extra_bytes:+.2f} per parameter)"
            )
        found = (
            f"with overlap and {own.node.trials} trials, the relative distance from the CPU's model"
            f" is {distance:.1e}; the judge dropped {', '.join(dropped)}; {memory}"
        )
        for is_wrong, what in (
            (own.node.abstentions, f"the judge abstained ({', '.join(own.node.abstentions)})"),
            (own.node.dropped[:1] != [(REVERSED,)], f"the judge missed the update of {REVERSED}"),
            (not distance <= MAX_DISTANCE, "the model differs from the CPU's"),
            (own.extra_bytes > MAX_EXTRA_BYTES, "the run needs too much memory"),
        ):
            if is_wrong:
                raise DeviceError(f"{what}: {found}")
        return found

    def _check_transfer(self) -> str:
        """More blocks of the usual size than may be on their way at once."""
        count = (transfer.MAX_UPLOADS + 1) * box.DEVICE_BLOCK_VALUES + 1
        sent_D = torch.arange(count, dtype=torch.int32, device=CPU)
        there_D = transfer.copy_(torch.empty_like(sent_D, device=self.device), sent_D)
        if not torch.equal(transfer.host_copy(there_D.neg_()), -sent_D):
            raise DeviceError("values changed on their way to the device and back")
        return f"{count:,} values cross to the device and back unchanged"

    def _check_repeat(self) -> str:
        first, *others = (_digest(_gradients(self.device, "float32")) for _ in range(5))
        if any(other != first for other in others):
            raise DeviceError("one step gives different gradients, so audits would fail")
        return "with deterministic algorithms, a step gives the same bits five times"

    def _check_restart(self) -> str:
        run = _trial_run("mask")
        with tempfile.TemporaryDirectory() as folder:
            crashing = _Node(run)
            crashing.crash_at = 1
            with suppress(InterruptedError):
                _train(self.device, run, crashing, Path(folder))
            resumed = _train(self.device, run, _Node(run, resume=crashing.state), Path(folder))
        # Not the roots, which also cover the position in the data that a ``SoloNode`` restarts.
        if not resumed.parameters_D.equal(_train(self.device, run).parameters_D):
            raise DeviceError("a member that restarts ends with another model")
        return "the optimizer's state and the residual continue bit for bit"

    def _fingerprint(self, precision: str) -> str:
        gradients = _gradients(self.device, precision)
        exact = _gradients(CPU, "float64")
        error = max(map(_worst_row_error, gradients, exact, strict=True))
        if not error < 1:
            raise DeviceError(f"a row of a gradient is off by {error:.1e} of its size")
        # Two members can each be this far from the exact gradient, in opposite directions.
        return (
            f"fingerprint {_digest(gradients)}; off by {error:.1e} in the worst row; beside another"
            f" fingerprint, audits need a tolerance of at least {2 * MARGIN * error:.0e}"
        )


def _trial_run(codec: str) -> RunSpec:
    training = {"rounds": 2, "inner_steps": 3, "batch_size": 4}
    return local_run(training=training, data={"samples": SAMPLES}, aggregation={"codec": codec})


def _train(
    device: torch.device, run: RunSpec, node: _Node | None = None, folder: Path | None = None
) -> AgreedState:
    node = node or _Node(run)
    train_with(_TrialTask(device), node, run, peer="peer-00", folder=folder)
    return node.state


def _allow_tf32(*, is_allowed: bool) -> None:
    torch.backends.cuda.matmul.allow_tf32 = is_allowed
    torch.backends.cudnn.allow_tf32 = is_allowed


@contextmanager
def _computing_in(precision: str, device: torch.device) -> Iterator[None]:
    _allow_tf32(is_allowed=precision == "tf32")
    try:
        with torch.autocast(device.type, torch.bfloat16, enabled=precision == "bfloat16"):
            yield
    finally:
        _allow_tf32(is_allowed=False)


def _gradients(device: torch.device, precision: str) -> list[Tensor]:
    model = _Model().to(device, torch.float64 if precision == "float64" else torch.float32)
    with _computing_in(precision, device):
        loss = model(_TrialTask.tokens_BT.to(device))
        return [gradient.cpu() for gradient in torch.autograd.grad(loss, [*model.parameters()])]


def _digest(gradients: list[Tensor]) -> str:
    return sha256(
        "doctor/gradients", *(gradient.numpy().tobytes() for gradient in gradients)
    ).hex()[:12]


def _worst_row_error(found: Tensor, exact: Tensor) -> float:
    errors_R = (found - exact).flatten(1).norm(dim=1) / exact.flatten(1).norm(dim=1)
    return float(errors_R.nan_to_num(math.inf).max())
