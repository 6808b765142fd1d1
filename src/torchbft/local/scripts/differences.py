"""What differs between the sites of a rehearsal, from what their scripts have left behind."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path

from torchbft.local.scripts.member import load_result
from torchbft.primitives import configuration
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.site_lists import list_difference, load_lists


class SiteDifferences:
    """Compares each site that has joined with the first.

    Args:
        folders: The members' directories, by the name of the site.
    """

    def __init__(self, folders: Mapping[str, Path]) -> None:
        from torchbft.tensors.files.state_file import decode_layout

        encoded = {site: load_result(folder).layout for site, folder in folders.items()}
        self._layouts = {site: decode_layout(text) for site, text in encoded.items() if text}
        self._folders = {site: folders[site] for site in self._layouts}

    def lines(self) -> list[str]:
        """Return each difference with its remedy."""
        if not self._layouts:
            return []
        first = next(iter(self._layouts))
        errors = [*self._lists(), *self._settings(first), *self._models(first)]
        return [f"{error.what}; {error.hint}" for error in errors]

    def constants(self) -> list[str]:
        """Return the values of ``--local`` for the buffers that differ, if no weight does."""
        from torchbft.tensors.model_difference import local_patterns, other_values, site_constants

        names: set[str] = set()
        for first, other in pairwise(self._layouts.values()):
            differing = other_values(first, other)
            has_other_weights = any(spec.kind == "parameter" for spec in differing)
            if has_other_weights or first.architecture != other.architecture:
                return []
            names.update(site_constants(first, differing))
        return local_patterns(sorted(names))

    def _lists(self) -> Iterator[ConfigError]:
        sites = {site: load_lists(folder) for site, folder in self._folders.items()}
        seen = set()
        for site, lists in sites.items():
            for own in (each for each in lists if (each.kind, each.key) not in seen):
                seen.add((own.kind, own.key))
                if (error := list_difference(own, sites, f"at {site}")[1]) is not None:
                    yield error

    def _settings(self, first: str) -> Iterator[ConfigError]:
        settings = {
            site: configuration.without_declared(configuration.load_configuration(folder))
            for site, folder in self._folders.items()
        }
        for site, theirs in settings.items():
            entries = configuration.entries_of(theirs)
            places = f"at {site}", f"at {first}"
            if how := configuration.describe_differences(settings[first], entries, *places):
                yield configuration.mismatch_error(how)

    def _models(self, first: str) -> Iterator[ConfigError]:
        from torchbft.tensors.model_difference import model_differences

        found = model_differences(self._layouts[first], self._layouts, f"at {first}")
        yield from found.values()
