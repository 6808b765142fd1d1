"""Sampling from a few candidates gives the tokens of scoring every logit in float64."""

import numpy as np
import pytest
import torch

from torchbft.inference.decoding import Continuation, Sampling
from torchbft.tensors.gumbel import NoisyLogits, gumbel


def random_logits(seed, shape, spread, dtype=torch.float32):
    logits = spread * torch.randn(shape, generator=torch.Generator().manual_seed(seed))
    logits[..., 1::7] = -torch.inf
    return logits.to(dtype)


@pytest.mark.covering(pairs=True)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("temperature", [1e-300, 0.01, 1.0, 50.0])
@pytest.mark.parametrize("spread", [0.0, 3.0, 1e6])
def test_no_token_near_the_best_is_missed(dtype, temperature, spread):
    logits = random_logits(0, (16, 3000), spread, dtype)
    words = np.random.PCG64(1).random_raw(logits.shape)
    words[0, :2] = 2**64 - 1, 2**11
    scores = logits.double() + temperature * gumbel(words)
    noisy = NoisyLogits(logits, words, temperature)
    assert noisy.best().tokens_B.equal(scores.argmax(1))
    assert noisy.best().scores_B.equal(scores.amax(1))
    rows, tokens, _ = noisy.near_best(0.5)
    is_missed = scores >= scores.amax(1, keepdim=True) - 0.5
    is_missed[rows, tokens] = False
    assert not is_missed.any()


def test_only_a_few_tokens_reach_the_host():
    logits = random_logits(0, (8, 152_000), 3.0)
    noisy = NoisyLogits(logits, np.random.PCG64(1).random_raw(logits.shape), 1.0)
    assert len(noisy.near_best(0.0).tokens_N) <= 8 * 8


def choose_by_sorting(row, logits):
    how = row.sampling
    counts = torch.tensor(row.tokens).bincount(minlength=len(logits))
    scores = logits.double() - how.frequency_penalty * counts - how.presence_penalty * (counts > 0)
    scores /= how.temperature
    probabilities, order = scores.softmax(0).sort(descending=True, stable=True)
    if how.top_p < 1:
        scores[order[1:][probabilities.cumsum(0)[:-1] >= how.top_p]] = -torch.inf
    uniform = np.random.default_rng([how.seed, row.variant, len(row.tokens)]).random(len(logits))
    return int((scores - (-torch.from_numpy(uniform).log()).log()).argmax())


@pytest.mark.parametrize("top_p", [0.0, 0.1, 0.9, 1.0])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["distinct", "with ties"])
def test_a_served_token_is_that_of_sorting_the_nucleus(top_p, dtype):
    for seed in range(40):
        row = Continuation([1], 9, Sampling(0.7, top_p, seed, 0.5, 0.25), tokens=[0, 2, 2])
        logits = random_logits(seed, (500,), 1.0, dtype)
        assert row.choose(logits) == choose_by_sorting(row, logits)
