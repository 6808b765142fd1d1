"""Turn a fuzzer's bytes into choices, and into changes of well-formed input.

A *target* takes ``Choices``, raises if it finds a fault, and returns a word for what became of the
input. Once the bytes run out every choice is 0, so empty input leaves the data well-formed.
"""

import math

import msgspec

INTEGERS = (0, 1, 2, 3, 7, 255, 2**16, 2**31, 2**40, 2**60, 2**62 - 1, 2**62, 2**63, 2**64 - 1, -1)
FLOATS = (0.0, -1.0, 1e-45, 3e38, -3e38, 1e308, math.inf, -math.inf, math.nan)
TEXTS = ("", "a", "b", "stranger", "a" * 32, "é" * 120, "\0", "\x1b[2J", "../a", "a." * 120)
OTHERS = (None, True, 1, 0.5, "a", b"", [], [[]], {})


class Choices:
    """A stream of decisions."""

    def __init__(self, data=b""):
        self._data, self._at = data, 0

    def take(self, count):
        self._at += count
        return self._data[self._at - count : self._at]

    def rest(self):
        return self.take(len(self._data))

    def below(self, limit):
        return int.from_bytes(self.take(1 if limit <= 256 else 3)) % limit

    def pick(self, options):
        return options[self.below(len(options))]

    def rarely(self):
        return self.below(8) == 7


def _places(value, path=()):
    """Yield the path and value of everything inside nested lists and dicts."""
    if isinstance(value, list | tuple | dict):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield (*path, key), part
            yield from _places(part, (*path, key))


def _put(value, path, new):
    copy = dict(value) if isinstance(value, dict) else list(value)
    copy[path[0]] = _put(copy[path[0]], path[1:], new) if path[1:] else new
    return copy


def _changed(old, c, words):
    """Return an extreme or nearby value of the same type."""
    match old:
        case bool():
            return not old
        case int():
            return c.pick((*INTEGERS, min(old + 1, 2**64 - 1), old - 1))
        case float():
            return c.pick(FLOATS)
        case str():
            return c.pick(words if words and c.below(2) else TEXTS)
        case bytes():
            size = len(old) or 32
            return c.pick((b"", bytes(size), b"\xff" * size, old[1:], old * 2, spliced(old, c)))
        case list() | tuple():
            return c.pick(([], old[1:], old[:-1], [*old, *old[-1:]], old[::-1], [*old] * 3))
    return c.pick(OTHERS)


def mutated(value, c, words=()):
    """Change up to three values inside nested lists and dicts. ``words`` are plausible strings."""
    for _ in range(c.pick((0, 1, 1, 1, 1, 2, 2, 3))):
        if places := list(_places(value)):
            path, old = c.pick(places)
            value = _put(value, path, c.pick(OTHERS) if c.rarely() else _changed(old, c, words))
    return value


def spliced(data, c):
    """Overwrite, insert or delete a few bytes."""
    at, new = c.below(len(data) + 1), c.take(c.below(5))
    return data[:at] + new + data[at + c.pick((len(new), len(new), 0, 1, 8)) :]


def fields_of(message):
    """Return a struct as the plain values that travel."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message))


def mutated_message(message, c, words=()):
    """Return the encoding of a struct with changed fields, and rarely with changed bytes."""
    data = msgspec.msgpack.encode(mutated(fields_of(message), c, words))
    return spliced(data, c) if c.rarely() else data
