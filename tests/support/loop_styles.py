"""One small training script, in the ways that people write it."""

from itertools import combinations, product
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

BATCH = 16
DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}
LOSS_FACTOR = 2.0**-24
"""Makes every gradient underflow in float16 without a scaler, as a mean over many values does."""


class Style(NamedTuple):
    loop: str = "batches"
    precision: str = "float32"
    compiles: str = "nothing"
    accumulates: str = "once"
    checkpoints: str = "never"

    @property
    def accumulate(self):
        return 1 if self.accumulates == "once" else 2


CHOICES = Style(
    loop=("batches", "step", "step_in_autocast", "steps", "epoch"),
    precision=("float32", "bfloat16", "float16"),
    compiles=("nothing", "model", "loss"),
    accumulates=("once", "twice", "main_grad"),
    checkpoints=("never", "reentrant", "nonreentrant"),
)


def pairwise_styles():
    """Return few styles that together have every pair of choices."""
    pairs = {Style(*each): {*combinations(enumerate(each), 2)} for each in product(*CHOICES)}
    missing = set().union(*pairs.values())
    chosen = []
    while missing:
        chosen.append(max(pairs, key=lambda style: len(pairs[style] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen


class FusedLinear(torch.autograd.Function):
    """Adds the weight's gradient to ``main_grad``, and returns none."""

    @staticmethod
    def forward(context, inputs, weight):
        context.inputs = inputs.detach()
        context.weight = weight
        return (inputs[:, None] * weight).sum(2)

    @staticmethod
    def backward(context, gradient):
        context.weight.main_grad += gradient.T @ context.inputs
        return gradient @ context.weight, None


class Network(nn.Module):
    def __init__(self, style):
        super().__init__()
        self.style = style
        self.block = nn.Sequential(nn.Linear(8, 16), nn.Tanh())
        self.head = nn.Linear(16, 1, bias=False)
        generator = torch.Generator().manual_seed(0)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.2, generator=generator)
        if style.accumulates == "main_grad":
            self.head.weight.main_grad = torch.zeros_like(self.head.weight)

    def forward(self, inputs):
        if self.style.checkpoints == "never":
            hidden = self.block(inputs)
        else:
            is_reentrant = self.style.checkpoints == "reentrant"
            hidden = checkpoint(self.block, inputs, use_reentrant=is_reentrant)
        if self.style.accumulates == "main_grad":
            return FusedLinear.apply(hidden.float(), self.head.weight)
        return self.head(hidden)


def loss_fn(model, batch):
    inputs = batch[0].clone().requires_grad_()  # a reentrant checkpoint needs that
    return LOSS_FACTOR * (model(inputs).float() - batch[1]).square().mean()


class Script:
    """Trains in one style, on data of its own.

    Attributes:
        judged_in: Holds the dtype of autocast in the latest call of the judge, or None.
        graphs: Has an item for each compiled graph.
    """

    def __init__(self, style, site=0):
        self.style = style
        self.model = Network(style)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.03 / LOSS_FACTOR, momentum=0.5)
        self.scaler = torch.amp.GradScaler("cpu", 2.0**30, enabled=style.precision == "float16")
        self._generator = torch.Generator().manual_seed(site)
        inputs = torch.randn(7 * BATCH, 8, generator=self._generator)
        self.data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
        self.loader = DataLoader(self.data, BATCH, shuffle=True, generator=self._generator)
        self._batches = 0
        judged_in = self.judged_in = set()
        graphs = self.graphs = set()

        def judge(model, batch):
            judged_in.clear()
            judged_in.add(
                torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None
            )
            return loss_fn(model, batch)

        def backend(graph, _):
            graphs.add(len(graphs))
            return graph.forward

        self._judge = judge
        self._called = self.model
        self._loss = self._loss_in_precision
        if style.compiles == "model":
            self._called = torch.compile(self.model, backend=backend)
        if style.compiles == "loss":
            self._loss = torch.compile(self._loss, backend=backend)

    def _autocast(self):
        dtype = DTYPES.get(self.style.precision)
        return torch.autocast("cpu", dtype or torch.bfloat16, enabled=dtype is not None)

    def _loss_in_precision(self, batch):
        with self._autocast():
            return loss_fn(self._called, batch)

    def _train_batch(self, batch):
        """Return whether the batch has ended a step."""
        self.scaler.scale(self._loss(batch) / self.style.accumulate).backward()
        self._batches += 1
        if self._batches % self.style.accumulate:
            return False
        if self.style.accumulates == "main_grad":
            weight = self.model.head.weight
            weight.grad = weight.main_grad.clone()
            weight.main_grad.zero_()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        return True

    def join(self, join):
        """``join`` takes the model and the optimizer."""
        self.swarm = join(self._called, self.optimizer)
        return self.swarm

    def train(self):
        getattr(self, f"_with_{self.style.loop}")(self.swarm)

    def _with_batches(self, swarm):
        swarm.score_with(self._judge)
        for batch in swarm.batches(iter(self._batch_function(), None), batched=True):
            self._train_batch(batch)

    def _with_step(self, swarm):
        swarm.score_with(self._judge, self.data)
        while True:
            for batch in self.loader:
                if self._train_batch(batch) and not swarm.step():
                    return

    def _with_step_in_autocast(self, swarm):
        swarm.score_with(self._judge, self.data)
        while True:
            for batch in self.loader:
                has_stepped = self._train_batch(batch)
                with self._autocast():
                    if has_stepped and not swarm.step():
                        return

    def _with_steps(self, swarm):
        get_batch = self._batch_function()
        swarm.score_with(self._judge, get_batch)
        for _ in swarm.steps():
            for _ in range(self.style.accumulate):
                self._train_batch(get_batch())

    def _with_epoch(self, swarm):
        swarm.score_with(self._judge)
        for _ in range(100):
            for batch in swarm.epoch(self.loader):
                self._train_batch(batch)

    def _batch_function(self):
        data = self.data
        generator = self._generator
        return lambda: data[torch.randint(len(data), (BATCH,), generator=generator)]
