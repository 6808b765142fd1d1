"""A plain PyTorch training loop, and a member that runs it."""

import copy

import torch
from torch.nn import functional

import torchbft
from torchbft.pytorch.solo import SoloNode


def classification_loss(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def regression_loss(model, batch):
    return functional.mse_loss(model(batch[0]), batch[1])


def take_step(model, optimizer, batch, loss=classification_loss):
    """Train on one batch, and return its loss."""
    optimizer.zero_grad()
    value = loss(model, batch)
    value.backward()
    optimizer.step()
    return value


def train(swarm, model, optimizer, data, *, loss=classification_loss, each=None, **loading):
    """Run the README's loop, and return the number of batches.

    Args:
        swarm: What ``join`` returned.
        model: The model that joined, or a wrapper around it.
        optimizer: Its optimizer.
        data: The source of ``Swarm.batches``.
        loss: Maps the model and a batch to the loss.
        each: Called after each step, with the number of batches so far.
        **loading: Options of ``Swarm.batches``.
    """
    count = 0
    for batch in swarm.batches(data, **loading):
        take_step(model, optimizer, batch, loss)
        count += 1
        if each:
            each(count)
    return count


class Member:
    """A classifier that has joined a run, with SGD.

    Args:
        run: The run.
        model: The model.
        node: The link to the run. By default the member is alone.
        momentum: The momentum of SGD.
        schedule: Creates a scheduler from the optimizer.
        **options: Keyword arguments of ``join``.
    """

    def __init__(self, run, model, node=None, *, momentum=0.0, schedule=None, **options):
        self.model = model
        self.node = node or SoloNode(run)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=momentum)
        self.scheduler = schedule and schedule(self.optimizer)
        self.name = options.get("name")
        self.seen = 0
        self.swarm = torchbft.join(
            run, model, self.optimizer, self.scheduler, link=self.node, **options
        )

    def train(self, x, y):
        """Train on one batch, and return whether the optimizer stepped."""
        classification_loss(self.model, (x, y)).backward()
        self.seen += 1
        if self.seen % self.swarm.run.training.accumulate:
            return False
        self.optimizer.step()
        if self.scheduler:
            self.scheduler.step()
        self.optimizer.zero_grad()
        return True

    def run_batches(self, data, until=lambda: False):
        """Loop over ``Swarm.batches``, and return the agreed root."""
        for x, y in self.swarm.batches(data):
            self.train(x, y)
            if until():
                break
        return self.swarm.state.root()

    def run_steps(self, loader):
        """Loop over a loader with ``Swarm.step``, and return the agreed root."""
        while not self.swarm.over:
            for x, y in loader:
                if self.train(x, y) and not self.swarm.step():
                    break
        return self.swarm.state.root()

    def holds_agreed_model(self):
        agreed = copy.deepcopy(self.model)
        self.swarm.state.load_into(agreed)
        pairs = zip(agreed.state_dict().values(), self.model.state_dict().values(), strict=True)
        return all(torch.equal(*pair) for pair in pairs)
