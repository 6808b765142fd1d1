"""Find the layer that gives a model's logits. A prior on another would silently harm training."""

from __future__ import annotations

from collections.abc import Iterator

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from torchbft.primitives.errors import MisuseError

_REMEDY = "pass the layer that returns the logits, as in ClassPrior(model.head, labels)"


def width_of(layer: nn.Module) -> tuple[int, bool]:
    """Return the number of a layer's outputs, or 0, and whether they are channels."""
    for name in ("out_features", "out_channels"):
        if isinstance(width := getattr(layer, name, None), int):
            return width, name == "out_channels"
    return 0, False


def last_layer(model: nn.Module) -> nn.Module | None:
    """Return the last layer with a width, if there is one."""
    layers = [layer for _, layer in _layers(model, "model")]
    return layers[-1] if layers else None


def find_output_layer(model: nn.Module) -> nn.Module:
    """Return the last layer with a width.

    Raises:
        MisuseError: There is none, or another is as wide, as an auxiliary head is.
    """
    if (last := last_layer(model)) is None:
        raise MisuseError(
            f"the model, a {type(model).__name__}, has no layer with out_features or out_channels",
            where="ClassPrior",
            hint="set out_features on the module that returns the logits, and pass that module",
            code="no-output-layer",
        )
    outputs, _ = width_of(last)
    heads = [name for name, layer in _layers(model, "model") if width_of(layer)[0] == outputs]
    if len(heads) > 1:
        raise MisuseError(
            f"{heads[-2]} and {heads[-1]} both have {outputs} outputs, and may give the logits",
            where="ClassPrior",
            hint=f"{_REMEDY}. Make one prior for each head that has its own loss",
            code="no-output-layer",
        )
    return last


def _layers(module: nn.Module, name: str) -> Iterator[tuple[str, nn.Module]]:
    """A wrapper with a weight, such as LoRA's, counts as one layer, since it gives the output."""
    has_width = bool(width_of(module)[0])
    inner = []
    if not (has_width and hasattr(module, "weight")):
        children = dict(module.named_children())
        if "modules_to_save" in children:  # PEFT trains a copy, and keeps the original
            children.pop("original_module", None)
        inner = [
            found for key, child in children.items() for found in _layers(child, f"{name}.{key}")
        ]
    if inner:
        yield from inner
    elif has_width:
        yield name, module


def check_output(outputs: int, output: object) -> None:
    """Raise MisuseError if a model's result cannot be from a layer with so many outputs."""
    tensors = (each for each in tree_leaves(output) if isinstance(each, Tensor))
    shapes = [tuple(each.shape) for each in tensors if each.requires_grad and each.ndim]
    if outputs > 1 and shapes and not any(outputs in (shape[1:] or shape) for shape in shapes):
        raise MisuseError(
            f"the model returns the shape {shapes[0]}, but the prior is on its last layer, which"
            f" has {outputs} outputs",
            where="ClassPrior",
            hint=f"{_REMEDY}. A fused loss, as in TRL's SFTTrainer, skips it and allows no prior",
            code="no-output-layer",
        )
