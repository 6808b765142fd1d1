"""Drives a ``LocalRound`` by hand, in place of both the script's loop and the node."""

import torch

from plain_member import classification_loss, take_step
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.pipeline import UpdatePipeline

CRASHES = ("before the commitment", "before the outcome", "between rounds")


def plain_sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


class RoundDriver:
    """The only trainer of a run, which a new one can replace, and the node that outlives it.

    Args:
        run: The run.
        build: Creates the model.
        batch_at: Returns the batch of an inner step.
        folder: Where the trainer saves its state. With None, a restart loses it.
        make_optimizer: Creates the optimizer from the parameters.
        loss: Maps the model and a batch to the loss.
    """

    def __init__(
        self, run, build, batch_at, folder, make_optimizer=plain_sgd, loss=classification_loss
    ):
        self.run = run
        self.build = build
        self.batch_at = batch_at
        self.folder = folder
        self.make_optimizer = make_optimizer
        self.loss = loss
        self.state = self.initial = initial_state(build(), run)
        self.number = 0
        self.last_accepted = -1
        self.restart()

    def restart(self, make_optimizer=None):
        self.model = self.build()
        self.optimizer = (make_optimizer or self.make_optimizer)(self.model.parameters())
        options = {"start": self.initial, "residual_folder": self.folder}
        self.work = LocalRound(self.model, [self.optimizer], (), self.run, **options)
        self.work.feedback.restore()
        self.work.resume(self.state)

    def begin(self):
        self.work.begin(RoundStart(self.number, None, self.state, last_accepted=self.last_accepted))

    def train(self, each=lambda work: None):
        """Train the current round, and return the contribution. ``each`` follows every step."""
        self.begin()
        for index in range(self.run.training.inner_steps):
            batch = self.batch_at(self.state.inner_step + index)
            take_step(self.model, self.optimizer, batch, self.loss)
            each(self.work)
            self.work.batch_done()
        return self.work.finish()

    def decide(self, payload, *, void=False):
        """End the current round at the node, and return the outcome without settling it."""
        number = self.number
        self.number += 1
        if not void:
            pipeline = UpdatePipeline.from_run(self.run)
            steps = self.state.inner_step + self.run.training.inner_steps
            ledger = LedgerFields(number + 1, steps, 0, 0, bytes(32), bytes(32))
            updates = [("a", pipeline.codec.read(payload, self.state.layout))]
            self.state, _ = advance(
                self.state, updates, rule=pipeline.rule, f=0, outer=pipeline.outer, ledger=ledger
            )
            self.last_accepted = number
        return RoundOutcome(number, not void, void, "", self.state)

    def play_round(self, crash="", *, void=False):
        """Train, decide and settle one round, with one of ``CRASHES``. Return the contribution."""
        sent = self.train()
        if crash == "before the commitment":
            self.restart()
            sent = self.train()
        outcome = self.decide(sent.payload, void=void)
        if crash != "before the outcome":
            self.work.settle(outcome)
        if crash in ("before the outcome", "between rounds"):
            self.restart()
        return sent

    def payloads(self, crash="", void=(), rounds=None):
        """Play some rounds, or all of the run's, and crash at the same point of each."""
        numbers = range(rounds or self.run.training.rounds)
        return [bytes(self.play_round(crash, void=number in void).payload) for number in numbers]
