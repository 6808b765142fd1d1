"""Check the keys of an export against the agreed state, where too few members have signed them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from torch import Tensor

from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.export.model_config import all_parts
from torchbft.pytorch.export.saved_form import ModelConfig
from torchbft.tensors.layout import StateLayout, without_wrappers

MAX_SEARCHES = 200
"""For so many keys that do not fit their own tensor, all others are tried."""


def unchecked_keys(
    config: ModelConfig, constants: Mapping[str, Tensor], layout: StateLayout
) -> list[str]:
    """Return the keys whose tensors do not follow from the agreed names.

    Raises:
        DecodeError: The key of an agreed tensor would hold another.
    """
    names = _AgreedNames(layout)
    return [key for _, part in all_parts(config) for key in names.unchecked(part, constants)]


class _AgreedNames:
    def __init__(self, layout: StateLayout) -> None:
        pairs = (*((name, name) for name in layout.specs), *layout.aliases)
        self._layout = layout
        self._stored = {without_wrappers(name): kept for name, kept in pairs}
        self._aliases = defaultdict[str | None, list[str]](list)
        for name, kept in self._stored.items():
            self._aliases[kept].append(name)
        self._searches = 0

    def unchecked(self, part: ModelConfig, constants: Mapping[str, Tensor]) -> Iterator[str]:
        for key, name in (part.adapter_keys | part.renamed).items():
            aliases = self._aliases[self._stored.get(without_wrappers(name))]
            if not any(_is_key_of(part, key, alias) for alias in aliases):
                is_outside = aliases and not any(x.startswith(part.module) for x in aliases)
                if is_outside or self._owner(part, key) is not None:
                    raise _contradiction(key, repr(name))
                yield key
        for key, name in part.constants.items():
            if (owner := self._owner(part, key)) is not None and name in constants:
                # A quantizer saves a frozen weight in its packed dtype.
                is_packed = constants[name].dtype != self._layout.specs[owner].torch_dtype
                if owner in self._layout.slices or not is_packed:
                    raise _contradiction(key, "a constant")
            yield key
        yield from (f"the header's {key}" for key in part.metadata)

    def _owner(self, part: ModelConfig, key: str) -> str | None:
        """Return the agreed tensor that a library would save under a key."""
        self._searches += 1
        if part.library != "peft" or self._searches > MAX_SEARCHES:
            return self._stored.get(_path(part, key))
        return next((x for name, x in self._stored.items() if _is_key_of(part, key, name)), None)


def _path(part: ModelConfig, key: str) -> str:
    return without_wrappers(part.module + key.removeprefix(part.key_prefix))


def _is_key_of(part: ModelConfig, key: str, name: str) -> bool:
    """The keys of peft leave out some parts of a name, such as the adapter's."""
    if part.library != "peft":
        return _path(part, key) == name
    remaining = iter(name.split("."))
    return all(word in remaining for word in _path(part, key).split("."))


def _contradiction(key: str, what: str) -> DecodeError:
    text = f"it puts {what:.200} in the place of the agreed tensor {key!r:.200}"
    return DecodeError(text, code="adapter-mismatch")
