"""How a model marks its reasoning and its tool calls, and the grammar of a reply in that syntax.

A grammar is in the Lark dialect of llguidance.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from torchbft.inference.chat.messages import FunctionTool, Json

_JSON_STYLE = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?"}
"""With free white space, a small model can fill its whole answer with it."""


class Markers(NamedTuple):
    """What begins and ends the reasoning."""

    opening: str
    closing: str


@dataclass(frozen=True)
class CallSyntax:
    """A call is ``before``, the name, ``between``, the arguments as JSON, and ``after``.

    Attributes:
        between: None if the arguments are not JSON, so that only the name can be constrained.
        repeats: A reply may have several calls.
    """

    before: str
    between: str | None = None
    after: str = ""
    repeats: bool = False


TAGGED_CALLS = CallSyntax('<tool_call>\n{"name": "', '", "arguments": ', "}\n</tool_call>", True)
"""For a model without a syntax of its own. It is the commonest one in training data."""


@dataclass(frozen=True)
class ReplySyntax:
    """The parts of a reply.

    Attributes:
        reasoning: Its markers, if the model reasons.
        call: That of a tool call.
        answer: What precedes the answer.
        filler: A pattern for what lies between the parts, and belongs to none.
    """

    reasoning: Markers | None = None
    call: CallSyntax = TAGGED_CALLS
    answer: str = ""
    filler: str = ""

    def fields(self) -> Json:
        """Return the fields of a response template, with which ``transformers`` parses a reply."""
        call, fields = self.call, dict[str, Json]()
        fields["content"] = {"close_pattern": self.filler} if self.filler else {}
        if self.reasoning:
            opening, closing = map(re.escape, self.reasoning)
            fields["reasoning"] = {"open_pattern": rf"\A\s*{opening}", "close_pattern": closing}
        before, between, after = map(re.escape, (call.before, call.between or "", call.after))
        following = rf"\n?{before}|\Z" if call.repeats else r"\Z"
        fields["tool_calls"] = {
            "open_pattern": rf"\s*{before}(?P<name>[\w.-]+){between}",
            "close_pattern": rf"{after}(?={following})",
            "repeats": True,
            "content": "json",
            "transform": {"function": {"name": "{name}", "arguments": "{content}"}},
        }
        return fields


CHANNELS = ReplySyntax(
    Markers("<|channel|>analysis<|message|>", "<|end|><|start|>assistant"),
    CallSyntax("<|channel|>commentary to=functions.", " <|constrain|>json<|message|>"),
    "<|channel|>final<|message|>",
    r"(<\|channel\|>(final|commentary))?<\|message\|>|<\|end\|>|<\|start\|>assistant",
)
"""The Harmony format of gpt-oss."""


@dataclass(frozen=True)
class ReplyRules:
    """What a request allows in its reply.

    Attributes:
        schema: The JSON schema of an answer, or None for any text.
        tools: The functions that may be called.
        must_call: The reply has calls and no answer.
        is_parallel: It may have several calls.
    """

    schema: Json | None = None
    tools: Sequence[FunctionTool] = ()
    must_call: bool = False
    is_parallel: bool = True


Split = Callable[[str], list[str | int]]
"""Splits a marker into text and the ids of special tokens."""


def reply_grammar(
    syntax: ReplySyntax, rules: ReplyRules, split: Split, *, is_reasoning: bool
) -> str:
    """Return the grammar of a reply, or nothing if any is allowed.

    Args:
        syntax: The model's.
        rules: The request's.
        split: The tokenizer's.
        is_reasoning: The prompt has already begun the reasoning.
    """
    is_free = rules.schema is None and not rules.must_call
    if is_free and (not rules.tools or syntax.call.between is None):
        return ""
    writer, endings, reasoning = _GrammarWriter(split), [], ""
    if syntax.reasoning:
        rest = writer.text_until(syntax.reasoning.closing) + " GAP?"
        reasoning = (
            rest if is_reasoning else f"({writer.literal(syntax.reasoning.opening)} {rest})?"
        )
    if not rules.must_call:
        answer = "TEXT?" if rules.schema is None else _json(rules.schema, is_strict=True)
        endings.append(f"{writer.literal(syntax.answer)} {answer}")
    if rules.tools:
        begin = writer.text_until if is_free and not syntax.answer else writer.literal
        endings.append(f"{begin(syntax.call.before)} {writer.calls(syntax.call, rules)}")
    return "\n".join([f"start: {reasoning} ({' | '.join(endings)})", *writer.rules])


class _GrammarWriter:
    def __init__(self, split: Split) -> None:
        self._split, self.rules = split, ["TEXT: /(?s:.+)/", r"GAP: /\n{1,2}/"]

    def literal(self, text: str) -> str:
        return " ".join(map(_terminal, self._split(text)))

    def text_until(self, marker: str) -> str:
        """Match any text up to a marker's first piece, and then the marker."""
        first, *rest = self._split(marker)
        if isinstance(first, int):  # TEXT matches no special token
            return f"TEXT? {self.literal(marker)}"
        line, newline, later = first.partition("\n")
        name = f"until_{len(self.rules)}"
        self.rules.append(f"{name}[lazy]: /(?s:.*)/ {_terminal(line)}")
        return " ".join(
            [name, *map(_terminal, filter(None, [newline + later])), *map(_terminal, rest)]
        )

    def calls(self, syntax: CallSyntax, rules: ReplyRules) -> str:
        """Match the calls, from the name of the first."""
        if syntax.between is None:
            names = " | ".join(_terminal(tool.name) for tool in rules.tools)
            return f"({names}) <[*]>*"
        between, after = self.literal(syntax.between), self.literal(syntax.after)
        options = (
            f"{_terminal(tool.name)} {between} {_json(tool.schema, is_strict=bool(tool.strict))}"
            for tool in rules.tools
        )
        self.rules.append(f"call: ({' | '.join(options)}) {after}")
        more = f' ("\\n"? {self.literal(syntax.before)} call)*'
        return "call" + more * (syntax.repeats and rules.is_parallel)


def _terminal(piece: str | int) -> str:
    return f"<[{piece}]>" if isinstance(piece, int) else json.dumps(piece, ensure_ascii=False)


def _json(schema: Json, *, is_strict: bool) -> str:
    options = _JSON_STYLE | {"lenient": not is_strict}
    return "%json " + json.dumps(schema | {"x-guidance": options})
