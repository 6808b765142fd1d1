"""A Merkle commitment to the training steps of one round, against which a replay can be checked.

Every ``LEAF_STEPS`` inner steps, a leaf commits to the model and the inner optimizers. The last
leaf commits to the final model, the residual before and after the round, and the payload, so a
member cannot train honestly and then submit something else. The root of the leaves is the
``trace_root`` in the member's commitment. A run with audits uses ``pytorch.audit`` instead, which
commits to every step.

Shape suffix: D parameter values.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from torch import Tensor
from torch.optim import Optimizer

from torchbft.primitives import wire
from torchbft.primitives.digests import blake3_digest, merkle_root
from torchbft.tensors.state import values_digest

LEAF_STEPS = 16
"""Inner steps between leaves.

Hashing then takes about 0.1 % of the training time, and an honest replay of so few steps drifts
little enough to be distinguished from a forged one.
"""


class TrainingTranscript:
    """The leaves of one round, in order."""

    def __init__(self, round: int, start_root: bytes) -> None:
        self.leaves = [blake3_digest("trace/start", round.to_bytes(8, "big"), start_root)]

    def step(self, step: int, model: bytes, inner: bytes) -> None:
        """Commit to the roots of the model and the optimizers after ``step`` inner steps."""
        self.leaves.append(blake3_digest("trace/step", step.to_bytes(8, "big"), model, inner))

    def finish(
        self, step: int, end: bytes, before: bytes, after: bytes, payload_root: bytes
    ) -> bytes:
        """Add the last leaf, and return the transcript's root.

        Args:
            step: The number of batches trained.
            end: Root of the final model.
            before: Root of the residual before the round.
            after: Root of the residual if the update is accepted.
            payload_root: Root of the encoded update.
        """
        parts = (end, before, after, payload_root)
        self.leaves.append(blake3_digest("trace/end", step.to_bytes(8, "big"), *parts))
        return merkle_root("trace", self.leaves)


def model_root(tensors: Mapping[str, Tensor]) -> bytes:
    """Return the root of a model's tensors, on any device, in the order given."""
    return merkle_root("trace/model", [_value_root(name, each) for name, each in tensors.items()])


def residual_root(values_D: Tensor | None) -> bytes:
    """Return the root of a residual. ``values_D`` is None without error feedback."""
    return _value_root("residual", values_D)


def inner_root(optimizers: Iterable[Optimizer]) -> bytes:
    """Return the root of the optimizers' state, with parameters in param-group order."""
    leaves = [
        leaf
        for index, optimizer in enumerate(optimizers)
        for leaf in _optimizer_leaves(f"{index}", optimizer)
    ]
    return merkle_root("trace/inner", leaves)


def _optimizer_leaves(name: str, optimizer: Optimizer) -> Iterable[bytes]:
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    for position, parameter in enumerate(parameters):
        state = optimizer.state.get(parameter, {})
        for key in sorted(state, key=str):
            yield _value_root(f"{name}/{position}/{key}", state[key])


def _value_root(name: str, value: object) -> bytes:
    """Hash a tensor, a scalar, or nested containers of them."""
    if isinstance(value, Tensor):
        kind = wire.encode((str(value.dtype), tuple(value.shape)))
        digest = values_digest(value.detach().to_dense(), value.dtype)
        return blake3_digest("trace/tensor", name.encode(), kind, digest)
    if isinstance(value, dict):
        items = sorted(value.items(), key=lambda item: str(item[0]))
        return _container_root(name, [_value_root(f"{name}/{key}", item) for key, item in items])
    if isinstance(value, list | tuple):
        return _container_root(
            name, [_value_root(f"{name}/{i}", item) for i, item in enumerate(value)]
        )
    plain = value if isinstance(value, bool | int | float | str | None) else type(value).__name__
    return blake3_digest("trace/value", name.encode(), wire.encode(plain))


def _container_root(name: str, roots: Sequence[bytes]) -> bytes:
    return blake3_digest("trace/nest", name.encode(), *roots)
