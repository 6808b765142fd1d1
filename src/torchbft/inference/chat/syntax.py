"""How a model marks its reasoning and its tool calls, and what a request allows of them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from torchbft.inference.chat.messages import FunctionTool, Json


class Markers(NamedTuple):
    """What begins and ends the reasoning."""

    opening: str
    closing: str


@dataclass(frozen=True)
class CallSyntax:
    """A call is ``before``, the name, ``between``, the arguments, and ``after``.

    Attributes:
        repeats: A reply may have several calls.
        follows_text: It may have text before them.
        is_json: The arguments are JSON. Otherwise only the name can be constrained.
        is_known: The response template that ``transformers`` has for the model parses it.
    """

    before: str
    between: str
    after: str = ""
    repeats: bool = False
    follows_text: bool = False
    is_json: bool = True
    is_known: bool = False

    @property
    def is_bare(self) -> bool:
        """Whether a call is a JSON object without any marker, as for Llama 3."""
        return self.is_json and self.before.startswith("{")

    def field(self, names: Iterable[str]) -> Json:
        """Return the field of a response template for calls of these functions."""
        before, between, after = map(re.escape, (self.before, self.between, self.after))
        # Without a marker, the end of a call looks like the end of any object inside it.
        following = "" if "<" in self.after else rf"(?=\n?{before}|\Z)" if self.repeats else r"\Z"
        return {
            "open_pattern": rf"\s*{before}(?P<name>{'|'.join(map(re.escape, names))}){between}",
            "close_pattern": after + following,
            "repeats": True,
            "content": "json",
            "transform": {"function": {"name": "{name}", "arguments": "{content}"}},
        }


TAGGED_CALLS = CallSyntax(
    '<tool_call>\n{"name": "',
    '", "arguments": ',
    "}\n</tool_call>",
    repeats=True,
    follows_text=True,
)
"""For a model without a syntax of its own. It is the commonest one in training data."""


@dataclass(frozen=True)
class ReplySyntax:
    """The parts of a reply.

    Attributes:
        reasoning: Its markers, if the model reasons.
        call: That of a tool call.
        answer: What precedes the answer.
    """

    reasoning: Markers | None = None
    call: CallSyntax = TAGGED_CALLS
    answer: str = ""

    def reasoning_fields(self) -> Json:
        """Return the field of a response template for reasoning, which only begins a reply."""
        if self.reasoning is None:
            return {}
        opening, closing = map(re.escape, self.reasoning)
        if self.answer:  # in a reply of any other form, the markers stay visible
            closing += f"(?:{re.escape(self.answer)}|(?={re.escape(self.call.before)}))"
        return {"reasoning": {"open_pattern": rf"\A\s*{opening}", "close_pattern": closing}}


CHANNELS = ReplySyntax(
    Markers("<|channel|>analysis<|message|>", "<|end|><|start|>assistant"),
    CallSyntax("<|channel|>commentary to=functions.", " <|constrain|>json<|message|>"),
    "<|channel|>final<|message|>",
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
