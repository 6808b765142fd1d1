"""Check that a run's pinned weights do not replace constants that a site has fitted to its data.

Without a pin, the members' start agreement does that. See ``tensors.model_difference``.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from torchbft.node.start_rounding import is_same_constant
from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.wording import first_few
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.tensors.dtensors import is_dtensor
from torchbft.tensors.layout import AGREED_DTYPES, TensorSpec
from torchbft.tensors.model_difference import is_vector, keep_hint, site_constants
from torchbft.tensors.state import AgreedState, values_digest


def check_pinned_constants(inventory: ModelInventory, state: AgreedState) -> None:
    """Raise ConfigError if loading the agreed state would replace a site's own constants."""
    replaced = _replaced_constants(inventory, state)
    if names := [name for name in replaced if not is_accepted(name)]:
        raise ConfigError(
            f"the pinned weights would replace this site's own {first_few(map(repr, names))}",
            where="join",
            hint=f"these look like constants that were fitted to its data. {keep_hint(names)}. To"
            f" use the pinned values, {accept_hint(*_attributes(names))}",
            code="initial-weights-mismatch",
        )


def _attributes(names: list[str]) -> list[str]:
    return [*dict.fromkeys(name.rpartition(".")[2] for name in names)]


def _replaced_constants(inventory: ModelInventory, state: AgreedState) -> list[str]:
    live = state.layout.find(inventory.model)
    specs = state.layout.all_tensors

    def differs(spec: TensorSpec) -> bool:
        return not _is_same(live[spec.name], state.value(spec.name))

    def is_replaced(spec: TensorSpec) -> bool:
        own = live[spec.name]
        if is_dtensor(own) or _is_placeholder(own):
            return False
        return differs(spec) and _is_constant(spec, state)

    # The parts of a quantized weight have the kind of buffers, but are none of the model's.
    registered = {id(buffer) for buffer in inventory.buffers.values()}
    buffers = [x for x in specs if id(live[x.name]) in registered and is_replaced(x)]
    weights = [x for x in specs if x.kind == "parameter"]
    other_weight = next(filter(differs, weights), None) if buffers else None
    names = site_constants(state.layout, [*buffers, *filter(None, [other_weight])])

    # A scaler may also be frozen parameters. Those of a backbone come with its matrices.
    frozen = [x for x in weights if _is_frozen(live, x)]
    vectors = [x.name for x in frozen if is_vector(x) and is_replaced(x)]
    if vectors and not any(differs(x) for x in frozen if not is_vector(x)):
        names += vectors
    return names


def _is_frozen(live: Mapping[str, Tensor], spec: TensorSpec) -> bool:
    return isinstance(tensor := live[spec.name], nn.Parameter) and not tensor.requires_grad


def _is_placeholder(tensor: Tensor) -> bool:
    """Return whether a tensor only waits for its values, as do those from the meta device."""
    values = tensor.detach().cpu().double()
    if values.dim() == 2 and torch.equal(values, torch.eye(*values.shape).to(values)):
        return True
    return not values.isfinite().all() or any((values == x).all() for x in (0, 1, -1))


def _is_same(own: Tensor, agreed: Tensor) -> bool:
    """The pinned file may have stored the same values in 16 bits."""
    if is_dtensor(own):
        return False
    flat = own.detach().cpu().reshape(-1)
    if not flat.is_floating_point():
        return torch.equal(flat.long(), agreed.long())
    dtypes = (flat.dtype, torch.float16, torch.bfloat16)
    return not len(flat) or any(is_same_constant(flat.to(x).float(), agreed) for x in dtypes)


def _is_constant(spec: TensorSpec, state: AgreedState) -> bool:
    """After a restart, a tensor that the run has changed is state, which has to be replaced."""
    digest = values_digest(state.value(spec.name), AGREED_DTYPES[spec.kind])
    return state.layout.is_initial(spec, digest)
