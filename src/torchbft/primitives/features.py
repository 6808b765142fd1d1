"""The registry of optional features, through which every layer finds its part of one.

No core module imports a feature. It asks its ``Layer`` for the parts instead, and a part is
imported only then. The package's ``__init__.py`` passes the built-in features to ``use_table``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field
from functools import cache
from pkgutil import resolve_name
from typing import Any, Literal, cast

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import Flag

LayerName = Literal[
    "ledger", "role", "host", "node", "trainer", "in_process", "verifier", "simulator"
]

NEEDS_TASK_HINT = "pin a task with --task file.py:Class, and use torchbft join or torchbft.train"
SAME_MODEL_REASON = "other members must run the same model, and local tensors are never sent"

_tables: list[Callable[[], Sequence[Feature]]] = []
_caches: list[Callable[[], None]] = []


@dataclass(frozen=True)
class Conflict:
    """Why a feature does not work with another one.

    Attributes:
        other: The other feature's name.
        code: The code of the error.
        hint: What to do, if there is a better way than to remove one of the two.
        is_inherent: False if the combination is possible in principle, but not implemented.
        in_drafts: False if a run file may still be read, and only cannot be signed or started.
    """

    other: str
    reason: str
    _: KW_ONLY
    code: str
    hint: str = "remove one of the two"
    is_inherent: bool = True
    in_drafts: bool = True


@dataclass(frozen=True, eq=False)
class Feature:
    """A setting of the run file that adds behaviour, or that rules out other settings.

    The functions take a ``RunSpec``.

    Attributes:
        setting: What messages call it.
        is_enabled: Returns whether a run has it. A string also names the members concerned.
        needs: The flag that the run's format must have. None if every version has the feature.
        check: Raises ``ConfigError`` if its own settings are inconsistent.
        check_start: The same for checks that a draft may fail, and that run only before a start.
        parts: Its part for each layer that it extends, or the ``module:name`` of that part.
    """

    name: str
    setting: str
    is_enabled: Callable[[Any], object]
    _: KW_ONLY
    needs: Flag | None = None
    check: Callable[[Any], None] = lambda run: None
    check_start: Callable[[Any], None] = lambda run: None
    conflicts: tuple[Conflict, ...] = ()
    parts: Mapping[LayerName, object] = field(default_factory=dict)


@dataclass(frozen=True)
class Layer[T]:
    """A place where features extend the core. Its type argument is the type of their parts."""

    name: LayerName

    def part_of(self, feature: Feature) -> T:
        """Import and return a feature's part. Raises KeyError if it has none in this layer."""
        found = feature.parts[self.name]
        return cast(T, resolve_name(found) if isinstance(found, str) else found)

    def features(self) -> list[Feature]:
        """Return the features that have a part in this layer."""
        return [feature for feature in features() if self.name in feature.parts]

    def parts(self, run: object = None) -> list[T]:
        """Return the parts of the features that a run enables, or of all without a run."""
        chosen = (x for x in self.features() if run is None or x.is_enabled(run))
        return list(dict.fromkeys(map(self.part_of, chosen)))


def cached[T](function: Callable[[], T]) -> Callable[[], T]:
    """Cache a value that is derived from the registry, until the registry changes."""
    wrapped = cache(function)
    _caches.append(wrapped.cache_clear)
    return wrapped


@cached
def features() -> tuple[Feature, ...]:
    """Return all features. Their order is that of their settings in a genesis."""
    return tuple(feature for load in _tables for feature in load())


def use_table(load: Callable[[], Sequence[Feature]]) -> None:
    """Append the features that ``load`` returns. It is called when they are first needed."""
    _tables.append(load)
    _clear_caches()


@contextmanager
def registered(feature: Feature) -> Iterator[None]:
    """Add a feature to this process for the duration of a ``with`` block."""
    use_table(lambda: [feature])
    try:
        yield
    finally:
        _tables.pop()
        _clear_caches()


def _clear_caches() -> None:
    for clear in _caches:
        clear()


def check_conflicts(run: Any, *, is_draft: bool = True) -> None:
    """Raise ConfigError if a run has a feature that its version or another feature rules out."""
    enabled = {x.name: (x, found) for x in features() if (found := x.is_enabled(run))}
    for feature, _ in enabled.values():
        run.format.require(feature.needs, feature.setting)
    for feature, _ in enabled.values():
        for one in feature.conflicts:
            if one.other in enabled and (one.in_drafts or not is_draft):
                raise _conflict_error(feature, one, *enabled[one.other])


def check_without(run: Any, name: str) -> None:
    """Raise ConfigError if a run has a feature that conflicts with the named one."""
    (other,) = (feature for feature in features() if feature.name == name)
    for feature in (feature for feature in features() if feature.is_enabled(run)):
        for one in (one for one in feature.conflicts if one.other == name):
            raise _conflict_error(feature, one, other, True)


def _conflict_error(feature: Feature, one: Conflict, other: Feature, found: object) -> ConfigError:
    whom = f" ({found})" if isinstance(found, str) else ""
    what = f"{feature.setting} cannot be combined with {other.setting}{whom}: {one.reason}"
    return ConfigError(what, where="run file", hint=one.hint, code=one.code)
