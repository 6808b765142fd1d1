"""A one-member node that has its trainer screen four updates after each round."""

from dataclasses import replace

from torchbft.node.features.screening import SCREEN_JOB, ScreenRequest
from torchbft.primitives.wire import encode
from torchbft.protocols.round.features.credit.scores import decode_scores
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode
from torchbft.tensors.compression import get_codec


class JudgingNode(SoloNode):
    """The updates are the member's own, of which the third is reversed.

    Attributes:
        scores: Each round's. They are empty where the member abstained.
    """

    def __init__(self, run, directory):
        super().__init__(run)
        self._directory, self._codec = directory, get_codec(run.aggregation.codec)
        self.jobs, self.scores = JobRunner(self._done), []

    def next_round(self):
        start = super().next_round()
        self._base = start.state
        return start

    def submit(self, round, payload, *rest):
        base, own, other = (self._directory / name for name in ("base", "own", "other"))
        self._base.save(base)
        update = self._codec.read(bytes(payload), self._base.layout).update()
        own.write_bytes(payload)
        reversed_update = replace(update, parameters_D=-update.parameters_D)
        other.write_bytes(self._codec.encode(reversed_update)[0])
        updates = tuple(zip("abcd", map(str, (own, own, other, own)), strict=True))
        self.jobs.add(SCREEN_JOB, encode(ScreenRequest(str(base), updates, 1, 1, (), b"seed")), 0)
        super().submit(round, payload, *rest)

    def outcome(self, round):
        self.jobs.run_until(lambda: False)
        return super().outcome(round)

    def _done(self, kind, result, failure):
        assert not failure, failure
        self.scores.append(decode_scores(result))

    def accuses_the_reversed_update(self):
        """Return whether it did in the first round, in which the model has most to learn."""
        return [score > 500 for score in self.scores[0]] == [False, False, True, False]
