"""What the ``openai`` client may send is answered, with the text and scores of transformers."""

import random

import openai
import pytest
import torch
import transformers

import tiny_models
from torchbft.inference import token_scores
from torchbft.inference.decoding import Continuation
from torchbft.inference.jobs import Choice
from torchbft.inference.models import LanguageModel

pytestmark = pytest.mark.filterwarnings("ignore:deprecated")

USER = {"role": "user", "content": "Hi"}
CHAT = {"model": "tiny", "messages": [USER], "max_tokens": 3, "temperature": 0}


def test_parameters_without_effect_are_accepted_and_others_are_not(tiny_server):
    create, part = tiny_server.client.chat.completions.create, {"type": "text", "text": "Hi"}
    neutral = {"tools": [], "tool_choice": "auto", "parallel_tool_calls": False, "store": True}
    neutral |= {
        "safety_identifier": "a",
        "metadata": {"a": "b"},
        "service_tier": "flex",
        "stop": "",
    }
    neutral |= {"stream_options": {"include_usage": None, "include_obfuscation": False}}
    neutral |= {"messages": [USER | {"name": "ann", "content": [part]}]}
    assert create(**CHAT | neutral).choices == create(**CHAT).choices
    for other in {"tool_choice": "required"}, {"modalities": ["audio"]}:
        with pytest.raises(openai.BadRequestError):
            create(**CHAT | other)


def test_a_streamed_reply_can_be_sent_back_with_a_limit_up_to_the_context(tiny_server, monkeypatch):
    monkeypatch.setattr(tiny_server.served.generator, "context", 5000)
    chat, ending = tiny_server.client.chat.completions, {"model": "tiny", "logit_bias": {256: 100}}
    with chat.stream(messages=[USER], **ending) as stream:
        messages = [USER, stream.get_final_completion().choices[0].message, USER]
    assert chat.create(messages=messages, max_tokens=4096, **ending).usage.completion_tokens == 1
    with pytest.raises(openai.BadRequestError) as caught:
        chat.create(messages=messages, max_tokens=5000, **ending)
    assert caught.value.code == "context_length_exceeded"


@pytest.mark.parametrize("new", [0, 2])
def test_log_probabilities_are_those_of_transformers(tiny_server, monkeypatch, new):
    monkeypatch.setattr(token_scores, "PREFILL_TOKENS", 3)
    ids, options = tiny_models.tokenizer().encode("a é bc"), {"echo": True, "logprobs": 2}
    (choice,) = tiny_server.client.completions.create(
        model="tiny", prompt=[ids], max_tokens=new, logit_bias={ids[0]: 100}, **options
    ).choices
    ids, found = ids + ids[:1] * new, choice.logprobs
    right_TV = tiny_models.build("Llama")(torch.tensor([ids])).logits[0, :-1].log_softmax(1)
    assert (choice.text, found.token_logprobs[0]) == ("a é bc" + "a" * new, None)
    assert found.text_offset == [0, 1, 2, *range(2, 6 + new)]
    own, best = right_TV[range(len(right_TV)), ids[1:]].tolist(), right_TV.amax(1).tolist()
    assert found.token_logprobs[1:] == pytest.approx(own, abs=1e-4)
    assert [max(top.values()) for top in found.top_logprobs[1:]] == pytest.approx(best, abs=1e-4)


def test_a_reply_has_the_log_probabilities_of_its_completion(tiny_server):
    client, prompt = tiny_server.client, "user: Hi<|end|>assistant:"
    reply = client.chat.completions.create(**CHAT, logprobs=True, top_logprobs=2)
    (same,) = client.completions.create(
        model="tiny", prompt=prompt, max_tokens=3, logprobs=0, temperature=0
    ).choices
    entries = reply.choices[0].logprobs.content
    assert [x.top_logprobs[0].logprob for x in entries] == same.logprobs.token_logprobs
    assert reply.assurance["unchecked"] == ["logprobs"]


def test_token_ids_are_embedded_as_their_text(tiny_server):
    create, texts = tiny_server.client.embeddings.create, ["a", "bcd"]
    ids = tiny_models.tokenizer()(texts).input_ids
    assert create(model="tiny", input=ids).data == create(model="tiny", input=texts).data
    with pytest.raises(openai.BadRequestError):
        create(model="tiny", input=[257])


@pytest.fixture(scope="module", params=["byte-level", "byte fallback"])
def generator(request):
    tokenizer = tiny_models.tokenizer()
    if request.param == "byte fallback":
        pieces = ["<unk>", "<s>", "</s>", *(f"<0x{n:02X}>" for n in range(256)), *"▁ab<"]
        tokenizer = transformers.LlamaTokenizer({x: n for n, x in enumerate(pieces)}, [])
    tokenizer.add_tokens(["<turn>"], special_tokens=True)
    return LanguageModel(tiny_models.build("GPT2"), tokenizer)


def released(generator, prompt, tokens, stop=()):
    choice = Choice(Continuation(prompt, len(tokens)), stop)
    pieces = [choice.accept(token, generator) for token in tokens if not choice.finish_reason]
    return "".join(pieces), choice.finish_reason


def test_a_text_is_the_tokenizers_own_decoding_wherever_it_is_cut(generator):
    draws, parts = random.Random(0), ["a", " ", "\n", "谢", "😀", "é", "<turn>"]
    for _ in range(200):
        head, tail = ("".join(draws.choices(parts, k=5)) for _ in range(2))
        prompt, whole = generator.encode("b" + head), generator.encode("b" + head + tail)
        assert released(generator, prompt, whole[len(prompt) :])[0] == tail.replace("<turn>", "")
        cut = whole[: draws.randint(1, len(whole))]
        expected = generator.tokenizer.decode(cut, skip_special_tokens=True)
        assert released(generator, [], cut)[0] == expected


@pytest.mark.parametrize(
    ("stop", "text"),
    [
        ("<turn>", "ab"),
        ("b<turn>a", "a"),
        ("urn>", "ab"),
        ("ba", "a"),
        ("\n", "aba"),
        ("a\n谢", "ab"),
    ],
)
def test_a_stop_string_may_hold_special_tokens_and_bytes(generator, stop, text):
    tokens = generator.encode("ab<turn>a\n谢b")
    assert released(generator, [], tokens, [stop]) == (text, "stop")
    assert released(generator, [], tokens, [stop + "!"]) == ("aba\n谢b", "length")
