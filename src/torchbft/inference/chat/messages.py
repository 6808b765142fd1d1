"""The chat messages and tools of the OpenAI API."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from torchbft.primitives.nesting import decode_json

LABELS = (
    *("annotations", "cache_control", "id", "parsed", "provider_specific_fields"),
    *("reasoning_details", "status", "thinking_blocks"),
)
"""What clients and other servers add to a message, and a model does not read."""

Json = dict[str, Any]
ToolName = Annotated[str, msgspec.Meta(pattern=r"\A[\w.-]{1,128}\Z")]


class _MessagePart(msgspec.Struct, forbid_unknown_fields=True, tag_field="type", kw_only=True):
    prompt_cache_breakpoint: Any = None
    cache_control: Any = None


class _TextPart(_MessagePart, tag="text"):
    text: str


class _RefusalPart(_MessagePart, tag="refusal"):
    text: str = msgspec.field(name="refusal")


class FunctionCall(msgspec.Struct):
    """A function's name, and its arguments as JSON."""

    name: str
    arguments: str = ""


class ToolCall(msgspec.Struct):
    """A call in an earlier reply."""

    id: str
    function: FunctionCall
    type: Literal["function"] = "function"


class ChatMessage(msgspec.Struct, forbid_unknown_fields=True):
    """One message, after ``without_labels``."""

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str | list[_TextPart | _RefusalPart] | None = None
    name: str = ""
    refusal: str = ""
    reasoning_content: str = ""
    reasoning: str = ""
    tool_calls: list[ToolCall] = []
    tool_call_id: str = ""

    def __post_init__(self) -> None:
        if self.role == "assistant":
            return
        if self.content is None:
            raise ValueError(f"a {self.role} message needs content")
        if self.tool_calls or self.reasoning or self.reasoning_content:
            raise ValueError(f"a {self.role} message can have no tool_calls or reasoning")

    def for_template(self) -> Json:
        """Return the message as chat templates take it."""
        parts = self.content or self.refusal
        text = parts if isinstance(parts, str) else "\n".join(part.text for part in parts)
        calls = [
            {"id": call.id, "type": call.type, "function": _with_arguments(call.function)}
            for call in self.tool_calls
        ]
        optional = {"name": self.name, "tool_calls": calls, "tool_call_id": self.tool_call_id}
        optional["reasoning_content"] = self.reasoning_content or self.reasoning
        message = {"role": "system" if self.role == "developer" else self.role, "content": text}
        return message | {name: value for name, value in optional.items() if value}


def _with_arguments(call: FunctionCall) -> Json:
    try:
        return {"name": call.name, "arguments": decode_json(call.arguments or "{}", Json)}
    except msgspec.DecodeError:  # an agent sends such a call back, to ask for a better one
        return {"name": call.name, "arguments": call.arguments}


def without_labels(message: object) -> object:
    """Drop the fields that say nothing. Clients send a reply back with all that it had."""
    if not isinstance(message, dict):
        return message
    return {
        name: value
        for name, value in message.items()
        if name == "content" or (name not in LABELS and value not in (None, "", [], {}))
    }


class FunctionTool(msgspec.Struct, forbid_unknown_fields=True):
    """A function that the model may call.

    Attributes:
        strict: Reject the request unless all of ``parameters`` can be enforced.
    """

    name: ToolName
    description: str | None = None
    parameters: Json | None = None
    strict: bool | None = None

    @property
    def schema(self) -> Json:
        """The JSON schema of its arguments."""
        nothing = {"properties": {}, "additionalProperties": False}
        return {"type": "object"} | (self.parameters or nothing)

    def for_template(self) -> Json:
        """Return the tool as chat templates take it."""
        own = {"name": self.name, "description": self.description or "", "parameters": self.schema}
        return {"type": "function", "function": own}
