"""Join a stream into the response that its receipt covers. It does not import torch.

A client acts on the pieces, so a stream that clients could read in different ways is rejected.
"""

from __future__ import annotations

from torchbft.inference.receipts.format import Json, without_empty
from torchbft.inference.response_events import event, item_events

_CHAT = "chat.completion"
_CHUNK_KINDS = {"chat.completion.chunk": _CHAT, "text_completion": "text_completion"}


def join_stream(pieces: list[Json]) -> Json:
    """Return the whole response. Raises ValueError, TypeError, KeyError or IndexError."""
    return _join_chunks(pieces) if "object" in pieces[0] else _join_events(pieces)


def _join_events(events: list[Json]) -> Json:
    """Return the last event's response, if the stream is the one that follows from it."""
    response: Json = events[-1]["response"]
    if response["object"] != "response":
        raise ValueError("events must carry a response")
    head = events[0]["response"] | {"output": []}
    expected = [event(kind, response=head) for kind in ("created", "in_progress")]
    for index, item in enumerate(response["output"]):
        opening, delta, closing = item_events(index, item)
        expected += [*opening, delta, *closing]
    expected.append(event(response["status"], response=response))
    if without_empty(_with_whole_deltas(events)) != without_empty(expected):
        raise ValueError("the events differ from their response")
    return response


def _with_whole_deltas(events: list[Json]) -> list[Json]:
    """Join consecutive deltas, and remove the sequence numbers."""
    joined: list[Json] = []
    for number, found in enumerate(events):
        if found["sequence_number"] != number:
            raise ValueError("the events are not numbered in order")
        own = found | {"sequence_number": None}
        if joined and own.get("delta") and own | {"delta": ""} == joined[-1] | {"delta": ""}:
            own["delta"] = joined.pop()["delta"] + own["delta"]
        joined.append(own)
    return joined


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
