"""Change an attribute of a framework's object for a while."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def replacing(owner: object, name: str, value: object) -> Iterator[None]:
    """Give an instance an attribute, which may hide a method, for the duration of the block."""
    attributes = vars(owner)
    was_own = name in attributes
    before = attributes.get(name)
    attributes[name] = value
    try:
        yield
    finally:
        if was_own:
            attributes[name] = before
        else:
            del attributes[name]
