"""Sampling follows its parameters, and a text does not depend on its batch or its worker."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest
import torch
from msgspec.structs import replace

import tiny_models
from torchbft.inference import decoding
from torchbft.inference.decoding import Continuation, Decoding, Sampling
from torchbft.inference.jobs import Choice
from torchbft.inference.models import CharacterModel, LanguageModel
from torchbft.pytorch.tasks.kjv import CONTEXT, GPT

LOGITS = torch.tensor([0.5, 0.3, 0.15, 0.05]).log()


@pytest.mark.parametrize(
    ("settings", "weights"),
    [
        ({"temperature": 1.0}, [0.5, 0.3, 0.15, 0.05]),
        ({"temperature": 0.5}, [0.25, 0.09, 0.0225, 0.0025]),
        ({"temperature": 1.0, "top_p": 0.7}, [0.5, 0.3, 0, 0]),
        ({"temperature": 1.0, "top_p": 0.0}, [1, 0, 0, 0]),
        ({"temperature": 1.0, "top_k": 3}, [0.5, 0.3, 0.15, 0]),
        ({"temperature": 1.0, "top_k": 2, "top_p": 0.6}, [1, 0, 0, 0]),
        ({"temperature": 0.5, "min_p": 0.2}, [0.25, 0.09, 0, 0]),
        ({"temperature": 1e-320}, [1, 0, 0, 0]),
    ],
)
def test_samples_have_the_requested_distribution(settings: Any, weights: list[float]) -> None:
    rows = [Continuation([0], 1, Sampling(seed=-seed, **settings)) for seed in range(1000)]
    counts = Counter(row.choose(LOGITS) for row in rows)
    for token, weight in enumerate(weights):
        p = weight / sum(weights)
        assert abs(counts[token] - 1000 * p) <= 4 * (1000 * p * (1 - p)) ** 0.5


@pytest.mark.parametrize(
    ("settings", "token"),
    [
        ({}, 0),
        ({"presence_penalty": 0.3}, 0),
        ({"presence_penalty": 0.6}, 1),  # log(0.5 / 0.3) is 0.51
        ({"frequency_penalty": 0.3}, 1),
        ({"logit_bias": {3: 3.0}}, 3),
    ],
)
def test_penalties_and_biases_shift_the_logits(settings: Any, token: int) -> None:
    assert Continuation([1], 9, Sampling(**settings), tokens=[0, 0]).choose(LOGITS) == token


@pytest.mark.parametrize("seed", range(12))
def test_the_tokens_that_can_be_sampled_are_those_of_transformers(seed: int) -> None:
    import transformers as t

    draws, logits = Random(seed), torch.randn(12, generator=torch.Generator().manual_seed(seed))
    how = Sampling(2.0, draws.choice([1, 0.9, 0.6]), top_k=draws.choice([3, 8, 50]))
    how = replace(how, min_p=draws.choice([0, 0.3]), repetition_penalty=draws.choice([0.5, 3.0]))
    processors = t.LogitsProcessorList(
        [
            t.RepetitionPenaltyLogitsProcessor(how.repetition_penalty),
            t.TemperatureLogitsWarper(how.temperature),
            t.TopKLogitsWarper(how.top_k),
            t.TopPLogitsWarper(how.top_p),
            t.MinPLogitsWarper(how.min_p),
        ]
    )
    kept = processors(torch.tensor([[0, 1, 2, 3]]), logits[None].clone())[0].isfinite()
    rows = [Continuation([0, 1], 9, replace(how, seed=n), tokens=[2, 3]) for n in range(300)]
    chosen = [row.choose(logits) for row in rows]
    assert {*chosen} <= {*kept.nonzero()[:, 0].tolist()}
    assert len({*chosen}) >= kept.sum() - 1  # the least likely may not have been drawn
    for row, token in zip(rows[:40], chosen, strict=False):
        assert row.candidates(logits, 1e-9) == [token]
        assert row.choose(
            logits + torch.tensor([draws.uniform(0, 0.016) for _ in logits])
        ) in row.candidates(logits, 0.05)


def test_a_possible_start_of_a_stop_string_is_held_back() -> None:
    letters, choice = CharacterModel(GPT(3), "abc", 8), Choice(Continuation([0], 9), ["bbc"])
    assert [choice.accept(token, letters) for token in (0, 1, 0, 1, 1, 1, 2)] == [
        *("a", "", "ba", "", "", "b", "")
    ]
    assert (choice.text, choice.finish_reason) == ("abab", "stop")


def test_a_character_model_sees_the_end_of_each_text() -> None:
    torch.manual_seed(0)
    model = GPT(5).eval()
    prompts = [[3, 1], [0, 1, 2, 4] * (CONTEXT // 4)]
    batch = Decoding(CharacterModel(model, "abcde", CONTEXT), [Continuation(p, 3) for p in prompts])
    for prompt, tokens in zip(prompts, batch.draft(model, 16).tolist(), strict=True):
        assert len(tokens) == 3
        for place, token in enumerate(tokens):
            window = torch.tensor([(prompt + tokens[:place])[-CONTEXT:]])
            assert model(window)[0, -1].argmax() == token


@pytest.mark.parametrize(
    "answer",
    ["text", torch.zeros(1, 2), *(torch.tensor(x) for x in ([[5]], [[-1]], [1], [[1] * 3]))],
)
def test_a_malformed_draft_is_invalid(answer: object) -> None:
    batch = Decoding(CharacterModel(GPT(5), "abcde", CONTEXT), [Continuation([0], 3)])
    assert batch.is_valid(torch.tensor([[4, 0]]), 2)
    assert not batch.is_valid(answer, 2)


@pytest.mark.slow
def test_a_split_character_is_released_whole_and_the_end_token_never() -> None:
    pytest.importorskip("transformers")
    generator = LanguageModel(tiny_models.build("GPT2"), tiny_models.tokenizer())
    choice = Choice(Continuation(generator.encode("é€"), 9))
    pieces = [choice.accept(token, generator) for token in generator.encode("€a" + tiny_models.END)]
    assert (pieces, choice.finish_reason) == (["", "", "€", "a", ""], "stop")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Llama", "GPT2"])
def test_workers_that_take_turns_generate_each_text_as_if_alone(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The prompts are read in several rounds, and the rows end at different times."""
    pytest.importorskip("transformers")
    monkeypatch.setattr(decoding, "PREFILL_TOKENS", 12)
    model = tiny_models.build(kind)
    rows = [Continuation([7], 9), Continuation([*range(11)], 2), Continuation([9, 8, 7, 6], 12)]
    workers = [Decoding(LanguageModel(model, None), rows) for _ in range(2)]
    texts, turn = [*workers[0].rows], 0
    while workers[0].rows:
        tokens, turn = workers[turn // 2 % 2].draft(model, 3), turn + 1
        keep = [len(row.tokens) + tokens.shape[1] < row.limit for row in workers[0].rows]
        for worker in workers:
            assert worker.is_valid(tokens, 3)
            worker.advance(tokens, torch.tensor(keep))
    for text in texts:
        expected = model.generate(torch.tensor([text.prompt]), max_new_tokens=text.limit)
        assert (text.prompt + text.tokens[: text.limit]) == expected[0].tolist()
