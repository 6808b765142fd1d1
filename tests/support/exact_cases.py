"""Operations and training runs for the tests of exact arithmetic.

As a script, this prints the hash of every case as JSON, for 1 and 2 threads.
"""

import hashlib
import json
from contextlib import nullcontext
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

from torchbft import exact

LABELS = torch.arange(37) * 7 % 11
MASK = torch.arange(9 * 13).view(9, 13) % 5 > 0
MASK[3] = False
ROWS, IMAGES = (37, 11), (3, 20, 9, 8)
HEADS = [(2, 4, 9, 8), (2, 4, 13, 8), (2, 4, 13, 8)]
attention = F.scaled_dot_product_attention


def channels_last(function):
    return lambda x, *rest: function(x.contiguous(memory_format=torch.channels_last), *rest)


def assign(x, y):
    x = x.clone()
    x[x > 1] = 0.5
    x[:, torch.tensor([4, 1])] = y
    return x


OPERATIONS = {
    "mm": (torch.mm, (37, 300), (300, 29)),
    "linear": (F.linear, (3, 7, 19), (5, 19), (5,)),
    "batched_matmul": (torch.matmul, (2, 1, 5, 7), (3, 7, 4)),
    "matrix_vector": (lambda a, v: (a @ v) * (v @ v), ROWS, (11,)),
    "baddbmm": (partial(torch.baddbmm, beta=0.3, alpha=1.7), (5, 4), (2, 5, 7), (2, 7, 4)),
    "einsum": (partial(torch.einsum, "bij,bkj->bik"), (2, 5, 7), (2, 3, 7)),
    "broadcasting": (lambda a, b: a * b - b / (a * a + 1), (5, 1, 7), (3, 1)),
    "alpha": (
        lambda a, b: torch.rsub(a.add(b, alpha=0.3), b, alpha=0.7).sub_(a, alpha=3),
        ROWS,
        ROWS,
    ),
    "in_place": (lambda x: (x * 2).clamp_(-1, 3).add_(2).pow_(3).div_(9).sigmoid_(), ROWS),
    "sum": (lambda x: x.sum((0, -1), keepdim=True) + x.sum(1).sum().sum(), (7, 3, 45)),
    "large_sum": (lambda x: x.abs().sum(), (70_001,)),
    "mean": (lambda x: x.mT.mean(-1) + x.mean(), ROWS),
    "variance": (lambda x: x.var(1, unbiased=False) + x.std(), ROWS),
    "norms": (lambda x: F.normalize(x) * x.norm(1) * x.norm(torch.inf), ROWS),
    "extrema": (lambda x: x.amax(1) + x.min(1).values.maximum(x[:, 0]) + x.max(), ROWS),
    "powers": (lambda x, y: x.abs() ** y + x**3 + x.abs() ** 0.3 + (x * x + 1).rsqrt(), ROWS, ROWS),
    "exp_log": (lambda x: x.exp() + x.abs().sqrt() + (x * x + 1).log() + x.abs().log1p(), ROWS),
    "sin_cos_erf": (lambda x: x.sin() + 2 * x.cos() + x.erf(), ROWS),
    "arange": (lambda x: x * torch.arange(-1, 2.695, 0.01, dtype=x.dtype), (370,)),
    "relu": (F.relu, ROWS),
    "relu6": (lambda x: F.relu6(5 * x), ROWS),
    "leaky_relu": (F.leaky_relu, ROWS),
    "elu": (lambda x: F.elu(x, 0.7) + F.selu(x * 1, inplace=True), ROWS),
    "gelu": (lambda x: F.gelu(2 * x), ROWS),
    "gelu_tanh": (lambda x: F.gelu(2 * x, approximate="tanh"), ROWS),
    "silu": (F.silu, ROWS),
    "softplus": (partial(F.softplus, beta=12), ROWS),
    "tanh_of_a_view": (lambda x: x.T.tanh().T.view(-1), ROWS),
    "softmax": (lambda x: x.softmax(0) + x.softmax(-1) + x.log_softmax(1), (5, 7, 33)),
    "layer_norm": (lambda x, w, b: F.layer_norm(x + 9, (5, 7), w, b), (6, 5, 7), (5, 7), (5, 7)),
    "plain_layer_norm": (lambda x: F.layer_norm(x, (11,)), ROWS),
    "rms_norm": (lambda x, w: F.rms_norm(x, (11,), w, 1e-5), ROWS, (11,)),
    "embedding": (lambda w: F.embedding(LABELS, w, padding_idx=3), (11, 6)),
    "indexing": (lambda x: x[LABELS] + x.index_select(0, LABELS) + x[:, LABELS[:11]], ROWS),
    "gather": (lambda x: x.gather(0, LABELS[:, None]), ROWS),
    "assignment": (assign, ROWS, (37, 2)),
    "shapes": (lambda x: F.pad(torch.cat(x.chunk(2)[::-1]).repeat(2, 1).tril(), (1, 2)), ROWS),
    "attention": (attention, *HEADS),
    "causal_attention": (partial(attention, is_causal=True, scale=0.2), *[(5, 2, 70, 8)] * 3),
    "masked_attention": (partial(attention, attn_mask=MASK), *HEADS),
    "attention_with_learned_bias": (attention, *HEADS, (9, 13)),
    "grouped_attention": (partial(attention, enable_gqa=True), HEADS[0], *[(2, 2, 13, 8)] * 2),
    "conv1d": (partial(F.conv1d, dilation=2), (2, 3, 17), (4, 3, 3)),
    "conv2d": (partial(F.conv2d, padding=1), IMAGES, (5, 20, 3, 3), (5,)),
    "conv2d_channels_last": (channels_last(F.conv2d), IMAGES, (5, 20, 3, 3), (5,)),
    "grouped_conv2d": (partial(F.conv2d, stride=2, groups=4), IMAGES, (8, 5, 3, 2)),
    "conv3d": (F.conv3d, (2, 2, 4, 5, 6), (3, 2, 2, 3, 3), (3,)),
    "transposed_conv2d": (partial(F.conv_transpose2d, stride=2), IMAGES, (20, 3, 3, 3), (3,)),
    "max_pool1d": (lambda x: F.max_pool1d(x, 2), (2, 3, 17)),
    "max_pool2d": (lambda x: F.max_pool2d(x, 3, 1, 1), IMAGES),
    "max_pool2d_channels_last": (channels_last(lambda x: F.max_pool2d(x, 3, 1)), IMAGES),
    "avg_pool2d": (lambda x: F.avg_pool2d(x, 3, 2, 1), IMAGES),
    "avg_pool2d_channels_last": (channels_last(lambda x: F.avg_pool2d(x, 3, 1)), IMAGES),
    "adaptive_pools": (lambda x: F.adaptive_avg_pool2d(x, 5) + F.adaptive_max_pool2d(x, 5), IMAGES),
    "adaptive_pool_channels_last": (channels_last(lambda x: F.adaptive_avg_pool2d(x, 5)), IMAGES),
    "global_pool": (lambda x: F.adaptive_avg_pool2d(x, 1), IMAGES),
    "cross_entropy": (lambda x: F.cross_entropy(30 * x, LABELS), ROWS),
    "smoothed_cross_entropy": (
        lambda x: F.cross_entropy(
            x, LABELS, torch.arange(1, 12).to(x), ignore_index=3, label_smoothing=0.1
        ),
        ROWS,
    ),
    "soft_cross_entropy": (lambda x, y: F.cross_entropy(x, y.softmax(1)), ROWS, ROWS),
    "cross_entropy_of_one_sample": (lambda x: F.cross_entropy(x, LABELS[1]), (11,)),
    "cross_entropy_of_a_sequence": (lambda x: F.cross_entropy(x, LABELS[None]), (1, 11, 37)),
    "unreduced_losses": (
        lambda x, y: (
            F.cross_entropy(x, LABELS, reduction="none")[:, None]
            + F.mse_loss(x, y, reduction="none")
        ),
        ROWS,
        ROWS,
    ),
    "summed_losses": (
        lambda x, y: (
            F.cross_entropy(x, LABELS, reduction="sum") + F.mse_loss(x, y, reduction="sum")
        ),
        ROWS,
        ROWS,
    ),
    "regression_losses": (lambda x, y: F.mse_loss(x, y) + F.l1_loss(x, y), ROWS, ROWS),
}
"""A function, and the shapes of its inputs."""


