"""Separate a reply into its reasoning, its answer and its tool calls, token by token."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from torchbft.inference.chat.messages import FunctionTool, Json
from torchbft.inference.chat.template import REASONING_FIELDS, ChatTemplate


class ReplyReader:
    """Reads one reply with the parser of ``transformers``. Its texts only ever grow.

    From a call that is malformed, unfinished or to an unknown function, the rest of the reply is a
    part of the answer, so nothing is lost. So is reasoning that begins after the answer has.

    Args:
        template: The model's.
        response_template: What ``template`` gives for this request.
        tools: The functions that may be called.
        begun: The start of the reply that the prompt has.

    Attributes:
        calls: The name of each function that is called, and its arguments as JSON.
    """

    def __init__(
        self,
        template: ChatTemplate,
        response_template: Json,
        tools: Sequence[FunctionTool],
        begun: str,
    ) -> None:
        from transformers.utils.chat_parsing import ResponseParser

        self._tokenizer, self._names = template.tokenizer, {tool.name for tool in tools}
        # Arguments that are not JSON get their types from the schema.
        typed: Any = [x.for_template() for x in tools if template.syntax.call.between is None]
        self._parser: Any = ResponseParser(
            response_template, begun, tools=typed, tokenizer=self._tokenizer
        )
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

    def _handle(self, events: Sequence[Json]) -> None:
        for event in events:
            field, text = event["field"], event.get("text", "")
            if field == "tool_calls":
                if event["type"] != "region_close":
                    continue
                calls = event["value"] if isinstance(event["value"], list) else [event["value"]]
                self.calls += [self._checked(**call["function"]) for call in calls]
            elif field in REASONING_FIELDS and (self.reasoning or not self.answer):
                self._reasoning += text
            else:
                self._answer += text
            self._unread = []

    def _checked(self, name: str, arguments: object) -> tuple[str, str]:
        if name not in self._names or not isinstance(arguments, dict):
            raise ValueError("not a call of an offered function")
        return name, msgspec.json.encode(arguments).decode()
