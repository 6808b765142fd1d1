"""Seed the global random generators of the CPU and the accelerators, and restore them."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from torchbft.primitives.digests import sha256
from torchbft.pytorch.devices import compute_devices

_MT_WORDS, _MT_OFFSET = 624, 24
"""Size and byte offset of the Mersenne Twister's words in ``torch.get_rng_state()``."""

OwnGenerator = random.Random | np.random.RandomState | np.random.Generator | torch.Generator

GeneratorStates = dict[str, Callable[[], Any]]
"""For each generator, a function that restores its saved state."""


class RoundRandomness:
    """Switches torch, NumPy and ``random`` between the script's stream and a seeded one.

    Covers the CPU generator and those of the accelerators that the model computes on.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._script: GeneratorStates = {}
        self._paused: GeneratorStates = {}

    def seed(self, key: bytes, purpose: str, number: int) -> None:
        """Seed every generator from the arguments. An empty ``key`` changes nothing."""
        if not key:
            return
        self._script, self._paused = {**self._snapshot(), **self._script}, {}

        def derive(name: str) -> bytes:
            parts = (key, purpose.encode(), name.encode(), number.to_bytes(8, "big"))
            return sha256("trainer/random", *parts)

        random.seed(derive("python"))
        np.random.seed(np.frombuffer(derive("numpy"), dtype="<u4"))
        fill_generator(torch.default_generator, derive("cpu"))
        for device, backend in self._accelerators().items():
            seed = getattr(backend, "manual_seed_all", backend.manual_seed)
            seed(int.from_bytes(derive(device.type)[:8], "big") >> 1)

    def pause(self) -> None:
        """Switch to the script's stream until ``resume``."""
        if self._script:
            paused = self._snapshot()
            self.restore()
            self._paused = paused

    def resume(self) -> None:
        """Continue the seeded stream where ``pause`` left it; does nothing if it is not paused."""
        if self._paused:
            self._script = self._snapshot()
            _apply(self._paused)
            self._paused = {}

    def restore(self) -> None:
        """Return to the script's stream, as it was before the first ``seed``."""
        _apply(self._script)
        self._script, self._paused = {}, {}

    def _snapshot(self) -> GeneratorStates:
        saved: GeneratorStates = {
            "python": partial(random.setstate, random.getstate()),
            "numpy": partial(np.random.set_state, np.random.get_state()),
            "cpu": partial(torch.set_rng_state, torch.get_rng_state()),
        }
        for device, backend in self._accelerators().items():
            if hasattr(backend, "get_rng_state"):
                saved[str(device)] = partial(
                    backend.set_rng_state, backend.get_rng_state(device), device
                )
        return saved

    def _accelerators(self) -> dict[torch.device, ModuleType]:
        devices = compute_devices(self._model)
        backends: dict[torch.device, Any] = {
            device: getattr(torch, device.type, None) for device in devices if device.type != "cpu"
        }
        return {
            device: backend
            for device, backend in backends.items()
            if hasattr(backend, "manual_seed")
        }


def seed_torch(seed: int) -> None:
    """Like ``torch.manual_seed``, but without its millisecond of overhead for unused backends."""
    torch.default_generator.manual_seed(seed)
    for backend in _active_backends().values():
        getattr(backend, "manual_seed_all", backend.manual_seed)(seed)


def reseed(generators: Iterable[OwnGenerator], seed: int) -> None:
    """Give each of a script's own generators another seed, derived from one."""
    seeds = np.random.default_rng(seed)
    for generator in generators:
        if isinstance(generator, random.Random | np.random.RandomState):
            generator.seed(int(seeds.integers(2**32)))
        elif isinstance(generator, torch.Generator):
            generator.manual_seed(int(seeds.integers(2**63)))
        else:
            generator.bit_generator.state = type(generator.bit_generator)(
                seeds.integers(2**63)
            ).state


@contextmanager
def seeding(seed: int, generators: Collection[OwnGenerator]) -> Iterator[None]:
    """Seed the global generators, and for the duration of the block a script's own."""
    with ExitStack() as stack:
        for generator in generators:
            if isinstance(generator, random.Random):
                stack.callback(generator.setstate, generator.getstate())
            elif isinstance(generator, np.random.Generator):
                stack.callback(
                    setattr, generator.bit_generator, "state", generator.bit_generator.state
                )
            else:
                stack.callback(generator.set_state, generator.get_state())  # type: ignore[arg-type]
        reseed(generators, seed)
        seed_all(seed)
        yield


def seed_all(seed: int) -> None:
    """Seed the global generators of torch, NumPy and ``random``."""
    seed_torch(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)


@contextmanager
def forked_generators() -> Iterator[None]:
    """Restore torch's generators after the block: the CPU's, and those of accelerators in use.

    Unlike ``torch.random.fork_rng``, it does not initialize CUDA, which takes time and memory.
    """
    cpu, states = torch.get_rng_state(), _accelerator_states()
    try:
        yield
    finally:
        torch.set_rng_state(cpu)
        for device, state in states.items():
            getattr(torch, device.type).set_rng_state(state, device)


@contextmanager
def noting_draws() -> Iterator[set[str]]:
    """Yield a set that receives the types of the accelerators whose generators the block moves."""
    before, drawn = _accelerator_states(), set[str]()
    yield drawn
    after = _accelerator_states()
    drawn.update(key.type for key, state in before.items() if not torch.equal(state, after[key]))


def _active_backends() -> dict[str, Any]:
    """Return the modules, such as ``torch.cuda``, of the accelerators that this process may use."""
    accelerator, active = torch.accelerator.current_accelerator(), {}
    for name in {"cuda", accelerator.type if accelerator else "cuda"}:
        backend: Any = getattr(torch, name, None)
        if not hasattr(backend, "manual_seed") or getattr(backend, "_is_in_bad_fork", bool)():
            continue
        if getattr(backend, "is_initialized", backend.is_available)():  # MPS has only the latter
            active[name] = backend
    return active


def _accelerator_states() -> dict[torch.device, Tensor]:
    return {
        torch.device(name, index): backend.get_rng_state(torch.device(name, index))
        for name, backend in _active_backends().items()
        if hasattr(backend, "get_rng_state")
        for index in range(backend.device_count())
    }


def _apply(snapshot: GeneratorStates) -> None:
    for restore in snapshot.values():
        restore()


def fill_generator(generator: torch.Generator, key: bytes) -> torch.Generator:
    """Seed and return a generator. On the CPU, ``manual_seed`` keeps 32 bits, too few to hide."""
    seed = int.from_bytes(sha256("trainer/initial-seed", key)[:8], "big") >> 1
    torch.Generator.manual_seed(generator, seed)  # that of a secret generator does nothing
    if generator.device.type != "cpu":
        return generator
    state = generator.get_state()
    words = np.random.SeedSequence(int.from_bytes(key, "big"), pool_size=8).generate_state(
        _MT_WORDS
    )
    state.numpy()[_MT_OFFSET : _MT_OFFSET + 8 * _MT_WORDS].view(np.uint64)[:] = words
    return generator.set_state(state)
