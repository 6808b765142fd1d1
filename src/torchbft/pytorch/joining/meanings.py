"""Read what a site's inputs and labels mean, from the argument ``same`` and from its dataset."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from numbers import Integral
from pathlib import Path
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, Dataset

from torchbft.primitives.configuration import is_accepted
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.site_lists import (
    MAX_DECLARED,
    MAX_FOUND,
    NAMED_COLUMNS_KEY,
    ListKind,
    SiteList,
    SiteLists,
    load_lists,
)
from torchbft.pytorch.export.configuration import (
    canonical_json,
    is_tokenizer,
    save_lists,
    tokenizer_settings,
)

MAX_VALUES = 1_000_000
"""The largest list or array that is read."""
MAX_DEPTH = 4
"""How many wrappers and attributes are followed."""
_ATTRIBUTES: dict[str, ListKind] = {
    "classes": "classes",
    "classes_": "classes",
    "target_names": "classes",
    "columns": "columns",
    "feature_names": "columns",
    "feature_names_in_": "columns",
}
_LIBRARIES = ("datasets", "pandas", "sklearn")

_Names = tuple[ListKind, str, list[Any]]


def declared_lists(same: Mapping[str, object] | None) -> SiteLists:
    """Return the lists for the argument of ``join``. Raises MisuseError."""
    same = {} if same is None else same
    if not isinstance(same, Mapping) or not all(isinstance(key, str) and key for key in same):
        raise _cannot_declare(f"same must map names to values, got {same!r:.60}")
    if len(same) > MAX_DECLARED:
        raise _cannot_declare(f"same has {len(same)} keys, but the limit is {MAX_DECLARED}")
    lists = []
    for key, value in same.items():
        try:
            lists.append(SiteList.of("declared", key, _entries(value)))
        except (TypeError, ValueError, RuntimeError, OverflowError) as error:
            raise _cannot_declare(f"same[{key!r:.60}] cannot be compared: {error}") from None
    return tuple(lists)


def _cannot_declare(what: str) -> MisuseError:
    hint = (
        'pass texts, numbers, lists, dicts, arrays or tokenizers, as in same={"unit": "mg/dL"}.'
        " For anything else or anything large, pass bytes, such as a file's"
    )
    return MisuseError(what, where="join", hint=hint, code="bad-declaration")


def _entries(value: object) -> list[str]:
    plain = _plain(value)
    return [canonical_json(entry) for entry in (plain if isinstance(plain, list) else [plain])]


def _plain(value: Any) -> Any:
    """Return a value as JSON has it. The order of a set or a dict does not count."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, bytes):
        return f"digest {sha256('site-list/bytes', value).hex()[:32]}"
    if is_tokenizer(value):
        return _plain(tokenizer_settings(value))
    if hasattr(value, "tolist"):
        _check_size(value.numel() if hasattr(value, "numel") else getattr(value, "size", 0))
        has_names = hasattr(value, "items") and not isinstance(next(iter(value.index), 0), int)
        return _plain([*value.items()] if has_names else value.tolist())  # a pandas Series
    if not isinstance(value, Mapping | Set | list | tuple | range):
        raise TypeError(f"it is or contains a {type(value).__name__}")
    _check_size(len(value))
    if isinstance(value, Mapping):
        return sorted(map(_plain, value.items()), key=json.dumps)
    entries = [*map(_plain, value)]
    return sorted(entries, key=json.dumps) if isinstance(value, set | frozenset) else entries


def _check_size(size: int) -> None:
    if size > MAX_VALUES:
        raise ValueError(f"it has {size:,} values, but the limit is {MAX_VALUES:,}")


def found_lists(source: object) -> SiteLists:
    """Return the class and column names of a dataset, or of the one that a loader reads."""
    found: dict[str, SiteList] = {}
    with suppress(Exception):  # a property of the script's dataset may raise anything
        for kind, key, names in _names_within(source, "", MAX_DEPTH):
            if names and key not in found and not is_accepted(key):
                found[key] = SiteList.of(kind, key, [*map(canonical_json, names)])
    return tuple(found.values())[:MAX_FOUND]


