"""Data on which the task raises fails its sender, unless the judge or the task is broken."""

import pytest
import torch

from checks import raises
from fuzz_judges import (
    NO_INPUT,
    OVERFLOWS,
    Fragile,
    readers_of,
    rollouts_of,
    scorer_of,
    update_of,
)
from torchbft.features.rollouts.ledger.records import RolloutBatch
from torchbft.features.rollouts.trainer.sampling import complete
from torchbft.features.scoring.ledger import MAX_SCORE
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError


def scores_with(error=None, fails=lambda model: model.scale < 0):
    def loss(model, batch):
        if error and fails(model):
            raise error
        return model(batch)

    scorer, base = scorer_of(loss)
    breaking = update_of(base.layout, scale=4.0)
    return scorer.score(base, dict(reversed(readers_of(base, d=breaking).items())), {}, bytes(32))


def test_an_update_on_which_the_loss_raises_alone_gets_the_lowest_score():
    assert scores_with() == (-MAX_SCORE, 1000, 1000, 1000)


def test_a_scorers_own_trouble_fails_no_update():
    with pytest.raises(MemoryError):
        scores_with(MemoryError())


def test_a_loss_that_raises_for_every_update_fails_none():
    assert scores_with(KeyError(), lambda model: model.mean.any()) is None
    assert scores_with(KeyError(), lambda model: True) is None


class Robust(Fragile):
    def reward(self, prompt, completion):
        return 0.0


def finding(work, completions):
    batch = RolloutBatch(work.order, tuple(completions), (0.0,) * len(completions))
    return complete(work.verify(wire.encode(batch), 0.002)).finding


@pytest.mark.parametrize("token", [NO_INPUT, OVERFLOWS])
def test_a_token_that_breaks_the_policy_fails_its_worker(token):
    work, sampled = rollouts_of(Robust(), 0)
    assert finding(work, sampled) == "pass"
    assert finding(work, [(token, 0, 0), *sampled[1:]]) == "malformed"


def test_a_policy_that_is_broken_for_everyone_fails_no_worker():
    work, sampled = rollouts_of(Robust(), 0)
    work.model.logits.weight.detach()[:, 0] = torch.inf
    with raises(ConfigError, "bad-policy-output"):
        finding(work, sampled)


def failing_for(prompts, error):
    class Failing(Robust):
        def reward(self, prompt, completion):
            if prompt in prompts:
                raise error
            return 0.0

    return rollouts_of(Failing(), 0)


@pytest.mark.parametrize(("prompts", "error"), [(["a"], OSError), (Robust.prompts, ImportError)])
def test_a_reward_that_is_broken_at_the_learner_fails_no_worker(prompts, error):
    assert finding(*failing_for(prompts, error())) == "pass"
