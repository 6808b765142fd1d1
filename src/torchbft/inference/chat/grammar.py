"""The grammar of a reply, in the Lark dialect of llguidance."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

from torchbft.inference.chat.messages import FunctionTool, Json
from torchbft.inference.chat.syntax import CallSyntax, ReplyRules, ReplySyntax

MAX_SCHEMA_PARTS = 500
"""llguidance overflows its stack on a long chain of references, and is quadratic in properties."""

_JSON_STYLE = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?"}
"""With free white space, a small model can fill its whole answer with it."""
_JSON_LEXEME = re.compile(r'"[^"]*"|[:,] ?|.', re.DOTALL)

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

    Raises:
        ValueError: A schema is too large.
    """
    is_free = rules.schema is None and not rules.must_call
    if is_free and not (rules.tools and syntax.call.is_json):
        return ""
    writer, endings, reasoning = _GrammarWriter(split), [], ""
    if syntax.reasoning:
        reasoning = writer.text_until(syntax.reasoning.closing) + " GAP?"
        if not is_reasoning:
            reasoning = f"({writer.literal(syntax.reasoning.opening)} {reasoning})?"
    if not rules.must_call:
        answer = "TEXT?" if rules.schema is None else _json(rules.schema, is_strict=True)
        endings.append(f"{writer.literal(syntax.answer)} {answer}")
    if rules.tools and syntax.call.is_bare:
        endings += (writer.bare_call(syntax.call, tool, is_free=is_free) for tool in rules.tools)
    elif rules.tools:
        endings.append(writer.calls(syntax.call, rules, is_free=is_free))
    return "\n".join([f"start: {reasoning} ({' | '.join(endings)})", *writer.rules])


class _GrammarWriter:
    def __init__(self, split: Split) -> None:
        self._split, self.rules = split, ["TEXT: /(?s:.+)/", r"GAP: /\n{1,2}/"]

    def literal(self, text: str) -> str:
        return " ".join(map(_terminal, self._split(text)))

    def text_until(self, marker: str) -> str:
        """Match any text up to a marker's first line or token, and then the rest of the marker."""
        first = self._split(marker)[0]
        if isinstance(first, int):  # TEXT matches no special token
            return f"TEXT? {self.literal(marker)}"
        name, line = f"until_{len(self.rules)}", first.partition("\n")[0]
        self.rules.append(f"{name}[lazy]: /(?s:.*)/ {_terminal(line)}")
        return f"{name} {self.literal(marker.removeprefix(line))}"

    def calls(self, syntax: CallSyntax, rules: ReplyRules, *, is_free: bool) -> str:
        """Match calls that begin with a marker. If the answer ``is_free``, they may follow it."""
        # Free text would also match a marker that is not a token, and whatever follows it.
        is_text = isinstance(self._split(syntax.before)[0], str)
        begin = self.text_until if is_free and (syntax.follows_text or is_text) else self.literal
        between, after = self.literal(syntax.between), self.literal(syntax.after)
        options = (f"{_terminal(x.name)} {between} {_arguments(syntax, x)}" for x in rules.tools)
        self.rules.append(f"call: ({' | '.join(options)}) {after}")
        more = f' ("\\n"? {self.literal(syntax.before)} call)*'
        repeats = syntax.is_json and syntax.repeats and rules.is_parallel
        return f"{begin(syntax.before)} call{more * repeats}"

    def bare_call(self, syntax: CallSyntax, tool: FunctionTool, *, is_free: bool) -> str:
        """Match a call that differs from an answer in JSON only by the function's name."""
        opening = syntax.before + tool.name + syntax.between
        # The lexer never backtracks, so it needs the pieces that it would find in such an answer.
        pieces = " ".join(map(_terminal, _JSON_LEXEME.findall(opening)))
        begin = self.text_until(opening) if is_free else pieces
        return f"{begin} {_arguments(syntax, tool)} {self.literal(syntax.after)}"


def _terminal(piece: str | int) -> str:
    return f"<[{piece}]>" if isinstance(piece, int) else json.dumps(piece, ensure_ascii=False)


def _arguments(syntax: CallSyntax, tool: FunctionTool) -> str:
    return _json(tool.schema, is_strict=bool(tool.strict)) if syntax.is_json else "<[*]>*"


def _json(schema: Json, *, is_strict: bool) -> str:
    if (parts := _count_parts(schema)) > MAX_SCHEMA_PARTS:
        raise ValueError(f"a schema has {parts} parts, but the limit is {MAX_SCHEMA_PARTS}")
    options = _JSON_STYLE | {"lenient": not is_strict}
    return "%json " + json.dumps(schema | {"x-guidance": options})


def _count_parts(value: object) -> int:
    """Count the objects, boolean schemas, and properties that only ``required`` names."""
    if isinstance(value, list):
        return sum(map(_count_parts, value))
    if not isinstance(value, dict):
        return isinstance(value, bool)
    required, properties = value.get("required"), value.get("properties")
    known = properties if isinstance(properties, dict) else {}
    names = required if isinstance(required, list) else ()
    return 1 + sum(str(name) not in known for name in names) + _count_parts([*value.values()])
