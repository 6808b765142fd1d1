"""The lists that say what a model's inputs and outputs mean, and how two sites' lists differ.

A script *declares* a list to ``join``, or torchbft finds class and column names in its dataset.
Nobody has agreed to disclose what was found, so the others get only a digest of each such name.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from torchbft.primitives.configuration import ACCEPT_VARIABLE
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.printable import printable
from torchbft.primitives.wire import Count, Wire, encode

LISTS_FILE = "lists.json"
MAX_DECLARED = 16
MAX_FOUND = 16
MAX_LISTED = 1000
"""Further entries count only in a list's digest."""
MAX_CHARS = 48
"""Of a key or an entry. With these limits, all of a site's lists fit in one control message."""
NAMED_ENTRIES = 3
NO_CLASS = "null"
"""The entry for a class index that a site does not use."""
NAMED_COLUMNS_KEY = "column_names"
"""The key of a Hugging Face dataset's columns. They are read by name, so positions do not count."""
_UNUSED = frozenset({None, NO_CLASS})
_CONCEALED = "#"
"""Begins the digest of an entry. No JSON text does."""

ListKind = Literal["declared", "classes", "columns"]
_Text = Annotated[str, msgspec.Meta(max_length=MAX_CHARS)]


class SiteList(Wire, frozen=True):
    """A list under the name of its attribute or key. A single value is a list of one.

    Attributes:
        digest: That of the whole list.
        entries: The first ones, as JSON.
    """

    kind: ListKind
    key: _Text
    length: Count
    digest: _Text
    entries: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=MAX_LISTED)]

    @staticmethod
    def of(kind: ListKind, key: str, entries: Sequence[str]) -> SiteList:
        """Return the list of these entries, whose number and size may be any."""
        listed = tuple(map(_shortened, entries[:MAX_LISTED]))
        return SiteList(kind, _shortened(printable(key)), len(entries), _digest(entries), listed)

    def concealed(self) -> SiteList:
        """Return what the other members get."""
        if self.kind == "declared":
            return self
        return replace(self, entries=tuple(map(_concealed, self.entries)))


SiteLists = Annotated[tuple[SiteList, ...], msgspec.Meta(max_length=MAX_DECLARED + MAX_FOUND)]


def _digest(texts: Sequence[str]) -> str:
    return base64.urlsafe_b64encode(sha256("site-list", encode(texts))).decode().rstrip("=")


def _shortened(text: str) -> str:
    return text if len(text) <= MAX_CHARS else f"{text[: MAX_CHARS - 13]}…{_digest([text])[:12]}"


def _concealed(entry: str) -> str:
    return entry if entry == NO_CLASS else _CONCEALED + _digest([entry])[:8]


def load_lists(folder: Path) -> SiteLists:
    """Return what the trainer has written into its member's directory, if anything."""
    try:
        return decode_json((folder / LISTS_FILE).read_bytes(), SiteLists)
    except FileNotFoundError:
        return ()


def list_difference(
    own: SiteList, sites: Mapping[str, SiteLists], here: str = "here"
) -> tuple[list[str], ConfigError | None]:
    """Return the sites that have another list than ``own``, and an error that says how.

    Example:
        >>> unit = SiteList.of("declared", "unit", ['"kg"'])
        >>> names, error = list_difference(unit, {"b": (SiteList.of("declared", "unit", ['"g"']),)})
        >>> error.what
        'the members declare another unit: it is "kg" here, but "g" at b'
    """
    groups: dict[SiteList, list[str]] = {}
    for name, lists in sorted(sites.items()):
        other = matching_list(own, lists)
        if other is not None and any(_differences(own, other, here, "")):
            groups.setdefault(other, []).append(name)
    if not groups:
        return [], None
    parts = [
        "; ".join(_differences(own, other, here, f"at {', '.join(names)}"))
        for other, names in groups.items()
    ]
    differing = sorted(name for names in groups.values() for name in names)
    return differing, _list_error(own, printable("; ".join(parts)))


def is_harmful(own: SiteList, lists: SiteLists) -> bool:
    """Return whether it must spoil the model if another site's list differs from ``own``.

    A further column may be harmless, since the script need not read it. So may classes that are
    numbers, which can be the labels that occur at a site.
    """
    other = matching_list(own, lists)
    if other is None or own.kind == "declared":
        return True
    if own.kind == "classes":
        return not all(map(str.isdigit, own.entries))
    mine = own.concealed().entries
    shared = {*mine} & {*other.entries}
    if own.length == other.length and not own.key.endswith(NAMED_COLUMNS_KEY):
        return any(x != y and x in shared for x, y in zip(mine, other.entries, strict=False))
    return [x for x in mine if x in shared] != [x for x in other.entries if x in shared]


def matching_list(own: SiteList, lists: SiteLists) -> SiteList | None:
    """Return another site's list of the same name."""
    return next((other for other in lists if (other.kind, other.key) == (own.kind, own.key)), None)


def _differences(own: SiteList, other: SiteList, here: str, there: str) -> Iterator[str]:
    if own.digest == other.digest:
        return
    known = {_concealed(entry): entry for entry in own.entries}
    theirs = [known.get(entry, entry) for entry in other.entries]
    is_cut = max(own.length, other.length) > MAX_LISTED
    only_here = sorted({*own.entries} - {*theirs})
    only_there = {*theirs} - {*own.entries}
    if own.kind == "columns" and (only_here or only_there) and not is_cut:
        if only_here:
            yield f"some ({', '.join(only_here[:NAMED_ENTRIES])}) are {here}, but not {there}"
        if only_there:
            yield f"some ({len(only_there)} in all) are {there}, but not {here}"
        return
    pairs = enumerate(zip_longest(own.entries, theirs))
    found = [(index, mine, entry) for index, (mine, entry) in pairs if mine != entry]
    if own.kind == "classes":  # one that a site lacks does no harm, if no other has its index
        lacked = {*only_here, *only_there, *_UNUSED}
        found = [x for x in found if _UNUSED.isdisjoint(x[1:]) or not lacked.issuperset(x[1:])]
    is_single = own.length == other.length == 1
    for index, mine, entry in found[:NAMED_ENTRIES]:
        place = "it" if is_single else f"entry {index}"
        yield f"{place} is {_shown(mine)} {here}, but {_shown(entry)} {there}"
    if not found and (is_cut or own.kind != "classes"):
        yield f"an entry after the first {len(own.entries):,} is not the same {here} and {there}"
    if own.length != other.length and (found or is_cut):
        yield f"there are {own.length:,} entries {here}, but {other.length:,} {there}"


def _shown(entry: str | None) -> str:
    if entry is None or entry == NO_CLASS:
        return "missing"
    return "another name" if entry.startswith(_CONCEALED) else entry


def _list_error(own: SiteList, how: str) -> ConfigError:
    if own.kind == "declared":
        what = f"the members declare another {own.key}: {how}"
        hint = "prepare the data alike at every member, and start the script again"
        return ConfigError(what, hint=hint, code="configuration-differs")
    if own.kind == "classes":
        what = f"the sites' class lists ({own.key}) differ, so a label means another class: {how}"
        remedy = (
            "number the classes by one list at every site, also those that a site lacks. An"
            " ImageFolder needs a directory for each, and allow_empty=True"
        )
    else:
        what = f"the sites' columns ({own.key}) differ, so an input may mean another feature: {how}"
        remedy = "use one list of columns and categories at every site, in one order"
    hint = f"{remedy}. If your script allows for this, set {ACCEPT_VARIABLE}={own.key}"
    return ConfigError(what, hint=hint, code="configuration-differs")
