"""Change the values in a TOML text, and keep its comments and layout."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

import tomlkit
from tomlkit.items import AoT

# tomlkit assigns the comments above a table's header to the previous table. During an edit they
# are marked and placed below the header, so that they move with the table that they describe.
_MARK = "#\ue000"
_HEADER = r"([ \t]*\[.*\n)"
_ABOVE = re.compile(rf"^((?:[ \t]*#.*\n)+){_HEADER}?", re.MULTILINE)
_BELOW = re.compile(rf"^{_HEADER}((?:{_MARK}.*\n)+)", re.MULTILINE)


def update_toml(text: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> str:
    """Return ``text`` with the values that differ between ``old`` and ``new`` rewritten.

    Args:
        text: A valid TOML document.
        old: Its values. Defaults that the text omits may be included, and stay omitted.
        new: The values to store. A tuple or list is an array of tables, each of which is
            identified by its first value.

    Example:
        >>> update_toml("a = 1  # why\\n", {"a": 1, "b": 0}, {"a": 2, "b": 0})
        'a = 2  # why\\n'
    """
    newline = "\r\n" if "\r\n" in text else "\n"
    text = text.replace("\r\n", "\n").removesuffix("\n") + "\n"
    document = tomlkit.parse(_ABOVE.sub(_move_below, text))
    orphans = list(_update_table(document, old, new))
    text = _BELOW.sub(r"\2\1", document.as_string()).rstrip("\n")
    return "\n".join([text, *orphans, ""]).replace(_MARK, "").replace("\n", newline)


def _move_below(match: re.Match[str]) -> str:
    return match[2] + re.sub(r"(?m)^(?=.)", _MARK, match[1]) if match[2] else match[0]


def _update_table(table: Any, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    """Edit a table in place, and yield the comments of the tables that were removed from it."""
    for key in old.keys() - new.keys():
        table.pop(key, None)
    for key, value in new.items():
        if value == old.get(key):
            continue
        if isinstance(value, dict) and key in table:
            yield from _update_table(table[key], old[key], value)
        elif isinstance(value, tuple | list) and table.get(key):
            yield from _update_array(table[key], old[key], value)
        else:
            if isinstance(value, tuple | list):
                table.pop(key, None)  # an empty inline array becomes tables at the end
            table[key] = list(value) if isinstance(value, tuple) else value


def _update_array(array: Any, old: Any, new: Any) -> Iterator[str]:
    names, after = [_first(row) for row in old], {_first(row): row for row in new}
    kept: dict[Any, int] = {}
    for name in after:  # a table that is out of order is removed and inserted again
        start = max(kept.values(), default=-1) + 1
        if name in names[start:]:
            kept[name] = names.index(name, start)
    has_headers = isinstance(array, AoT)
    for index in reversed(range(len(names))):
        if index not in kept.values():
            if has_headers:
                yield from re.findall(r"#.*", array[index].as_string())
            del array[index]
    for index, (name, row) in enumerate(after.items()):
        if name in kept:
            yield from _update_table(array[index], old[kept[name]], row)
        else:
            added = tomlkit.table() if has_headers else tomlkit.inline_table()
            added.update(row)
            array.insert(index, added)
            if has_headers:
                _separate(array, index)


def _first(row: Mapping[str, Any]) -> Any:
    return next(iter(row.values()))


def _separate(array: AoT, index: int) -> None:
    """Leave one blank line before and after a table that was inserted."""
    for position in range(max(index - 1, 0), min(index + 2, len(array))):
        if position >= max(index, 1):
            array[position].trivia.indent = array[position].trivia.indent.lstrip("\n")
        if position <= index and not array[position].as_string().endswith("\n\n"):
            array[position].add(tomlkit.nl())