def _names_within(owner: Any, path: str, depth: int) -> Iterator[_Names]:
    """A wrapper such as ``Subset`` is not part of the path, since sites may differ in those."""
    if _library_of(owner) == "datasets":
        yield from _hugging_face_names(owner, path)
        return
    yield from _own_names(owner, path)
    if not depth or _library_of(owner) in _LIBRARIES:
        return
    parts = getattr(owner, "__dict__", {})
    if isinstance(owner, ConcatDataset):
        parts = {"dataset": owner.datasets[0]}
    for name, part in [*parts.items()]:
        if name == "dataset" or isinstance(part, Dataset | DataLoader):
            yield from _names_within(part, path, depth - 1)
        elif _library_of(part) in _LIBRARIES:
            yield from _names_within(part, f"{path}{name}.", depth - 1)


def _library_of(value: object) -> str:
    package = type(value).__module__.partition(".")[0]
    # Many projects have a module of their own with that name.
    is_own = package == "datasets" and not hasattr(sys.modules.get(package), "ClassLabel")
    return "" if is_own else package


def _own_names(owner: Any, path: str) -> Iterator[_Names]:
    indices = getattr(owner, "class_to_idx", None)
    if isinstance(indices, Mapping) and all(isinstance(x, Integral) for x in indices.values()):
        by_index = {index: str(name) for name, index in indices.items() if index < MAX_VALUES}
        count = 1 + max(by_index, default=-1)
        yield "classes", f"{path}classes", [*map(by_index.get, range(count))]
    for attribute, kind in _ATTRIBUTES.items():
        # A DataFrame also has its columns' values as attributes.
        if attribute == "columns" or _library_of(owner) != "pandas":
            names = _distinct_names(getattr(owner, attribute, None))
            # Numbers in ``classes`` may be the labels that occur, so they stay numbers.
            yield kind, path + attribute, names if attribute == "classes" else [*map(str, names)]
    if hasattr(owner, "categories_"):
        categories = [str(name) for column in owner.categories_ for name in column]
        yield "columns", f"{path}categories_", categories
    elif hasattr(owner, "get_feature_names_out"):  # as of a ColumnTransformer or a Pipeline
        with suppress(AttributeError, ValueError):  # it is not fitted, or ends in a model
            yield "columns", f"{path}feature_names_out", [*map(str, owner.get_feature_names_out())]


def _hugging_face_names(dataset: Any, path: str) -> Iterator[_Names]:
    """Its columns are read by name, so their order does not count."""
    features = getattr(dataset, "features", None) or {}
    yield "columns", path + NAMED_COLUMNS_KEY, sorted(features)
    yield from _label_names(features, path)


def _label_names(feature: Any, path: str) -> Iterator[_Names]:
    """Yield the names of each ``ClassLabel``, however deep it lies in dicts and sequences."""
    if isinstance(feature, Mapping):
        for name, inner in feature.items():
            yield from _label_names(inner, f"{path}{name}.")
    elif isinstance(feature, list) or hasattr(feature, "feature"):
        yield from _label_names(feature[0] if isinstance(feature, list) else feature.feature, path)
    else:
        yield "classes", f"{path}names", _distinct_names(getattr(feature, "names", None))


def _distinct_names(value: Any) -> list[Any]:
    """Return no names if some repeat. The attribute then holds the samples' own labels."""
    names = value.tolist() if hasattr(value, "tolist") else value
    if not isinstance(names, list | tuple) or not all(isinstance(x, str | int) for x in names):
        return []
    return [*names] if len({*names}) == len(names) else []


def save_found_lists(folder: Path, source: object) -> bool:
    """Add a dataset's lists to the declared ones, and return whether that changed anything."""
    saved = load_lists(folder)
    lists = (*(each for each in saved if each.kind == "declared"), *found_lists(source))
    if lists != saved:
        save_lists(folder, lists)
    return lists != saved
