"""The chat messages of the OpenAI API, and what a chat template gets of them."""

from __future__ import annotations

from typing import Any, Literal

import msgspec


class _MessagePart(msgspec.Struct, forbid_unknown_fields=True, tag_field="type", kw_only=True):
    prompt_cache_breakpoint: Any = None


class _TextPart(_MessagePart, tag="text"):
    text: str


class _RefusalPart(_MessagePart, tag="refusal"):
    text: str = msgspec.field(name="refusal")


class ChatMessage(msgspec.Struct, forbid_unknown_fields=True):
    """One message. Clients send a reply back with all of its fields."""

    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[_TextPart | _RefusalPart] | None = None
    name: str | None = None
    refusal: str | None = None
    annotations: Any = None
    parsed: Any = None
    audio: None = None
    function_call: None = None
    tool_calls: tuple[()] | None = None

    def __post_init__(self) -> None:
        if self.content is None and self.role != "assistant":
            raise ValueError(f"a {self.role} message needs content")

    def for_template(self) -> dict[str, str]:
        """Return the message as chat templates take it."""
        parts = self.content or self.refusal or ""
        text = parts if isinstance(parts, str) else "\n".join(part.text for part in parts)
        message = {"role": "system" if self.role == "developer" else self.role, "content": text}
        return message | ({"name": self.name} if self.name else {})
