"""Drafts and batches change how long a text takes, and never the text."""

from random import Random
from threading import Event
from unittest.mock import Mock

import pytest
import torch

import tiny_models
import torchbft
from checks import raises
from torchbft.inference import decoding, drafting
from torchbft.inference.checkpoint import find_model
from torchbft.inference.decoding import Continuation, Decoding, Sampling
from torchbft.inference.drafting import BatchDrafter, load_drafter, valid_draft
from torchbft.inference.eight_bits import eight_bit_copy
from torchbft.inference.jobs import Assurance, Choice, Job
from torchbft.inference.models import CharacterModel, LanguageModel, Served
from torchbft.inference.running_batches import RunningBatches
from torchbft.inference.serving import Batch, ServingRank
from torchbft.primitives.errors import ConfigError

pytestmark = pytest.mark.slow  # importing the library takes several seconds

KINDS = {"Llama": {}, "GPT2": {}, "Mistral": {"sliding_window": 4}}
SAMPLED = Sampling(0.9, 0.9, 5, frequency_penalty=0.5)
ROWS = [
    Continuation([7], 40),
    Continuation([*range(11)], 3, SAMPLED),
    Continuation([9, 8, 7, 6], 25, SAMPLED),
]
PROMPTS = {
    "input_ids": torch.tensor([[256, 256, 5, 70, 9], [1, 2, 30, 44, 200]]),
    "attention_mask": torch.tensor([[0, 0, 1, 1, 1], [1, 1, 1, 1, 1]]),
}


def language_model(kind, **settings):
    return LanguageModel(tiny_models.build(kind, **KINDS[kind] | settings), tiny_models.tokenizer())


def alone(generator, row):
    return Decoding(generator, [row]).draft(generator.model, row.limit)[0].tolist()


def generate_with(generator, propose, advance=lambda tokens, keep: None):
    """Return rank 0's texts and its number of rounds. Another rank must have the same cache."""
    first, other = (Decoding(generator, ROWS, keeps_all=True) for _ in range(2))
    texts, rounds = [*first.rows], 0
    while first.rows:
        proposed, rounds = propose(first), rounds + 1
        other.correct(generator.model, proposed, chooses=False)
        tokens = first.correct(generator.model, proposed)
        counts = zip(first.rows, (tokens >= 0).sum(1), (tokens == 256).any(1), strict=True)
        keep = torch.tensor([len(row.tokens) + n < row.limit and not end for row, n, end in counts])
        for step in (first.advance, other.advance, advance):
            step(tokens, keep)
        assert torch.equal(first._cache.layers[1].keys, other._cache.layers[1].keys)
    return [text.tokens for text in texts], rounds


@pytest.mark.parametrize("wrong", [0.0, 0.2, 1.0])
@pytest.mark.parametrize("kind", KINDS)
def test_any_draft_gives_each_text_as_if_alone(kind, wrong, monkeypatch):
    generator, draws = language_model(kind), Random(0)
    expected = {row.limit: alone(generator, row) for row in ROWS}
    monkeypatch.setattr(decoding, "PREFILL_TOKENS", 12)

    def propose(batch):
        size = draws.randrange(8)
        right = [[*expected[row.limit][len(row.tokens) :], *[0] * 8][:size] for row in batch.rows]
        changed = [[(x + (draws.random() < wrong)) % 256 for x in tokens] for tokens in right]
        return torch.tensor(changed, dtype=torch.int64)

    texts, rounds = generate_with(generator, propose)
    assert texts == [*expected.values()]
    assert (rounds >= max(map(len, texts))) == (wrong == 1)


