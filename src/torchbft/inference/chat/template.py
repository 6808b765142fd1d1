"""Turn a conversation into a prompt with a model's own chat template, and drop nothing.

Templates differ in what they take, and none declares it. ``ChatTemplate`` therefore renders probes,
from which it learns how the template reads content, and how the model writes a tool call.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import date
from functools import cached_property
from typing import Any

from torchbft.inference.chat.messages import FunctionTool, Json
from torchbft.inference.chat.syntax import CHANNELS, TAGGED_CALLS, CallSyntax, Markers, ReplySyntax
from torchbft.pytorch.pretrained import date_options

THINKING = (Markers("<think>", "</think>"), Markers("[THINK]", "[/THINK]"))
"""A model reasons between such markers if its template or its vocabulary has them."""
REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")

_PROBE = "zqprobe"
_USER = {"role": "user", "content": f"{_PROBE}Question"}
_TOOL = FunctionTool(f"{_PROBE}Name", "", {"properties": {"key": {"type": "string"}}})
_CALL = re.compile(rf'(.+?){_TOOL.name}(?:(.*?)\{{\s*"key":\s*"value"\s*\}}(.*))?', re.DOTALL)
_RESERVED = {"messages", "conversations", "raise_exception", "strftime_now"}


class ChatTemplate:
    """A tokenizer's chat template.

    Args:
        tokenizer: The tokenizer.
        config: The model's configuration, by which ``transformers`` may know how to parse a reply.
    """

    def __init__(self, tokenizer: Any, config: Any) -> None:
        self.tokenizer, self._config = tokenizer, config

    def encode(
        self, messages: list[Json], tools: Sequence[FunctionTool], options: Json, day: date
    ) -> list[int]:
        """Return the tokens up to the reply. Only the template itself can write control tokens.

        Raises:
            ValueError: The template would drop a message, or an option is not for templates.
            Exception: The template rejects the conversation.
        """
        self._check_names(messages, tools, options)
        if self.syntax is CHANNELS:
            messages = [x | {"thinking": x.get("reasoning_content")} for x in messages]
        if self._native_call is None:
            messages, tools = _with_tools_as_text(messages, tools), ()
        options = options | {"tools": [tool.for_template() for tool in tools] or None}
        options |= date_options(self.tokenizer, day, options["tools"])
        dropped = self._dropped(messages, options)
        if dropped == [0] and [x["role"] for x in messages[:2]] == ["system", "user"]:
            system, user, *rest = messages  # Mistral's lose it after a tool's result
            messages = [user | {"content": f"{system['content']}\n\n{user['content']}"}, *rest]
            dropped = self._dropped(messages, options)
        if dropped:
            role = messages[dropped[0]]["role"]
            raise ValueError(f"the chat template would drop a message with the role {role!r}")
        options |= {"tokenize": True, "return_dict": False, "sanitize_control_tokens": True}
        return [*self._apply(messages, **options, tokenizer_kwargs={"verbose": False})]

    def reads(self, variable: str) -> bool:
        """Return whether the template mentions something."""
        return variable in str(self.tokenizer.chat_template)

    @cached_property
    def syntax(self) -> ReplySyntax:
        """How the model writes a reply."""
        vocabulary = self.tokenizer.get_added_vocab()
        if {"<|channel|>", "<|message|>"} <= vocabulary.keys():
            return CHANNELS
        fields = filter(None, map(self._known_fields.get, REASONING_FIELDS))
        pairs = [(field.get("open"), field.get("close")) for field in fields]
        known = [Markers(*pair) for pair in pairs if {*map(type, pair)} == {str}]
        used = (
            x for x in (*known, *THINKING) if x.closing in vocabulary or any(map(self.reads, x))
        )
        reasoning = known[0] if known and self.tokenizer.response_template else next(used, None)
        return ReplySyntax(reasoning, self._native_call or TAGGED_CALLS)

    def response_template(self, *, has_tools: bool) -> Json | None:
        """Return what ``transformers`` needs to parse a reply, or None if that is plain text."""
        syntax, fields = self.syntax, self.syntax.fields()
        if syntax is not CHANNELS and self._known_fields:
            own_calls = {} if self._parses_calls and self._native_call else {"tool_calls"}
            fields = self._known_fields | {name: fields[name] for name in own_calls}
        fields = {
            name: field for name, field in fields.items() if has_tools or name != "tool_calls"
        }
        is_plain = not (has_tools or syntax.reasoning or self.tokenizer.response_template)
        return None if is_plain else {"start_anchor": _PROBE, "fields": fields}

    @cached_property
    def _known_fields(self) -> Json:
        """The fields of the tokenizer's response template, or of the one for its kind of model."""
        from transformers.cli.serving.utils import get_response_template

        known = get_response_template(self.tokenizer, self._config) or {}
        anchors = known.get("start_anchor", [])
        anchors = [anchors] if isinstance(anchors, str) else anchors
        # A model of that kind may have been trained with another template.
        fits = self.tokenizer.response_template or any(x in self._probe([_USER]) for x in anchors)
        return dict(known["fields"]) if fits else {}

    @property
    def _parses_calls(self) -> bool:
        return "tool_calls" in self._known_fields

    @cached_property
    def _reads_parts(self) -> bool:
        """Whether content must be a list of parts, as for some models with a vision tower."""
        try:
            return _PROBE not in self.tokenizer.apply_chat_template([_USER], tokenize=False)
        except Exception:  # noqa: BLE001 - a template may raise anything
            return True

    @cached_property
    def _native_call(self) -> CallSyntax | None:
        """How the template writes a call. None unless it also shows tools, and can be parsed."""
        if _TOOL.name not in self._probe([_USER]):
            return None
        if self.reads(CHANNELS.answer):
            return CHANNELS.call
        call = {"name": _TOOL.name, "arguments": {"key": "value"}}
        calls = [{"id": "call00000", "type": "function", "function": call}]
        plain, once, twice = (
            self._probe([_USER, {"role": "assistant"} | reply], add_generation_prompt=False)
            for reply in (
                {"content": f"{_PROBE}Answer"},
                {"content": "", "tool_calls": calls},
                {"content": "", "tool_calls": calls * 2},
            )
        )
        head, _, tail = plain.partition(f"{_PROBE}Answer")
        if not (head and once.startswith(head := head.rstrip())):
            return None
        reply = once.removeprefix(head).removesuffix(tail).strip()
        if not (parts := _CALL.match(reply)):
            return None
        is_json = parts[2] is not None and reply.count(_TOOL.name) == 1
        if not (is_json or self._parses_calls):
            return None
        syntax = CallSyntax(parts[1], parts[2], parts[3]) if is_json else CallSyntax(parts[1])
        return replace(
            syntax, repeats=bool(re.search(rf"{re.escape(reply)}\s*{re.escape(reply)}", twice))
        )

    def _dropped(self, messages: list[Json], options: Json) -> list[int]:
        """Return the messages whose text is not shown. That beside a call need not be."""
        marks = {
            number: {"content": f"{message['content']}{_PROBE}{number}q"}
            for number, message in enumerate(messages)
            if message["content"] and "tool_calls" not in message
        }
        marked = [message | marks.get(number, {}) for number, message in enumerate(messages)]
        shown = re.findall(rf"{_PROBE}(\d{{1,9}})q", self._apply(marked, **options))
        return sorted(marks.keys() - map(int, shown))

    def _probe(self, messages: list[Json], **options: Any) -> str:
        try:
            return str(self._apply(messages, tools=[_TOOL.for_template()], **options))
        except Exception:  # noqa: BLE001 - a template may raise anything
            return ""

    def _apply(self, messages: list[Json], **options: Any) -> Any:
        if self._reads_parts:
            messages = [x | {"content": [{"type": "text", "text": x["content"]}]} for x in messages]
        options = {"add_generation_prompt": True, "tokenize": False} | options
        return self.tokenizer.apply_chat_template(messages, **options)

    def _check_names(
        self, messages: list[Json], tools: Sequence[FunctionTool], options: Json
    ) -> None:
        """``transformers`` keeps control tokens in values as text, but not those in keys."""
        own = inspect.signature(self.tokenizer.apply_chat_template).parameters
        if taken := options.keys() & {*own, *self.tokenizer.special_tokens_map, *_RESERVED}:
            raise ValueError(f"chat_template_kwargs cannot set {min(taken)!r}")
        keys = "\0".join({*_keys([messages, [tool.schema for tool in tools], options])})
        for token in self.tokenizer.added_tokens_decoder.values():
            if token.content in keys and (token.special or token.content.startswith("<")):
                raise ValueError(
                    f"the name of a property contains the control token {token.content}"
                )


