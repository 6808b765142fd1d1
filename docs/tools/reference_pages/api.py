"""The Python API, from the public docstrings."""

import importlib
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

from reference_pages.docstrings import attribute_meanings, docstring_blocks, settings_table
from reference_pages.formatting import table
from reference_pages.public_names import API, public_names
from torchbft import rl

MEMBERS = {
    "torchbft.Swarm": "state round ledger_round inner_step over batch_index is_replaying batches"
    " begin load_agreed step batch_sampler on_round on_finish site_metrics keep_best keep_round"
    " score_with tune audit_with record stop leave",
    "torchbft.integrations.huggingface.SwarmCallback": "attach",
    "torchbft.integrations.lightning.SwarmCallback": "",
    "torchbft.robust.Rule": "__call__ kappa init advance aggregate partial_gram plan_for"
    " combine_slice",
    "torchbft.robust.SpanRule": "select",
    "torchbft.robust.CoordinateRule": "combine",
    "torchbft.robust.Compose": "",
    "torchbft.tensors.state.AgreedState": "initial value state_dict load_into root save load",
}
"""The members that users call, for each class that also has hooks or internal methods."""
CONSTRUCTOR = ("Args:", "Attributes:", "Raises:")
OMITTED = {
    "torchbft.Swarm": (*CONSTRUCTOR, "Example:"),
    "torchbft.tensors.state.AgreedState": CONSTRUCTOR,
    "torchbft.rl.Task": ("Attributes:",),
}
"""Sections that are left out: constructors that users do not call, and what another page has."""


def signature(name: str, function: Callable[..., Any]) -> str:
    """Format a call signature without annotations."""
    parameters = [
        parameter.replace(annotation=parameter.empty)
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
    ]
    text = re.sub(r"<[^>]*>", "...", f"{name}{inspect.Signature(parameters)}")
    return f"```text\n{textwrap.fill(text, 90, subsequent_indent='    ')}\n```"


def documented_members(path: str, value: object) -> list[str]:
    """Return the names of the methods and properties that the reference has for a class."""
    if not inspect.isclass(value):
        return []
    if path in MEMBERS:
        return MEMBERS[path].split()
    public = {name: getattr(value, name, None) for name in vars(value) if name[0] != "_"}
    return [name for name, x in public.items() if inspect.isroutine(x) or isinstance(x, property)]


def api_entry(module: str, name: str) -> Iterator[str]:
    """Document one function or class, with the class's members."""
    path, value = f"{module}.{name}", getattr(importlib.import_module(module), name)
    yield f"### `{path}`"
    omitted = OMITTED.get(path, ())
    if "Args:" not in omitted and (not inspect.isclass(value) or "__init__" in vars(value)):
        yield signature(name, value)
    yield from docstring_blocks(value, omitted)
    for member in documented_members(path, value):
        inner = getattr(value, member)
        yield f"#### `{name}.{member}`"
        if callable(inner):
            yield signature(member, inner)
        yield from docstring_blocks(inner)


def python_api() -> Iterator[str]:
    """Generate ``python-api.md``."""
    yield "# Python API"
    yield "Only [the listed names](#all-public-names) are public. All others may change."
    yield "Other pages list [the aggregation rules](rules.md) and [an `rl.Task`'s settings](rl.md)."
    for title, modules in API.items():
        yield f"## {title}"
        for module, names in modules.items():
            for name in names.split():
                yield from api_entry(module, name)
    yield "## All public names"
    yield "The guides and examples show those that have no entry above."
    names = public_names()
    rows = [(f"`{module}`", ", ".join(f"`{x}`" for x in names[module])) for module in names]
    yield table(("Module", "Names"), rows)


def rl_settings() -> Iterator[str]:
    """Generate the attributes of an ``rl.Task``, which ``python-api.md`` leaves to ``rl.md``."""
    defaults = {name: getattr(rl.Task, name, None) for name in attribute_meanings(rl.Task)}
    yield settings_table(rl.Task, defaults)
