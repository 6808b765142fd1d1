"""Keep the objects among a script's variables that training changes, although it lists none."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from torchbft.pytorch.round.script.kept import KeptObjects, is_valid_name
from torchbft.pytorch.round.script.packing import fingerprint_of
from torchbft.pytorch.sharding.ranks import Ranks

_PREFIX = "found."


class FoundObjects:
    """Keeps an object from the round in which it first changes, so a frozen teacher is not saved.

    Its methods are collective.

    Args:
        objects: By the name of their variable. Those that an earlier process has kept are restored.
        kept: Takes them.
        ranks: The member's processes.
    """

    def __init__(self, objects: Mapping[str, Any], kept: KeptObjects, ranks: Ranks) -> None:
        self._kept = kept
        self._ranks = ranks
        self._watched: dict[str, tuple[Any, int]] = {}
        everywhere = set.intersection(*map(set, ranks.gather([*objects])))
        for variable in sorted(everywhere):
            name = _PREFIX + variable
            value = objects[variable]
            if kept.has_saved(name):
                kept.add(name, value)
            elif is_valid_name(name):
                self._watched[name] = (value, fingerprint_of(value.state_dict))

    def keep_changed(self) -> None:
        """Call it at the end of a round, before the kept objects are saved."""
        if not self._watched:
            return
        watched = [*self._watched.items()]
        changes = self._ranks.any([fingerprint_of(x.state_dict) != old for _, (x, old) in watched])
        for (name, (value, _)), has_changed in zip(watched, changes, strict=True):
            if has_changed:
                del self._watched[name]
                self._kept.add(name, value, is_new=True)


def separate_objects(
    objects: Mapping[str, Any], model: nn.Module, joined: Collection[object]
) -> dict[str, Any]:
    """Return the objects whose state is not, even in part, that of what was passed to ``join``.

    A module that wraps the model is replaced by its other children.
    """
    tensors = {*model.parameters(), *model.buffers()}
    owners = {id(owner) for owner in (*joined, *model.modules())}

    def visit(name: str, value: Any) -> Iterator[tuple[str, Any]]:
        if id(value) in owners:
            return
        if not tensors.isdisjoint(_tensors_of(value)):
            children = value.named_children() if isinstance(value, nn.Module) else ()
            for child_name, child in children:
                yield from visit(f"{name}.{child_name}", child)
        elif owners.isdisjoint(map(id, getattr(value, "__dict__", {}).values())):
            yield name, value

    found = (pair for name, value in sorted(objects.items()) for pair in visit(name, value))
    first_names: dict[int, tuple[str, Any]] = {}
    for name, value in found:
        first_names.setdefault(id(value), (name, value))
    return dict(first_names.values())


def _tensors_of(value: object) -> list[Tensor]:
    if isinstance(value, nn.Module):
        return [*value.parameters(), *value.buffers()]
    return [x for group in getattr(value, "param_groups", ()) for x in group["params"]]
