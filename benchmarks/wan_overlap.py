"""The part of ``wan.py`` that measures what overlap costs in validation loss.

Seven members train as in ``codec_training.py``, with the trainer's own code for a head start. The
runs of one seed have the same batches, and differ only in when the agreed model arrives.
"""

from __future__ import annotations

import statistics
from typing import Any

from codec_training import ATTACKERS, MEMBERS, NO_ATTACK, HonestMembers, Trial, _validation_loss
from text_models import MODELS

from torchbft.primitives.ids import PeerId
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import UpdatePipeline

MODEL, ROUNDS, STEPS = "mlp", 50, 10
DELAYS = (0, 1, 3, STEPS)
"""The steps that a member takes before the previous round's outcome arrives. 0 is no overlap."""


class OverlappingMembers(HonestMembers):
    """Members that can take a round's first steps before the previous round is settled."""

    def run_ahead(self, steps: int) -> None:
        """Take the first steps of the round after the submitted one."""
        for trainer in self._trainers:
            trainer.run_ahead()
        for step in range(steps):
            self._step(self.state.inner_step + STEPS + step)

    def finish_round(self, taken: int) -> list[PayloadReader]:
        """Take the remaining steps of a round, and return the validated payloads."""
        for trainer in self._trainers:
            trainer.begin(RoundStart(self.state.round, None, self.state))
        for step in range(taken, STEPS):
            self._step(self.state.inner_step + step)
        return [t.codec.read(t.finish().payload, self.state.layout) for t in self._trainers]


def final_loss(codec: str, delay: int, seed: int, rounds: int = ROUNDS) -> float:
    """Return the validation loss at the end of one run."""
    training = {"inner_steps": STEPS, "rounds": rounds, "overlap": delay > 0}
    run = local_run(MEMBERS, seed=seed, aggregation={"codec": codec}, training=training)
    pipeline, peers = UpdatePipeline.from_run(run), [PeerId(m.name) for m in run.contributors]
    members = OverlappingMembers(Trial(MODEL, {}, NO_ATTACK, seed, rounds, STEPS), run)
    for round in range(1, rounds + 1):
        updates = members.finish_round(delay if round > 1 else 0)
        if delay and round < rounds:
            members.run_ahead(delay)
        state, _ = advance(
            members.state,
            list(zip(peers, updates, strict=True)),
            rule=pipeline.rule,
            f=ATTACKERS,
            outer=pipeline.outer,
            ledger=LedgerFields(round, round * STEPS, 0, 0, bytes(32), bytes(32)),
        )
        members.settle(state)
    return _validation_loss(MODELS[MODEL], members.state.parameters_D)


def overlap_costs(codec: str, seeds: int) -> list[dict[str, Any]]:
    """Return the losses for each delay, and their mean's increase over that without overlap."""
    losses = {delay: [final_loss(codec, delay, seed) for seed in range(seeds)] for delay in DELAYS}
    return [
        {
            "codec": codec,
            "exchange_share": delay / STEPS,
            "losses": each,
            "cost": statistics.mean(each) / statistics.mean(losses[0]) - 1,
        }
        for delay, each in losses.items()
    ]
