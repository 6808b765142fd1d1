"""Keep released import paths and names working after a module or a name has changed.

An old path yields the same module object as the new one, so classes, ``isinstance`` checks and
module state are shared. Nothing is imported until a program asks for it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import reduce
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

MOVED_MODULES = {
    "torchbft.pytorch.backend": "torchbft.distributed.process_group",
    "torchbft.pytorch.link": "torchbft.pytorch.links.base",
    "torchbft.pytorch.parallel": "torchbft.inference.tensor_parallel.module",
    "torchbft.pytorch.voting": "torchbft.inference.redundant",
    "torchbft.report.verify": "torchbft.verify.run",
    "torchbft.tensors.tolerance": "torchbft.tensors.verification.tolerance",
}
"""Released module path to current path."""

RENAMED = {
    "torchbft.attacks": {"Leaves": "EvidenceKind"},
    "torchbft.distributed.process_group": {
        "StrangersGroup": "ProcessGroupBFT",
        "strangers": "get_process_group",
    },
    "torchbft.inference.tensor_parallel.module": {
        "Member": "TensorParallelRank",
        "USUAL": "DEFAULT_PLAN",
    },
    "torchbft.primitives.errors": {"CANNOT_TAKE": "INPUT_ERRORS", "ForeignError": "UserCodeError"},
    "torchbft.pytorch.session": {"HABITS": "SCHEDULER_CADENCE_FILE"},
    "torchbft.pytorch.task": {"rehearse": "dry_run", "seeded": "derive_seed"},
    "torchbft.tensors.aggregation.rule": {
        "Stage.need": "Stage.require",
        "Stage.returned": "Stage.check_result",
    },
    "torchbft.tensors.exact": {"Apart": "RowList", "singles": "float32_blocks"},
    "torchbft.tensors.update": {"check": "update_error"},
}
"""Per current module, released name to current name. Both may be ``Class.member``."""


class _MovedLoader(Loader):
    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever sys.modules holds after this call.
        sys.modules[module.__name__] = import_module(MOVED_MODULES[module.__name__])


class _RenamingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for old, new in RENAMED[module.__name__].items():
            *path, name = old.split(".")
            owner = reduce(getattr, path, module)
            setattr(owner, name, vars(owner)[new.rpartition(".")[2]])
            if new in getattr(owner, "__all__", ()):
                owner.__all__.append(name)


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in MOVED_MODULES:
            return ModuleSpec(fullname, _MovedLoader())
        spec = PathFinder.find_spec(fullname, path) if fullname in RENAMED else None
        if spec is not None and spec.origin is not None:
            spec.loader = _RenamingLoader(fullname, spec.origin)
        return spec


def install() -> None:
    """Register the aliases with the import system."""
    sys.meta_path.insert(0, _Finder())