def values(shape, seed):
    """Return float32 values between -2 and 2 that are the same on every CPU."""
    words = np.random.PCG64(seed).random_raw(shape) >> np.uint64(11)
    return torch.from_numpy((words / 2.0**51 - 2).astype(np.float32))


def inputs_for(name):
    return [values(shape, seed) for seed, shape in enumerate(OPERATIONS[name][1:])]


def run_operation(name, inputs):
    """Return the operation's result, and its gradient for each input."""
    inputs = [x.clone().requires_grad_() for x in inputs]
    result = OPERATIONS[name][0](*inputs)
    weights = values((result.numel(),), 99).view(result.shape).to(result.dtype)
    return [result.detach(), *torch.autograd.grad(result, inputs, weights)]


class Transformer(nn.Module):
    def __init__(self, dropout=0.1):
        super().__init__()
        self.embedding = nn.Embedding(11, 32)
        self.register_buffer("positions", torch.arange(24 * 32.0).view(24, 32).sin())
        layer = nn.TransformerEncoderLayer(32, 4, 96, dropout, "gelu", batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2)

    def forward(self, tokens):
        mask = nn.Transformer.generate_square_subsequent_mask(24)
        x = self.encoder(self.embedding(tokens) + self.positions, mask, is_causal=True)
        return x[:, -1] @ self.embedding.weight.T


