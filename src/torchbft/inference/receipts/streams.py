"""Join a stream into the response that its receipt covers. It does not import torch.

A client acts on the pieces, so a stream that clients could read in different ways is rejected.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from torchbft.inference.receipts.format import Json, without_empty

_CHAT = "chat.completion"
_CHUNK_KINDS = {"chat.completion.chunk": _CHAT, "text_completion": "text_completion"}
_DELTAS = {
    "message": "output_text",
    "reasoning": "reasoning_text",
    "function_call": "function_call_arguments",
}
"""By the type of an item of the Responses API, the name of the events that carry its text."""
_BEGUN = {"status": "in_progress", "content": None, "arguments": None}


def join_stream(pieces: list[Json]) -> Json:
    """Return the whole response. Raises ValueError, TypeError, KeyError or IndexError."""
    return _join_chunks(pieces) if "object" in pieces[0] else _join_events(pieces)


def _join_events(events: list[Json]) -> Json:
    """Return the last event's response, if the earlier events say nothing else."""
    *earlier, last = events
    response: Json = last["response"]
    items, texts = dict(enumerate(response["output"])), defaultdict[int, str](str)
    if last["type"] != f"response.{response['status']}":
        raise ValueError("the last event is not that of the response's status")
    for event in earlier:
        kind = event["type"].removeprefix("response.")
        if kind in ("created", "in_progress") and not event["response"]["output"]:
            continue
        item = items[index := event["output_index"]]
        part = (item.get("content") or [{}])[0]
        name, text = _DELTAS[item["type"]], _text_of(item)
        if kind == f"{name}.delta":
            texts[index] += event["delta"]
            continue
        found, expected = {
            "output_item.added": (event.get("item"), item | _BEGUN),
            "content_part.added": (event.get("part"), part | {"text": ""}),
            f"{name}.done": (event.get("text") or event.get("arguments"), text),
            "content_part.done": (event.get("part"), part),
            "output_item.done": (event.get("item"), item),
        }[kind]
        if without_empty(found) != without_empty(expected):
            raise ValueError(f"an event {kind} differs from the response")
    if any(texts[index] != _text_of(item) for index, item in items.items()):
        raise ValueError("the deltas differ from the response")
    return response


def _text_of(item: Json) -> Any:
    return item["arguments"] if item["type"] == "function_call" else item["content"][0]["text"]


def _join_chunks(chunks: list[Json]) -> Json:
    whole: Json = {}
    choices: dict[int, Json] = {}
    for chunk in chunks:
        head = {name: chunk.get(name) for name in ("model", "usage", "receipt")}
        _extend(whole, head | {"object": _CHUNK_KINDS[chunk["object"]]})
        for piece in chunk["choices"]:
            if type(index := piece["index"]) is not int:
                raise TypeError("a choice's index must be an integer")
            begins_later_reply = index and index not in choices and whole["object"] == _CHAT
            if begins_later_reply and (index != len(choices) or piece.get("logprobs")):
                raise ValueError("replies must begin in order, and without logprobs")
            choice = choices.setdefault(index, {})
            if len(chunk["choices"]) > 1 or "message" in piece or "finish_reason" in choice:
                raise ValueError("a chunk must continue one unfinished choice")
            _extend(choice, piece | {"message": piece.get("delta"), "delta": None})
    return whole | {"choices": [choices[index] for index in sorted(choices)]}


def _extend(whole: Json, piece: Json) -> None:
    for key, value in piece.items():
        if value is None:
            continue
        if key == "message":
            _extend(whole.setdefault(key, {}), value)
        elif key == "tool_calls":
            for call in value:
                if call["index"] != len(calls := whole.setdefault(key, [])):
                    raise ValueError("tool calls must be whole and in order")
                calls.append(call | {"index": None})
        elif key in ("text", "content", "reasoning_content"):
            whole[key] = whole.get(key, "") + value
        elif key in whole and (whole[key] != value or key in ("logprobs", "role")):
            raise ValueError(f"the chunks have more than one {key!r}")
        else:
            whole[key] = value
