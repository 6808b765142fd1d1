"""The ``openai`` client's helpers for JSON, tools and Responses, with their receipts."""

import json
from typing import Literal

import openai
import pydantic
import pytest

import tiny_models
from checks import raises
from receipt_ranks import RUN, claim_of, reply_to, serving
from torchbft import ReceiptError, verify_receipt
from torchbft.inference.models import LanguageModel, Served

USER = {"role": "user", "content": "Hi"}
RECEIPT = {"model": "tiny", "extra_body": {"receipt": True}}
THINKS = tiny_models.TEMPLATE + "<think>"
END_OF_REASONING = 258


class Pick(pydantic.BaseModel):
    colour: Literal["red", "grün"]
    is_sure: bool


SCHEMA = Pick.model_json_schema() | {"additionalProperties": False}
FUNCTION = {"name": "pick", "parameters": SCHEMA, "strict": True}
CHAT = RECEIPT | {"messages": [USER], "tools": [{"type": "function", "function": FUNCTION}]}
CHAT |= {"tool_choice": "required", "parallel_tool_calls": False, "n": 2}
RESPONSE = RECEIPT | {"input": "Hi", "tools": [FUNCTION | {"type": "function"}]}
RESPONSE |= {"tool_choice": {"type": "function", "name": "pick"}}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A random model that reasons for a while, in letters."""
    tokenizer = tiny_models.tokenizer(THINKS)
    tokenizer.add_tokens(["<think>", "</think>"])
    model = tiny_models.build("Llama", vocab_size=259, max_position_embeddings=1024)

    def prefer_letters(layer, inputs, logits):
        logits[..., 64:90] += 20
        logits[..., END_OF_REASONING] += 21
        return logits

    model.lm_head.register_forward_hook(prefer_letters)
    served = Served(model, generator=LanguageModel(model, tokenizer))
    with serving(served, tmp_path_factory.mktemp("log")) as started:
        yield started


def test_parse_gives_the_users_class_whole_or_streamed(server):
    chat, request = server.client.chat.completions, {"messages": [USER], "response_format": Pick}
    raw = chat.with_raw_response.parse(**RECEIPT, **request)
    verify_receipt(RUN, raw.http_request.content, raw.content)
    with chat.stream(**RECEIPT, **request) as stream:
        streamed = stream.get_final_completion().choices[0].message
    whole = raw.parse().choices[0].message
    assert isinstance(whole.parsed, Pick)
    assert whole.reasoning_content
    assert (streamed.parsed, streamed.reasoning_content) == (whole.parsed, whole.reasoning_content)


def test_a_receipt_covers_the_tool_calls(server):
    chat = server.client.chat.completions
    whole, chunks = chat.create(**CHAT), [x.model_dump() for x in chat.create(**CHAT, stream=True)]
    assert [choice.finish_reason for choice in whole.choices] == ["tool_calls"] * 2
    Pick.model_validate_json(whole.choices[1].message.tool_calls[0].function.arguments)
    assert verify_receipt(RUN, CHAT, whole).tokens == verify_receipt(RUN, CHAT, chunks).tokens
    whole.choices[0].message.tool_calls[0].function.name = "erase"
    with raises(ReceiptError, "receipt-output"):
        verify_receipt(RUN, CHAT, whole)
    place = next(n for n, x in enumerate(chunks) if x["choices"][0]["delta"]["tool_calls"])
    for changed in [*chunks[: place + 1], *chunks[place:]], [*chunks[:place], *chunks[place + 1 :]]:
        with pytest.raises(ReceiptError):
            verify_receipt(RUN, CHAT, changed)


def test_a_reply_with_calls_can_be_sent_back(server):
    with server.client.chat.completions.stream(**CHAT | {"n": 1}) as stream:
        message = stream.get_final_completion().choices[0].message
    assert message.tool_calls[0].function.parsed_arguments["colour"] in ("red", "grün")
    result = {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": "Done"}
    request = CHAT | {"messages": [USER, message, result], "tool_choice": "auto", "max_tokens": 3}
    verify_receipt(RUN, request, server.client.chat.completions.create(**request))


def test_rank_0_cannot_reorder_or_drop_a_schema(server):
    def request_for(schema):
        form = {"type": "json_schema", "json_schema": {"name": "pick", "schema": schema}}
        return {"model": "tiny", "messages": [USER], "seed": 1, "response_format": form}

    def reason_for(fields, answered):
        receipt = create(**answered, extra_body={"receipt": True}).receipt
        claim = claim_of(signer, fields, receipt["tokens"], stated={"ties": receipt["ties"]})
        return reply_to(signer, claim).reason

    create, signer, own = (
        server.client.chat.completions.create,
        server.signers[1],
        request_for(SCHEMA),
    )
    turned = request_for(SCHEMA | {"properties": dict(reversed(SCHEMA["properties"].items()))})
    with raises(ReceiptError, "receipt-request"):
        verify_receipt(RUN, own | RECEIPT, create(**turned | RECEIPT))
    short = own | {"max_tokens": 60}
    assert not reason_for(short, short)
    assert "not the model's" in reason_for(short, short | {"response_format": None})


def test_responses_have_reasoning_calls_and_parsed_answers(server):
    responses = server.client.responses
    first = responses.create(**RESPONSE)
    verify_receipt(RUN, RESPONSE, first)
    assert [item.type for item in first.output] == ["reasoning", "function_call"]
    assert 0 < first.usage.output_tokens_details.reasoning_tokens < first.usage.output_tokens
    result = {"type": "function_call_output", "call_id": first.output[1].call_id, "output": "Done"}
    request = {"model": "tiny", "input": [USER, *first.output, result], "text_format": Pick}
    with responses.stream(**request, instructions="Be brief") as stream:
        deltas = [event.delta for event in stream if event.type == "response.output_text.delta"]
        second = stream.get_final_response()
    assert second.output_parsed == Pick.model_validate_json("".join(deltas))
    assert isinstance(responses.parse(**request).output_parsed, Pick)
    cut = responses.create(model="tiny", input="Hi", max_output_tokens=1, temperature=0)
    assert (cut.status, cut.incomplete_details.reason) == ("incomplete", "max_output_tokens")


@pytest.mark.parametrize("form", [RESPONSE, RECEIPT | {"input": "Hi", "max_output_tokens": 40}])
def test_no_event_of_a_response_can_be_changed(server, form):
    events = [event.model_dump() for event in server.client.responses.create(**form, stream=True)]
    verify_receipt(RUN, form, events)
    assert json.dumps(events).count(".delta") > 2
    for place, event in enumerate(events):
        edits = [[], [event, event], [event | {"choices": [{"delta": {"content": "Forged"}}]}]]
        names = event.keys() & {"delta", "text", "arguments", "name", "item_id"}
        for edit in edits + [[event | {name: "other"}] for name in names]:
            changed = [*events[:place], *edit, *events[place + 1 :]]
            with pytest.raises(ReceiptError):
                verify_receipt(
                    RUN, form, [x | {"sequence_number": n} for n, x in enumerate(changed)]
                )


def test_a_receipt_vouches_for_no_other_kind_of_answer(server, tiny_server):
    request = RECEIPT | {"input": "Hi"}
    embedded = tiny_server.client.embeddings.create(**request).model_dump()
    verify_receipt(RUN, request, embedded)
    with raises(ReceiptError, "receipt-output"):
        verify_receipt(RUN, request, embedded | {"output": [{"type": "message"}]})
    whole = server.client.chat.completions.create(**CHAT).model_dump() | {"status": "completed"}
    kinds = enumerate(("created", "in_progress", "completed"))
    events = [
        {"type": f"response.{x}", "sequence_number": n, "response": whole | {"output": []}}
        for n, x in kinds
    ]
    with raises(ReceiptError, "receipt-malformed"):
        verify_receipt(RUN, CHAT, events)


@pytest.mark.parametrize(
    "fields",
    [
        {"previous_response_id": "resp_1"},
        {"tools": [{"type": "web_search"}]},
        {"truncation": "auto"},
        {"input": [{"role": "user", "content": [{"type": "input_image", "image_url": "a"}]}]},
        {"input": [{"type": "item_reference", "id": "a"}]},
        {"input": []},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_a_response_that_needs_more_is_rejected(server, fields):
    with pytest.raises(openai.BadRequestError):
        server.client.responses.create(**{"model": "tiny", "input": "Hi"} | fields)


@pytest.mark.filterwarnings("ignore:deprecated")
def test_equal_prompts_are_sampled_independently(server):
    for seed in None, 1:
        request = {"model": "tiny", "prompt": ["a"] * 4, "max_tokens": 12, "seed": seed}
        assert len({x.text for x in server.client.completions.create(**request).choices}) == 4