@pytest.mark.parametrize("quality", ["good", "bad", "failing"])
def test_the_window_follows_the_drafters_quality(quality):
    generator, sizes = language_model("Llama"), []
    small = {
        "good": {},
        "bad": {"hidden_size": 36},
        "failing": {"vocab_size": 8, "pad_token_id": 0},
    }
    drafter = BatchDrafter(language_model("Llama", **small[quality]), ROWS, 600)

    def propose(batch):
        proposed = drafter.propose(batch.rows)
        sizes.append(proposed.shape[1])
        return proposed

    texts, rounds = generate_with(generator, propose, drafter.advance)
    assert texts == [alone(generator, row) for row in ROWS]
    if quality == "good":
        assert sizes[1] > sizes[0] > rounds
    else:
        assert max(sizes[rounds // 2 :]) == (quality == "bad")


def test_a_drafter_stops_when_its_time_is_up_and_one_that_hangs_is_left_behind():
    generator, released = language_model("Llama"), Event()
    assert Decoding(generator, ROWS).draft(generator.model, 5, 0.0).shape == (len(ROWS), 0)
    generator.model.register_forward_pre_hook(lambda *_: released.wait() and None)
    try:
        assert BatchDrafter(generator, ROWS, 0.4).propose(ROWS).shape == (len(ROWS), 0)
    finally:
        released.set()


def test_a_draft_ends_at_its_first_invalid_token():
    assert valid_draft(torch.tensor([[1, 2, 3], [4, 9, 5]]), 9).tolist() == [[1], [4]]
    assert valid_draft(torch.tensor([[-1, 2]]), 9).tolist() == [[]]


@pytest.mark.parametrize("tokens", [1, 40])
@pytest.mark.parametrize("kind", ["Llama", "GPT2"])
def test_the_eight_bit_copy_is_close_to_the_model(kind, tokens):
    model, ids = tiny_models.build(kind, initializer_range=0.05), torch.arange(tokens)[None]
    with torch.no_grad():
        expected, found = model(ids).logits, eight_bit_copy(model)(ids).logits
    assert 0 < (found - expected).norm() < 0.05 * expected.norm()


def test_a_named_drafter_needs_the_same_tokenizer(tmp_path):
    big, small = (tiny_models.save(kind, tmp_path / kind) for kind in ("Llama", "GPT2"))
    served = Served.load(find_model(str(big), big))
    assert load_drafter(served, "", shards_only=True) is None
    assert load_drafter(served, "", shards_only=False).model.config.model_type == "llama"
    assert load_drafter(served, str(small), shards_only=True).model.config.model_type == "gpt2"
    (tokenizer := tiny_models.tokenizer()).add_tokens(["other"])
    tokenizer.save_pretrained(small)
    with raises(ConfigError, "unusable-model"):
        load_drafter(served, str(small), shards_only=False)


def counting_passes(model):
    """Return a parallel model, and a list that gets the number of tokens in each of its passes."""
    parallel, passes = torchbft.parallelize(model, 4), []
    parallel.register_forward_pre_hook(
        lambda _, args, named: passes.append(named.get("input_ids", *args).shape[1]),
        with_kwargs=True,
    )
    return parallel, passes


@pytest.mark.covering
@pytest.mark.parametrize("do_sample", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_generate_needs_few_passes_with_good_drafts_and_survives_bad_ones(kind, do_sample):
    model = tiny_models.build(kind, **KINDS[kind])
    parallel, passes = counting_passes(model)
    options = {**PROMPTS, "max_new_tokens": 16, "do_sample": do_sample, "repetition_penalty": 1.2}
    torch.manual_seed(3)
    expected = model.generate(**options)
    assert torch.equal(parallel.generate(**options, seed=3, assistant_model=model), expected)
    assert len(passes) == 2
    assert torch.equal(parallel.generate(**options, seed=3), expected)
    bad = tiny_models.build("GPT2", hidden_size=16)
    assert torch.equal(parallel.generate(**options, seed=3, assistant_model=bad), expected)
    assert max(passes[-4:]) <= 2
    assert parallel.excluded == {}


@pytest.mark.parametrize(
    "options",
    [
        {"do_sample": True, "num_return_sequences": 2, "temperature": 0.7},
        {"guidance_scale": 2.0},
        {"output_hidden_states": True},
        {"use_cache": False},
        {"eos_token_id": [*range(200, 257)]},
        {"max_new_tokens": None, "max_length": tiny_models.CONTEXT},
    ],
)
def test_generate_returns_the_same_scores_and_cache_with_drafts(options):
    model = tiny_models.build("GPT2")
    options = {**PROMPTS, "max_new_tokens": 8, "return_dict_in_generate": True, **options}
    torch.manual_seed(3)
    expected = model.generate(**options, output_logits=True)
    parallel = torchbft.parallelize(model, 2)
    found = parallel.generate(**options, output_logits=True, seed=3, assistant_model=model)
    assert torch.equal(found.sequences, expected.sequences)
    torch.testing.assert_close(found.logits, expected.logits, atol=1e-3, rtol=0)
    for name, value in expected.items():
        if hasattr(value, "get_seq_length"):
            assert found[name].get_seq_length() == value.get_seq_length()
    assert len(found.hidden_states or ()) == len(expected.hidden_states or ())


def test_a_long_window_is_bounded_by_the_number_of_texts():
    window = drafting.Window()
    window.update(1000, 0)
    assert [window.size(texts) for texts in (1, 32, 1000)] == [31, 8, 1]


@pytest.mark.parametrize("kind", KINDS)
def test_a_request_joins_a_running_batch_and_a_failing_one_harms_no_other(kind):
    generator, sizes = language_model(kind), []
    batches, running, failed = RunningBatches(generator, lambda row, logits: False), {}, []
    poisoned = Continuation([5] * 9, 30)

    def model(**inputs):
        sizes.append(len(inputs["input_ids"]))
        if len(jobs[3].choices[0].row.tokens) == 3 and 11 in inputs["position_ids"][:, -1]:
            raise RuntimeError("poisoned")
        return generator.model(**inputs)

    rows = [Continuation(x.prompt, x.limit, x.sampling) for x in (*ROWS, poisoned)]
    jobs = [Job(str(n), 0, choices=[Choice(row)]) for n, row in enumerate(rows)]
    arrivals = dict(zip((0, 1, 2, 14), jobs, strict=True))
    for turn in range(60):
        if turn in arrivals:
            running[arrivals[turn].id] = batches.generate(arrivals[turn], model)
        for name, steps in running.items():
            try:
                next(steps, None)
            except RuntimeError:
                failed.append(name)
        batches.step()
    assert [row.tokens for row in rows[:3]] == [alone(generator, row) for row in ROWS]
    assert (failed, max(sizes)) == (["3"], 3)


def test_a_vote_delivers_its_first_token_alone():
    model = torch.nn.Embedding.from_pretrained(torch.eye(4).roll(1, 1))
    served = Served(model, generator=CharacterModel(model, "abcd", 4))
    rank, sizes = ServingRank(served, Mock(from_rank_0=lambda x: x, pace=Mock(timeout=30.0))), []
    rank._vote = lambda compute, *_: (compute(model), Assurance())

    def on_round(tokens_BS, *_):
        sizes.append(tokens_BS.shape[1])
        return [sum(sizes) < 20]

    rank.generate(Batch(3, [Continuation([0], 20)]), on_round)
    assert sizes == [1, 16, 3]


@pytest.mark.parametrize("fault", ["nan", "raises"])
def test_a_drafted_token_that_breaks_the_model_changes_no_text(fault):
    generator, bad = language_model("Llama", tie_word_embeddings=False), 255
    expected = [alone(generator, row) for row in ROWS]
    options = {"max_new_tokens": 6, "do_sample": False}
    plain = generator.model.generate(**PROMPTS, **options)

    def spoil(layer, inputs, output):
        assert fault == "nan" or bad not in inputs[0]
        return output.where(inputs[0][..., None] != bad, torch.nan)

    generator.model.get_input_embeddings().register_forward_hook(spoil)
    assert generate_with(generator, lambda x: torch.full((len(x.rows), 3), bad))[0] == expected
    assistant = tiny_models.build("Llama")
    assistant.lm_head.register_forward_hook(
        lambda *call: call[-1].index_fill(-1, torch.tensor(bad), 1e9)
    )
    parallel = torchbft.parallelize(generator.model, 4)
    assert parallel.generate(**PROMPTS, **options, assistant_model=assistant).equal(plain)


def test_a_drafter_gets_no_index_that_it_lacks(caplog):
    """On a GPU, that would make the device unusable."""
    model, options = tiny_models.build("Llama"), {"max_new_tokens": 8, "do_sample": False}
    short = tiny_models.build("GPT2", max_position_embeddings=8)
    few = language_model("Llama", vocab_size=8, pad_token_id=0)
    for assistant in short, few.model:
        found = torchbft.parallelize(model, 4).generate(
            **PROMPTS, **options, assistant_model=assistant
        )
        assert found.equal(model.generate(**PROMPTS, **options))
    assert BatchDrafter(few, ROWS, 600).propose(ROWS).shape == (len(ROWS), 0)
    assert "drafter failed" not in caplog.text


def test_a_model_whose_8_bit_copy_fails_generates_without_drafts(monkeypatch):
    model, options = tiny_models.build("Llama"), {"max_new_tokens": 3, "do_sample": False}
    failing = Mock(side_effect=torch.OutOfMemoryError)
    monkeypatch.setattr("torchbft.inference.tensor_parallel.parallel.eight_bit_copy", failing)
    found = torchbft.parallelize(model, 4).generate(**PROMPTS, **options)
    assert (found.tolist(), failing.call_count) == (
        model.generate(**PROMPTS, **options).tolist(),
        1,
    )
