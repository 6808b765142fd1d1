"""A one-member node that has its trainer screen four updates after each round."""

from dataclasses import replace

from torch import Tensor
from torch.utils._pytree import tree_map_only

from torchbft.features.screening.in_process import InProcessScreening
from torchbft.pytorch.solo import SoloNode
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.aggregation import get as get_rule
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.pipeline import UpdatePipeline

KEEPS_ALL = "norm_scaling+norm_clipping+mean"
"""A rule that gives even a crude attack its full weight, so that there is harm to find."""


def candidates_of(run, base, payloads, rule=None, steps=None):
    """Return a round with these payloads by author, and the f of so many members."""
    pipeline = UpdatePipeline.from_run(run)
    pipeline = replace(pipeline, rule=get_rule(rule)) if rule else pipeline
    updates = {name: pipeline.codec.read(data, base.layout) for name, data in payloads.items()}
    inner_step = base.inner_step + run.training.inner_steps
    ledger = LedgerFields(base.round + 1, inner_step, 0, 0, bytes(32), bytes(32), steps or {})
    return RoundCandidates(pipeline, base, updates, max((len(updates) - 1) // 3, 1), ledger)


def as_every_judge(judge, names):
    """Return judges that all give one judge's scores, and the scores of each attempt."""
    rows = {}

    def ask(candidates, candidate, question):
        if question.attempt.number not in rows:
            rows[question.attempt.number] = judge(candidates, candidate, question)
        return rows[question.attempt.number]

    return dict.fromkeys(names, ask), rows


class JudgingNode(SoloNode):
    """The updates are the member's own, of which the third is reversed.

    Attributes:
        scores: Those of each round's first check. They are empty where the member abstained.
        causes: What it has reported to the other members.
    """

    def __init__(self, run):
        super().__init__(run)
        self._screening = InProcessScreening(run)
        self.dropped = []
        self.scores = []
        self.causes = []

    def poll(self, timeout=0.0):
        self.jobs.run_share()
        return super().poll(timeout)

    def announce_judging(self, cause):
        self.causes.append(cause)

    def next_round(self):
        start = super().next_round()
        self._base = start.state
        return start

    def outcome(self, round):
        self.screen(self.swarm.payloads[round, self.peer])
        return super().outcome(round)

    def screen(self, own):
        run = self.swarm.run
        codec = UpdatePipeline.from_run(run).codec
        update = codec.read(own, self._base.layout).update()
        other, _ = codec.encode(replace(update, parameters_D=-update.parameters_D))
        payloads = {"a": own, "b": own, "c": other, "d": own}
        candidates = candidates_of(run, self._base, payloads, KEEPS_ALL)
        with self._screening.trainers({"a": self.jobs}, payloads) as trainers:
            judges, rows = as_every_judge(trainers["a"], payloads)
            self._screening.step(candidates, judges)
        self.scores.append(rows[0])
        self.dropped.append(self._screening.latest.dropped)

    def accuses_the_reversed_update(self):
        """Return whether it did in the first round, in which the model has most to learn."""
        return self.dropped[0] == ("c",)


class MovingAverage:
    """Averages a model's weights through ``data``, which autograd's version counters miss."""

    def __init__(self, model):
        self.shadows = [parameter.detach().clone() for parameter in model.parameters()]
        self.updates = 0

    def update(self, model):
        self.updates += 1
        for shadow, parameter in zip(self.shadows, model.parameters(), strict=True):
            shadow.data.lerp_(parameter.data, 0.1)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def exactly(*stateful):
    """Return the objects' states in a form that compares bitwise."""
    return tuple(tree_map_only(Tensor, Tensor.tolist, each.state_dict()) for each in stateful)