def _keys(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        yield from value
        value = [*value.values()]
    for item in value if isinstance(value, list) else ():
        yield from _keys(item)


def _with_tools_as_text(messages: list[Json], tools: Sequence[FunctionTool]) -> list[Json]:
    """Write the tools, their calls and their results for a template that knows none of them."""
    written: list[Json] = []
    follows_result = False
    for message in messages:
        calls = [_call_text(**call["function"]) for call in message.get("tool_calls", ())]
        role, text = message["role"], "\n".join(filter(None, [message["content"], *calls]))
        if role == "tool":
            role, text = "user", f"<tool_response>\n{text}\n</tool_response>"
        if follows_result and role == "user":  # many templates need the roles to take turns
            text = f"{written.pop()['content']}\n{text}"
        others = {name: value for name, value in message.items() if not name.startswith("tool_")}
        written.append(others | {"role": role, "content": text})
        follows_result = message["role"] == "tool"
    if tools:
        listed = "\n".join(
            json.dumps(x.for_template()["function"], ensure_ascii=False) for x in tools
        )
        usage = _call_text("NAME", {})
        written[0]["content"] = (
            f"Tools:\n{listed}\nTo use one, write:\n{usage}\n\n{written[0]['content']}"
        )
    return written


def _call_text(name: str, arguments: Json) -> str:
    call, text = TAGGED_CALLS, json.dumps(arguments, ensure_ascii=False)
    return f"{call.before}{name}{call.between}{text}{call.after}"