def mlp():
    model = nn.Sequential(nn.Linear(600, 70), nn.Tanh(), nn.Dropout(0.1), nn.Linear(70, 11))
    return model, torch.optim.Adam(model.parameters(), weight_decay=0.1), values((37, 600), 0)


def cnn():
    layers = nn.Conv2d(3, 9, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(9 * 49, 11)
    model = nn.Sequential(*layers)
    return model, torch.optim.SGD(model.parameters(), 0.05, 0.9), values((37, 3, 16, 16), 0)


def transformer():
    model = Transformer()
    return model, torch.optim.AdamW(model.parameters()), torch.arange(37 * 24).view(37, 24) % 11


MODELS = {"mlp": mlp, "cnn": cnn, "transformer": transformer}


def train(name, is_exact):
    """Initialize and train with accumulation, clipping and a schedule; return the whole state."""
    torch.manual_seed(0)
    with exact.arithmetic() if is_exact else nullcontext():
        model, optimizer, x = MODELS[name]()
        if is_exact:
            exact.convert(model, optimizer)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5)
        for _ in range(3):
            optimizer.zero_grad()
            for part in (slice(20), slice(20, None)):
                (F.cross_entropy(model(x[part]), LABELS[part]) / 2).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            schedule.step()
    kept = [value for state in optimizer.state.values() for value in state.values()]
    return [*model.state_dict().values(), *kept]


def digest(tensors):
    return hashlib.sha256(b"".join(x.numpy().tobytes() for x in tensors)).hexdigest()[:16]


def hashes(is_exact):
    found = {name: digest(train(name, is_exact)) for name in MODELS}
    with exact.arithmetic() if is_exact else nullcontext():
        return found | {name: digest(run_operation(name, inputs_for(name))) for name in OPERATIONS}


if __name__ == "__main__":
    runs = []
    for threads in (1, 2):
        torch.set_num_threads(threads)
        runs.append({"exact": hashes(True), "float32": hashes(False)})
    print(json.dumps({"capability": torch.backends.cpu.get_cpu_capability(), "runs": runs}))
