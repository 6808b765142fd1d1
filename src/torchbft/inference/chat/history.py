"""Rewrite a conversation for a chat template that cannot show it as it is."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import takewhile

from torchbft.inference.chat.messages import FunctionTool, Json
from torchbft.inference.chat.syntax import TAGGED_CALLS, CallSyntax


def with_one_system_message(messages: list[Json]) -> list[Json]:
    """Join the system messages at the start, since most templates take only one."""
    count = len([*takewhile(lambda message: message["role"] == "system", messages)])
    return _joined(messages, count) if count > 1 else messages


def without_system_message(messages: list[Json]) -> list[Json] | None:
    """Let the system message begin the user's first one. Return None if they are not there."""
    roles = [message["role"] for message in messages[:2]]
    return _joined(messages, 2) if roles == ["system", "user"] else None


def _joined(messages: list[Json], count: int) -> list[Json]:
    text = "\n\n".join(message["content"] for message in messages[:count])
    return [messages[count - 1] | {"content": text}, *messages[count:]]


def with_turns_that_fit(messages: list[Json], syntax: CallSyntax) -> list[Json]:
    """Give the text beside calls a turn of its own, and each call too, if the syntax needs that."""
    written: list[Json] = []
    waiting: dict[str, Json] = {}  # by id, the calls that go right before their results
    for number, message in enumerate(messages):
        calls = message.get("tool_calls", [])
        if calls and message["content"] and not syntax.follows_text:
            written.append({name: value for name, value in message.items() if name != "tool_calls"})
            message = {"role": "assistant", "content": "", "tool_calls": calls}
        results = takewhile(
            lambda later: later["role"] == "tool", messages[number + 1 :] if calls else ()
        )
        if len(calls) > 1 and not syntax.repeats:
            waiting = {call["id"]: call for call in calls}
            answered = [result.get("tool_call_id", "") for result in results]
            if len(waiting) < len(calls) or sorted(answered) != sorted(waiting):
                raise ValueError("each of a reply's tool calls needs one result with its id")
            message = message | {"tool_calls": [waiting.pop(answered[0])]}
        elif call := waiting.pop(message.get("tool_call_id", ""), None):
            written.append({"role": "assistant", "content": "", "tool_calls": [call]})
        written.append(message)
    return written


def with_tools_as_text(messages: list[Json], tools: Sequence[FunctionTool]) -> list[Json]:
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
        listed = "\n".join(_as_json(tool.for_template()["function"]) for tool in tools)
        manual = f"Tools:\n{listed}\nTo use one, write:\n{_call_text('NAME', {})}"
        written[0]["content"] = f"{manual}\n\n{written[0]['content']}"
    return written


def _call_text(name: str, arguments: object) -> str:
    call = TAGGED_CALLS
    return f"{call.before}{name}{call.between}{_as_json(arguments)}{call.after}"


def _as_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
