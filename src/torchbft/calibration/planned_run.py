"""Train a language model as a member of a planned run, and compare that with the plain loop.

The member judges, holds trials and overlaps its rounds. The model has the proportions of Llama 3.2
1B: its tied embedding is a fifth of its parameters.

Shape suffixes: D parameter values, B samples, C channels.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional

from torchbft.features.screening.calibration import ScreeningNode
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.session import join
from torchbft.pytorch.sharding import box
from torchbft.pytorch.solo import local_run

VOCABULARY, WIDTH, LAYERS, USED_TOKENS = 2048, 128, 8, 64
BLOCK_VALUES = 1 << 14
"""Blocks are as small beside this model as the usual ones are beside a billion parameters."""
TOKENS = list(torch.arange(USED_TOKENS, device="cpu"))


class TiedModel(nn.Module):
    """Its weights are the same on every device."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.ModuleList(_block() for _ in range(LAYERS))
        generator = torch.Generator().manual_seed(0)
        for weight in self.parameters():
            weight.detach().normal_(std=0.05, generator=generator)

    def forward(self, tokens_B: Tensor) -> Tensor:
        """Return the loss of predicting each token's successor."""
        tokens_B = tokens_B.to(self.tokens.weight.device)
        hidden_BC = self.tokens(tokens_B)
        for block in self.blocks:
            hidden_BC = hidden_BC + block(hidden_BC)
        logits = functional.linear(hidden_BC, self.tokens.weight)
        return functional.cross_entropy(logits.float(), (tokens_B + 1) % USED_TOKENS)


def _block() -> nn.Module:
    expand = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
    return nn.Sequential(expand, nn.GELU(), nn.Linear(4 * WIDTH, WIDTH, bias=False))


@dataclass(frozen=True)
class PlannedResult:
    """What a member has done.

    Attributes:
        change_D: The final parameters minus the initial ones.
        plain_bytes: The device's peak memory without torchbft, or 0 if it reports none.
        member_bytes: The same in the run.
    """

    node: ScreeningNode
    change_D: Tensor
    plain_bytes: int
    member_bytes: int

    @property
    def extra_bytes(self) -> float:
        """By how much the run raises the peak, per parameter."""
        return (self.member_bytes - self.plain_bytes) / len(self.change_D)


def planned_run(codec: str, *, overlap: bool, rounds: int = 3) -> RunSpec:
    """Return a short run with screening."""
    training = {"rounds": rounds, "inner_steps": 4, "batch_size": 16, "overlap": overlap}
    aggregation = {"codec": codec}
    return local_run(
        training=training, data={"mode": "private"}, aggregation=aggregation, screening={}
    )


def train_as_member(device: torch.device, run: RunSpec) -> PlannedResult:
    """Take some plain steps, and then train the same model in a run."""
    plain_bytes = _plain_peak(device, run.training.batch_size)
    node = ScreeningNode(run)
    with small_blocks(), PeakMemory(device) as peak:
        model, optimizer = _build(device)
        swarm = join(run, model, optimizer, link=node, private=True, progress=False)
        start_D = swarm.state.parameters_D.clone()
        swarm.score_with(_loss)
        for tokens_B in swarm.batches(TOKENS):
            _step(model, optimizer, tokens_B)
    return PlannedResult(node, swarm.state.parameters_D - start_D, plain_bytes, peak.bytes)


class PeakMemory:
    """Measures what the allocator of a CUDA or XPU device holds at most, beyond what it did before.

    Attributes:
        bytes: The result, or 0 for another device.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = getattr(torch, device.type) if device.type in ("cuda", "xpu") else None
        self._before = 0
        self.bytes = 0

    def __enter__(self) -> PeakMemory:
        if self._module is not None:
            gc.collect()
            self._module.reset_peak_memory_stats(self._device)
            self._before = self._module.memory_allocated(self._device)
        return self

    def __exit__(self, *_: object) -> None:
        if self._module is not None:
            self.bytes = self._module.max_memory_allocated(self._device) - self._before


@contextmanager
def small_blocks() -> Iterator[None]:
    """Move and encode ``BLOCK_VALUES`` at a time."""
    usual = box.DEVICE_BLOCK_VALUES
    box.DEVICE_BLOCK_VALUES = BLOCK_VALUES
    try:
        yield
    finally:
        box.DEVICE_BLOCK_VALUES = usual


def _plain_peak(device: torch.device, batch_size: int) -> int:
    tokens_B = torch.stack(TOKENS[:batch_size])
    _step(*_build(device), tokens_B)  # libraries keep the workspaces of their first call
    with PeakMemory(device) as peak:
        model, optimizer = _build(device)
        for _ in range(3):
            _step(model, optimizer, tokens_B)
    return peak.bytes


def _build(device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    """A fused step needs no temporary memory, in which a copy of the model could hide."""
    model = TiedModel().to(device)
    is_fused = device.type in ("cuda", "xpu")
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=is_fused or None)


def _loss(model: nn.Module, tokens_B: Tensor) -> Tensor:
    loss: Tensor = model(tokens_B)
    return loss


def _step(model: nn.Module, optimizer: torch.optim.Optimizer, tokens_B: Tensor) -> None:
    optimizer.zero_grad()
    torch.autograd.backward(_loss(model, tokens_B))
    optimizer.step()
