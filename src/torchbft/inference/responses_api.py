"""``/v1/responses`` without stored state. A request is computed as a chat request."""

from __future__ import annotations

import time
from collections.abc import Iterable
from itertools import count
from typing import ClassVar, Literal

import msgspec
from msgspec import field

from torchbft.inference.chat.messages import Json
from torchbft.inference.chat_api import ChatRequest, NewTokens, ToolMode
from torchbft.inference.jobs import Job, RequestError, TextPiece
from torchbft.inference.models import Served
from torchbft.inference.openai_api import (
    ApiRequest,
    Offering,
    SamplingRequest,
    invalid,
    parse_fields,
)
from torchbft.inference.receipts.format import digest_of
from torchbft.inference.response_events import ItemEvents, event, item_events


class _Part(msgspec.Struct):
    type: Literal["input_text", "output_text", "reasoning_text", "summary_text", "refusal"]
    text: str = ""
    refusal: str = ""


class _Item(msgspec.Struct):
    """An item of ``input``. Earlier output comes back with further fields, which are labels."""

    type: Literal["message", "reasoning", "function_call", "function_call_output"] = "message"
    role: str | None = None
    content: str | list[_Part] | None = None
    summary: list[_Part] | None = None
    call_id: str = ""
    name: str | None = None
    arguments: str = ""
    output: str | list[_Part] = ""


class _TextOptions(msgspec.Struct, forbid_unknown_fields=True):
    format: Json | None = None
    verbosity: Literal["medium"] | None = None


class _ReasoningOptions(msgspec.Struct):
    effort: str | None = None


