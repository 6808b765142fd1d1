"""The trace records, status keys and Prometheus metrics, from their definitions."""

from collections.abc import Iterator
from typing import get_args, get_type_hints

import msgspec

from reference_pages.docstrings import attribute_meanings, docstring_blocks, meaning_rows, summary
from reference_pages.formatting import markdown, table
from torchbft.net.metering import Meter
from torchbft.node.telemetry.health import Health, HealthAnswer
from torchbft.node.telemetry.prometheus import NodeCollector
from torchbft.node.telemetry.run_state import RunState
from torchbft.node.telemetry.status import PeerStatus
from torchbft.primitives.telemetry import TraceRecord


def nested_structs(cls: type) -> dict[str, type]:
    """Return the struct that each field holds in a container, or beside None."""
    return {
        name: argument
        for name, hint in get_type_hints(cls).items()
        for argument in get_args(hint)
        if isinstance(argument, type) and issubclass(argument, msgspec.Struct)
    }


def struct_blocks(cls: type) -> Iterator[str]:
    """Document a struct's fields, and those of the structs in it."""
    yield from docstring_blocks(cls, omit=("Attributes:",))
    if meanings := attribute_meanings(cls):
        yield table(("Field", "Meaning"), meaning_rows(meanings))
    for name, nested in nested_structs(cls).items():
        first, *others = struct_blocks(nested)
        yield from (f"**Each of `{name}`:** {first}", *others)


def trace_records() -> Iterator[str]:
    """Generate a section for each type of trace record."""
    for record in get_args(TraceRecord):
        yield f"### `{record.__struct_config__.tag}`"
        yield from struct_blocks(record)


def status_keys() -> Iterator[str]:
    """Generate the keys of ``status.json`` that have a docstring, or whose type has one."""
    meanings = attribute_meanings(PeerStatus)
    rows = meaning_rows(meanings)
    for name, nested in nested_structs(PeerStatus).items():
        if name not in meanings:
            rows.append((f"`{name}`", summary(nested)))
    yield table(("Key", "Meaning"), rows)


def metrics() -> Iterator[str]:
    """Generate the metrics that a node's collector yields."""
    answer = HealthAnswer("unknown", "")
    collector = NodeCollector(Meter(), lambda: Health(RunState("running"), answer, answer))
    rows = []
    for family in collector.collect():
        name = f"{family.name}_total" if family.type == "counter" else family.name
        # A family without samples has its label names only in this attribute.
        labels = ", ".join(f"`{label}`" for label in family._labelnames)
        rows.append((f"`{name}`", family.type, labels, markdown(family.documentation)))
    yield table(("Metric", "Type", "Labels", "Meaning"), rows)
    yield from list(docstring_blocks(NodeCollector))[1:]
