"""Separate a reply into its reasoning, its answer and its tool calls, token by token."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from torchbft.inference.chat.messages import Json
from torchbft.inference.chat.syntax import ReplyRules
from torchbft.inference.chat.template import REASONING_FIELDS, ChatTemplate


class ReplyReader:
    """Reads one reply with the parser of ``transformers``. Its texts only ever grow.

    Nothing is lost: if a call is malformed, unfinished or names an unknown function, it and the
    rest of the reply count as the answer. So does reasoning that follows the start of the answer.

    Args:
        template: The model's.
        response_template: What ``template`` gives for this request.
        rules: The request's.
        begun: The start of the reply that the prompt has.

    Attributes:
        calls: The name of each function that is called, and its arguments as JSON.
        reasoning_tokens: How many tokens the reasoning has.
    """

    def __init__(
        self,
        template: ChatTemplate,
        response_template: Json,
        rules: ReplyRules,
        begun: str,
    ) -> None:
        from transformers.utils.chat_parsing import ResponseParser

        self._tokenizer, self._rules, self.reasoning_tokens = template.tokenizer, rules, 0
        # Arguments that are not JSON get their types from the schema.
        typed: Any = [x.for_template() for x in rules.tools if not template.syntax.call.is_json]
        self._parser: Any = ResponseParser(
            response_template, begun, tools=typed, tokenizer=self._tokenizer
        )
        self._markers = template.syntax.reasoning
        self._answer = self._reasoning = ""
        self._unread: list[int] = []
        """The tokens since the last one that added to a text or completed a call."""
        self.calls: list[tuple[str, str]] = []

    @property
    def reasoning(self) -> str:
        """The reasoning so far."""
        return self._reasoning.strip()

    @property
    def answer(self) -> str:
        """The answer so far, without the white space that follows a marker."""
        text = self._answer + (self._tokenizer.decode(self._unread) if self._parser is None else "")
        return text.lstrip()

    @property
    def is_full(self) -> bool:
        """Whether the reply has the only call that it may have."""
        return bool(self.calls) and not self._rules.is_parallel

    @property
    def lacks_call(self) -> bool:
        """Whether the reply needs a call, and has none."""
        return self._rules.must_call and not self.calls

    def read(self, tokens: list[int], *, is_last: bool) -> None:
        """Read further tokens, without the end token."""
        self._unread += tokens
        if self._parser is None:
            return
        try:
            self._handle(self._parser.feed(tokens) if tokens else ())
            self._handle(self._parser.finalize()[1] if is_last else ())
        except Exception:  # noqa: BLE001 - each kind of field has its own parser
            self._parser = None

    def recover_answer(self, whole: str) -> None:
        """Take a whole reply as the answer if it has ended inside its reasoning."""
        closing = self._markers.closing if self._markers else ""
        if not (self.answer or self.calls or whole.rstrip().endswith(closing)):
            self._answer = whole

    def _handle(self, events: Sequence[Json]) -> None:
        for event in events:
            field, text = event["field"], event.get("text", "")
            if field == "tool_calls":
                if event["type"] != "region_close":
                    continue
                calls = event["value"] if isinstance(event["value"], list) else [event["value"]]
                self.calls += [self._checked(**call["function"]) for call in calls]
            elif field in REASONING_FIELDS and not self.answer:
                self._reasoning += text
                self.reasoning_tokens += len(self._unread)
            else:
                self._answer += text
            self._unread = []

    def _checked(self, name: str, arguments: object) -> tuple[str, str]:
        if all(name != tool.name for tool in self._rules.tools) or not isinstance(arguments, dict):
            raise ValueError("not a call of an offered function")
        # Neither an infinity nor half of a surrogate pair can be sent.
        return name, json.dumps(arguments, ensure_ascii=False, allow_nan=False).encode().decode()
