"""Find the objects that a script has in its variables when it calls torchbft."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any, Self

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.round.script.kept import is_stateful
from torchbft.pytorch.round.script.user_code import is_script


def script_variables() -> list[object]:
    """Return the values of all calling functions' local and global variables, nearest first."""
    values: list[object] = []
    for frame in _script_frames():
        values += frame.f_locals.values()
        values += frame.f_globals.values()
    return values


def script_namespaces() -> list[Mapping[str, Any]]:
    """Return the variables of the calling functions in the user's code, and of the nearest one.

    The outermost come first, so a namespace keeps its place while inner calls come and go.
    """
    namespaces: dict[int, Mapping[str, Any]] = {}
    frames = [*_script_frames()]
    for frame in reversed(frames):
        if frame is frames[0] or is_script(frame.f_globals.get("__name__")):
            for variables in (frame.f_globals, dict(frame.f_locals)):
                namespaces[id(variables)] = variables
    return [*namespaces.values()]


def _script_frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith("torchbft."):
            yield frame
        frame = frame.f_back


def script_objects() -> dict[str, Any]:
    """Return what has a ``state_dict`` in the nearest calling function outside torchbft.

    That covers its local and global variables, and the attributes of its ``self``.
    """
    frame = next(_script_frames(), None)
    if frame is None:
        return {}
    variables = {**frame.f_globals, **frame.f_locals}
    return stateful_attributes(variables.get("self")) | _stateful(variables)


def stateful_attributes(owner: object) -> dict[str, Any]:
    """Return the attributes of an object that have a ``state_dict``."""
    return _stateful(getattr(owner, "__dict__", {}))


def _stateful(variables: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in variables.items() if is_stateful(value)}


def script_schedulers(
    optimizers: Sequence[Optimizer], visible: Mapping[str, Any], kept: Iterable[object]
) -> list[LRScheduler]:
    """Return the script's torch schedulers for these optimizers.

    Those in ``kept`` are restored anyway, and a ``SequentialLR`` steps its own parts.
    """
    found = [x for x in visible.values() if isinstance(x, LRScheduler)]
    excluded = {id(x) for x in kept} | {id(part) for x in found for part in _parts(x)}
    own = (x for x in dict.fromkeys(found) if x.optimizer in optimizers)
    return [x for x in own if id(x) not in excluded]


def _parts(scheduler: LRScheduler) -> Iterator[LRScheduler]:
    for part in getattr(scheduler, "_schedulers", ()):
        yield part
        yield from _parts(part)


class ModelWithLoss(nn.Module):
    """A model under its own tensor names, and the trained parameters of its loss under ``loss``."""

    def __init__(self, model: nn.Module, parameters: Mapping[str, Tensor]) -> None:
        super().__init__()
        vars(self)["_inner"] = model  # not a child, which would add a prefix to its names
        self._parameters = model._parameters
        self._buffers = model._buffers
        self._non_persistent_buffers_set = model._non_persistent_buffers_set
        own = nn.ParameterDict({name.replace(".", "_"): x for name, x in parameters.items()})
        self._modules = {**model._modules, "loss": own}
        self.training = model.training

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(vars(self)["_inner"], name)

    def train(self, mode: bool = True) -> Self:
        """Set the model's mode."""
        self._inner.train(mode)
        self.training = mode
        return self

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model."""
        return self._inner(*args, **kwargs)


def with_loss_parameters(
    model: nn.Module, optimizers: Sequence[Optimizer], visible: Mapping[str, Any]
) -> nn.Module:
    """Return the model, together with one visible module's parameters that train with it."""
    groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
    stepped = {parameter for group in groups for parameter in group["params"]}
    foreign = stepped.difference(model.parameters())
    if not foreign or foreign == stepped or hasattr(model, "loss"):
        return model
    for module in visible.values():
        if isinstance(module, nn.Module) and foreign <= set(module.parameters()):
            return ModelWithLoss(
                model, {n: x for n, x in module.named_parameters() if x in foreign}
            )
    return model
