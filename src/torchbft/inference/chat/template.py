"""Turn a conversation into a prompt with a model's own chat template, and drop nothing.

Templates differ in what they take, and none declares it. ``ChatTemplate`` therefore renders probes,
from which it learns how the template reads content, and how the model writes a tool call.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Sequence
from datetime import date
from functools import cached_property
from typing import Any

from torchbft.inference.chat import history
from torchbft.inference.chat.messages import FunctionTool, Json
from torchbft.inference.chat.syntax import CHANNELS, TAGGED_CALLS, CallSyntax, Markers, ReplySyntax
from torchbft.pytorch.pretrained import date_options

THINKING = (Markers("<think>", "</think>"), Markers("[THINK]", "[/THINK]"))
"""A model reasons between such markers if its template or its vocabulary has them."""
REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")

_PROBE = "zqprobe"
_USER = {"role": "user", "content": f"{_PROBE}Question"}
_TOOL = FunctionTool(f"{_PROBE}Name", "", {"properties": {"key": {"type": "string"}}})
_ANSWER, _CALLED = f"{_PROBE}Answer", {"name": _TOOL.name, "arguments": {"key": "value"}}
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
        messages = history.with_one_system_message(messages)
        if self._native_call is None:
            messages, tools = history.with_tools_as_text(messages, tools), ()
        else:
            messages = history.with_turns_that_fit(messages, self._native_call)
        options = options | {"tools": [tool.for_template() for tool in tools] or None}
        options |= date_options(self.tokenizer, day, options["tools"])
        try:
            return self._encode_whole(messages, options)
        except Exception:  # Gemma's rejects a system message, and Mistral's can lose it
            if (shorter := history.without_system_message(messages)) is None:
                raise
        return self._encode_whole(shorter, options)

    def _encode_whole(self, messages: list[Json], options: Json) -> list[int]:
        marks = {
            number: {"content": f"{message['content']}{_PROBE}{number}q"}
            for number, message in enumerate(messages)
            if message["content"]
        }
        marked = [message | marks.get(number, {}) for number, message in enumerate(messages)]
        shown = re.findall(rf"{_PROBE}(\d{{1,9}})q", self._apply(marked, **options))
        if dropped := marks.keys() - map(int, shown):
            role = messages[min(dropped)]["role"]
            raise ValueError(f"the chat template would drop a message with the role {role!r}")
        tokenize = {"tokenize": True, "return_dict": False, "tokenizer_kwargs": {"verbose": False}}
        return [*self._apply(messages, **options, **tokenize, sanitize_control_tokens=True)]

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

    def response_template(self, names: Sequence[str]) -> Json | None:
        """Return how ``transformers`` parses a reply that may call these functions, if it must."""
        syntax, is_declared = self.syntax, bool(self.tokenizer.response_template)
        fields: Json = {"content": {}}
        if syntax.answer:
            fields["content"]["close_pattern"] = rf"\A{re.escape(syntax.answer)}"
        if self._known_fields and syntax is not CHANNELS:
            replaced = (
                "tool_calls",
                *(REASONING_FIELDS if syntax.reasoning or not is_declared else ()),
            )
            fields = {name: x for name, x in self._known_fields.items() if name not in replaced}
        fields |= syntax.reasoning_fields()
        if names:
            is_known = syntax.call.is_known
            fields["tool_calls"] = (
                self._known_fields["tool_calls"] if is_known else syntax.call.field(names)
            )
        return _with_anchor(fields) if names or syntax.reasoning or is_declared else None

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

    def _parses(self, call: str) -> bool:
        """Return whether the known fields give back the probe's call."""
        try:
            template = _with_anchor({"tool_calls": self._known_fields["tool_calls"]})
            (found,) = self.tokenizer.parse_response(call, template, prefix="")["tool_calls"]
            return bool(found["function"] == _CALLED)
        except Exception:  # noqa: BLE001 - each kind of field has its own parser
            return False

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
        calls = [{"id": "call00000", "type": "function", "function": _CALLED}]
        plain, once, twice, beside = (
            self._probe([_USER, {"role": "assistant"} | reply], add_generation_prompt=False)
            for reply in (
                {"content": _ANSWER},
                {"content": "", "tool_calls": calls},
                {"content": "", "tool_calls": calls * 2},
                {"content": _ANSWER, "tool_calls": calls},
            )
        )
        head, _, tail = plain.partition(_ANSWER)
        if not (head and once.startswith(head := head.rstrip())):
            return None
        reply = once.removeprefix(head).removesuffix(tail).strip()
        if not (parts := _CALL.match(reply)):
            return None
        is_json, is_known = (
            parts[2] is not None and reply.count(_TOOL.name) == 1,
            self._parses(reply),
        )
        if not (is_json or is_known):
            return None
        return CallSyntax(
            parts[1],
            parts[2] if is_json else reply.partition(_TOOL.name)[2][0],
            parts[3] if is_json else "",
            repeats=bool(re.search(rf"{re.escape(reply)}\s*{re.escape(reply)}", twice)),
            follows_text=_ANSWER in beside and reply in beside,
            is_json=is_json,
            is_known=is_known,
        )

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


def _with_anchor(fields: Json) -> Json:
    """The parser needs an anchor, but gets no prompt in which to find it."""
    return {"start_anchor": _PROBE, "fields": fields}


def _keys(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        yield from value
        value = [*value.values()]
    for item in value if isinstance(value, list) else ():
        yield from _keys(item)