class ResponsesRequest(SamplingRequest, kw_only=True):
    """The body of ``/v1/responses``."""

    input: str | list[_Item]
    instructions: str = ""
    max_output_tokens: NewTokens | None = None
    tools: list[Json] = field(default_factory=list)
    tool_choice: ToolMode | Json = "auto"
    parallel_tool_calls: bool = True
    text: _TextOptions | None = None
    reasoning: _ReasoningOptions | None = None
    chat_template_kwargs: Json = field(default_factory=dict)
    include: tuple[Literal["reasoning.encrypted_content"], ...] = ()
    id_prefix: ClassVar[str] = "resp"

    @classmethod
    def prepare(cls, fields: Json) -> None:
        """See ``ApiRequest.prepare``."""
        for name in ("previous_response_id", "conversation"):
            if fields.get(name):
                message = "this server stores no responses; send the whole conversation as input"
                raise invalid("unsupported_parameter", message, name)

    def fill(self, job: Job, served: Served) -> None:
        """See ``ApiRequest.fill``."""
        self._as_chat().fill(job, served)

    def _as_chat(self) -> ChatRequest:
        same = {*SamplingRequest.__struct_fields__} - {*ApiRequest.__struct_fields__}
        same |= {"parallel_tool_calls", "chat_template_kwargs"}
        form, choice = self.text and self.text.format, self.tool_choice
        fields = {name: getattr(self, name) for name in same} | {
            "messages": self._messages(),
            "max_tokens": self.max_output_tokens,
            "tools": [_nested(tool, "function") for tool in self.tools],
            "tool_choice": choice if isinstance(choice, str) else _nested(choice, "function"),
            "response_format": form and _nested(form, "json_schema"),
            "reasoning_effort": self.reasoning and self.reasoning.effort,
        }
        return parse_fields(fields, ChatRequest)

    def _messages(self) -> list[Json]:
        """The reasoning, the text and the calls of one reply become one message."""
        messages: list[Json] = (
            [{"role": "system", "content": self.instructions}] if self.instructions else []
        )
        for item in (
            [_Item(role="user", content=self.input)] if isinstance(self.input, str) else self.input
        ):
            if item.type == "function_call_output":
                messages.append(
                    {"role": "tool", "tool_call_id": item.call_id, "content": _text(item.output)}
                )
                continue
            if item.type == "message" and item.role != "assistant":
                messages.append({"role": item.role, "content": _text(item.content)})
                continue
            if not messages or messages[-1]["role"] != "assistant":
                messages.append(
                    {"role": "assistant", "content": "", "reasoning": "", "tool_calls": []}
                )
            if item.type == "function_call":
                function = {"name": item.name, "arguments": item.arguments}
                messages[-1]["tool_calls"].append({"id": item.call_id, "function": function})
            else:
                key = "content" if item.type == "message" else "reasoning"
                texts = messages[-1][key], _text(item.content or item.summary)
                messages[-1][key] = "\n".join(filter(None, texts))
        return messages

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        (choice,) = job.choices
        choice.check_complete(offering.served.generator)
        texts = {"reasoning": choice.reasoning, "message": choice.text}
        output = [_text_item(job, kind, text) for kind, text in texts.items() if text]
        output += [_call_item(call) for call in job.tool_calls(0)]
        prompt, new = len(choice.row.prompt), len(choice.row.tokens)
        usage: Json = {"input_tokens": prompt, "output_tokens": new, "total_tokens": prompt + new}
        reasoned = choice.reader.reasoning_tokens if choice.reader else 0
        usage["input_tokens_details"] = {"cached_tokens": 0}
        usage["output_tokens_details"] = {"reasoning_tokens": reasoned}
        body = self.head(job, offering) | {"status": "completed", "output": output, "usage": usage}
        if choice.finish_reason == "length":
            body |= {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
        return body | offering.extension_fields(job)

    def head(self, job: Job, offering: Offering) -> Json:
        """Return the response before it has any output."""
        sampling = job.choices[0].row.sampling
        body = {"id": job.id, "object": "response", "created_at": int(time.time())}
        body |= {"model": offering.name, "status": "in_progress", "output": [], "store": False}
        body |= {"temperature": sampling.temperature, "top_p": sampling.top_p}
        asked = "tools", "tool_choice", "parallel_tool_calls", "max_output_tokens"
        return body | {name: getattr(self, name) for name in asked}

    def writer(self, job: Job, offering: Offering) -> _EventWriter:
        """Return the writer of a streamed response."""
        return _EventWriter(self, job, offering)


def _nested(flat: Json, kind: str) -> Json:
    """Chat completions keep the fields of a tool or a schema under the name of its type."""
    if flat.get("type") != kind:
        return flat
    return {"type": kind, kind: {name: value for name, value in flat.items() if name != "type"}}


def _text(parts: str | list[_Part] | None) -> str | None:
    return "\n".join(x.text or x.refusal for x in parts) if isinstance(parts, list) else parts


def _text_item(job: Job, kind: str, text: str) -> Json:
    """Return the item for the reasoning or the message."""
    name = digest_of("item", [job.digest, job.nonce])[:24]
    item: Json = {"type": kind, "status": "completed"}
    if kind == "reasoning":
        part: Json = {"type": "reasoning_text", "text": text}
        return item | {"id": f"rs_{name}", "summary": [], "content": [part]}
    part = {"type": "output_text", "text": text, "annotations": []}
    return item | {"id": f"msg_{name}", "role": "assistant", "content": [part]}


def _call_item(call: Json) -> Json:
    item = {"id": f"fc_{call['id']}", "type": "function_call", "call_id": call["id"]}
    return item | {"status": "completed", **call["function"]}


class _EventWriter:
    """Builds the events of one streamed response. See ``openai_api.StreamWriter``."""

    ending = b""

    def __init__(self, request: ResponsesRequest, job: Job, offering: Offering) -> None:
        self._request, self._job, self._offering = request, job, offering
        self._numbers, self._texts = count(), dict[str, str]()
        """What has been sent of the reasoning and of the message, in that order."""

    def first_events(self) -> list[Json]:
        head = self._request.head(self._job, self._offering)
        return self._numbered(event(kind, response=head) for kind in ("created", "in_progress"))

    def events(self, piece: TextPiece) -> list[Json]:
        events = []
        for kind, text in {"reasoning": piece.reasoning, "message": piece.text}.items():
            if text and kind not in self._texts:
                events += self._current().closing if self._texts else []
                self._texts[kind] = ""
                events += self._current().opening
            if text:
                self._texts[kind] += text
                events.append(self._current().delta | {"delta": text})
        return self._numbered(events)

    def last_events(self) -> list[Json]:
        response = self._request.response(self._job, self._offering)
        events = self._current().closing if self._texts else []
        for index in range(len(self._texts), len(response["output"])):
            opening, delta, closing = item_events(index, response["output"][index])
            events += [*opening, delta, *closing]
        return self._numbered([*events, event(response["status"], response=response)])

    def failure(self, error: RequestError) -> Json:
        return self._numbered([error.body["error"] | error.body | {"type": "error"}])[0]

    def _current(self) -> ItemEvents:
        *_, (kind, text) = self._texts.items()
        return item_events(len(self._texts) - 1, _text_item(self._job, kind, text))

    def _numbered(self, events: Iterable[Json]) -> list[Json]:
        return [each | {"sequence_number": next(self._numbers)} for each in events]
