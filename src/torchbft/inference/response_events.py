"""The events that carry one item of a streamed response. It does not import torch."""

from __future__ import annotations

from typing import Any, NamedTuple

from torchbft.inference.receipts.format import Json


class ItemEvents(NamedTuple):
    """An item's events, without sequence numbers. A stream may split ``delta`` into several."""

    opening: list[Json]
    delta: Json
    closing: list[Json]


def item_events(index: int, item: Json) -> ItemEvents:
    """Return the events of a finished reasoning, message or function call."""
    place = {"item_id": item["id"], "output_index": index}
    if item["type"] == "function_call":
        name, text, empty = "function_call_arguments", item["arguments"], {"arguments": ""}
        opening, closing = [], [event(f"{name}.done", **place, arguments=text, name=item["name"])]
    else:
        (part,), place["content_index"] = item["content"], 0
        name, text, empty = part["type"], part["text"], dict[str, Any](content=[])
        opening = [event("content_part.added", **place, part=part | {"text": ""})]
        done = event(f"{name}.done", **place, text=text, logprobs=[])
        closing = [done, event("content_part.done", **place, part=part)]
    begun = item | empty | {"status": "in_progress"}
    return ItemEvents(
        [event("output_item.added", output_index=index, item=begun), *opening],
        event(f"{name}.delta", **place, delta=text, logprobs=[]),
        [*closing, event("output_item.done", output_index=index, item=item)],
    )


def event(kind: str, /, **fields: Any) -> Json:
    """Return an event of the Responses API."""
    return {"type": f"response.{kind}"} | fields
