"""Rounds that exercise every path of the outer step, with inputs that are equal on every CPU."""

from dataclasses import replace
from hashlib import sha256

import numpy as np
import torch
from torch import nn

from torchbft import robust
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.compression import get_codec
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.outer import DILOCO, AdaptiveOuterSGD, OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update


class Reversing:
    """An outer optimizer that is not elementwise."""

    def step(self, parameters, momentum, gradient):
        return parameters - gradient.flip(0), momentum.flip(0) + gradient


ADAPTIVE = AdaptiveOuterSGD(2.0, 0.7, True, orthogonalize=True, rounds=9, inner_steps=1)
HISTORY = "centred_clipping"
CASES = {
    "1-dense": (1, "float32", HISTORY, DILOCO),
    "2-dense": (2, "int8", HISTORY, DILOCO),
    "2-mask": (2, "mask:parts=7", HISTORY, DILOCO),
    "2-no-momentum": (2, "sparseloco", "norm_clipping+mean", OuterSGD(3.5)),
    "2-custom": (2, "mask:parts=3", "median", Reversing()),
    "3-dense": (3, "float32", "arc+nnm+trimmed_mean", ADAPTIVE),
    "3-mask": (3, "mask:parts=7", HISTORY, ADAPTIVE),
    "3-one-part": (3, "mask:parts=1", "median", replace(ADAPTIVE, nesterov=False)),
    "3-sparse": (3, "sparseloco", "norm_clipping+mean", ADAPTIVE),
    "3-plain": (3, "mask:parts=4", "median", replace(ADAPTIVE, orthogonalize=False)),
}
"""The format version, codec, rule and outer optimizer."""
OMITTED = ({"late"}, {"wide", "norm.running_mean"}, {"follower", "tall"})
"""By round. ``late`` starts frozen, and the others stop moving after they have been trained."""


def numbers(count, seed):
    raw = np.random.PCG64(seed).random_raw(count) >> np.uint64(44)
    return torch.from_numpy(raw.astype(np.float32) / np.float32(2**19) - 1)


def start_state(case):
    version, _, rule, _ = CASES[case]
    model = nn.Module()
    shapes = {"tall": (4200, 67), "wide": (70, 2101), "follower": (50, 99), "empty": (0, 3)}
    for name, shape in (shapes | {"vector": (140_001,), "scalar": ()}).items():
        setattr(model, name, nn.Parameter(torch.empty(shape)))
    model.late = nn.Parameter(torch.empty(90, 80, dtype=torch.bfloat16), requires_grad=False)
    model.norm = nn.BatchNorm1d(5)
    model.spectral = nn.utils.parametrizations.spectral_norm(nn.Linear(20, 30))
    for seed, tensor in enumerate(model.state_dict().values()):
        tensor.copy_(numbers(tensor.numel(), seed).abs().view(tensor.shape))
    return AgreedState.initial(model, rule=robust.get(rule), version=version)


def round_arguments(case, state):
    """Return the updates and the keyword arguments of ``advance`` for the next round."""
    version, codec, rule, outer = CASES[case]
    number, codec, updates = state.round, get_codec(codec), []
    for peer in range(4):
        layout = state.layout
        if version > 1:
            layout = layout.select(layout.specs.keys() - OMITTED[number])
        if version > 2 and number < 2:
            idle = np.zeros(layout.row_count, bool)
            for name in ("tall", "wide")[: 2 - number]:
                idle[layout.rows[name]] = numbers(layout.specs[name].rows, 50 + peer) > 0.3
            layout = with_idle_rows(replace(layout, followers=frozenset({"follower"})), idle)
        size, seed = layout.parameter_count, 100 + 4 * number + peer
        values = numbers(size, 99) + numbers(size, seed)
        values[layout.slices["vector"]][: 139_000 if number == 0 else 0] = 0  # zero momentum first
        floats = numbers(layout.float_buffer_count, seed).abs()
        update = Update(values, floats, torch.full((layout.int_buffer_count,), seed), layout)
        payload, _ = codec.encode(update, turn=number)
        updates.append((f"p{peer}", codec.read(payload, state.layout)))
    ledger = LedgerFields(number + 1, number + 1, 0, 0, bytes(32), bytes(32))
    return updates, {"rule": robust.get(rule), "f": 1, "outer": outer, "ledger": ledger}


def fingerprint(root, data):
    return sha256(root + data).hexdigest()[:12]
