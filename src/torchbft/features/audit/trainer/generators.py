"""Keep members whose accelerators draw different random numbers out of one audited run.

From one seed, a CPU and each kind of accelerator draw different dropout masks, so a replay on one
would fail an honest member on another. The run file therefore pins the accelerator's generator that
the task draws from as ``audit.generator``. Without it, a task may draw only from the CPU's.

A member is checked when it joins, and again at every batch that it trains or replays, because a
task may begin to draw late. It then sends no update and gives no verdict.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache

import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import nn

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.devices import compute_devices
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.randomness import forked_generators, noting_draws, seed_torch
from torchbft.pytorch.task import seed_step

PROBE_VALUES = 1 << 22
"""More than a GPU draws at once. Beyond that, its numbers depend on how many cores it has."""

VERSION_2_TYPE = "cuda"
"""A version 2 run has no pin, and its members may draw from this type of accelerator."""

_log = logging.getLogger(__name__)


def generator_name(device_type: str) -> str:
    """Return a device type and a digest of a dropout mask that it draws, as ``TYPE/DIGEST``."""
    with forked_generators():
        seed_torch(0)
        ones = torch.ones(PROBE_VALUES, dtype=torch.float32, device=device_type)
        mask = nn.functional.dropout(ones).bool().cpu()
    digest = sha256("audit/generator", mask.numpy().tobytes())
    return f"{device_type}/{digest.hex()[:16]}"


def pin_generator(run: RunSpec, drawn: Collection[str]) -> RunSpec:
    """Return ``run`` with the generator that its task drew from. An existing pin is kept."""
    if (
        not drawn
        or not run.format.has_generator_pin
        or run.audit is UNSET
        or run.audit.generator is not UNSET
    ):
        return run
    return replace(run, audit=replace(run.audit, generator=generator_name(min(drawn))))


def check_generator(run: RunSpec, model: nn.Module) -> None:
    """Raise ConfigError if the run pins a generator that the model's device does not have."""
    pinned = _pinned(run)
    if not pinned:
        return
    types = {device.type for device in compute_devices(model)}
    wanted = _device_type(pinned)
    own = generator_name(wanted) if wanted in types else ", ".join(sorted(types))
    if own != pinned:
        raise ConfigError(
            f"the task draws random numbers on {pinned}, but this member's model is on {own}",
            where="audit.generator",
            hint="use the kind of accelerator and the version of torch that pinned the task; to mix"
            " devices, remove this key, and draw only from the rng argument of loss",
            code="generator-mismatch",
        )


@contextmanager
def checking_draws(run: RunSpec) -> Iterator[None]:
    """Raise ConfigError after a block that drew from an accelerator which the run does not pin.

    A run without a pinned task, such as a calibration's, has no other members and is not checked.
    """
    with noting_draws() as drawn:
        yield
    if not run.task.digest:
        return
    others = drawn - {_device_type(_pinned(run))}
    if not others:
        return
    if not run.format.has_generator_pin and others == {VERSION_2_TYPE}:
        _warn_unpinned()
        return
    own = generator_name(min(others))
    how = (
        f'set generator = "{own}" under [audit]'
        if run.format.has_generator_pin
        else "create a new run"
    )
    raise ConfigError(
        f"the task draws random numbers on {own}, which other members may not reproduce",
        where="audit.generator",
        hint="train on the CPU, or draw only from the rng argument of loss; if every member has"
        f" this kind of accelerator, {how} and let them sign it",
        code="generator-mismatch",
    )


def checking_step(
    run: RunSpec, round: int, index: int, member: str, hook: TrainerHook | None
) -> AbstractContextManager[None]:
    """Return ``checking_draws`` for a training step. A simulated attacker is not checked."""
    if hook is not None:
        return nullcontext()
    seed_step(run, round, index, member)  # as the step will, so that only a draw makes a difference
    return checking_draws(run)


def _pinned(run: RunSpec) -> str:
    """Return the ``generator_name`` that the run pins, or nothing."""
    if run.audit is UNSET or run.audit.generator is UNSET:
        return ""
    return run.audit.generator


def _device_type(name: str) -> str:
    return name.partition("/")[0]


@cache
def _warn_unpinned() -> None:
    _log.warning(
        "the task draws random numbers on a GPU, which a version 2 run cannot pin; unless every"
        " member has the same kind of GPU, honest members will fail their audits"
    )
