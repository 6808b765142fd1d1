"""Tell the user's own code, whose state judging rolls back, from that of libraries.

Code outside ``site-packages`` is the user's. So is the package that defines the loss, unless that
is a known framework: installing a project must not change how it trains.
"""

from __future__ import annotations

import inspect
import sys
from functools import cache, partial
from pathlib import PurePath

FRAMEWORKS = frozenset(
    {
        "accelerate",
        "diffusers",
        "lightning",
        "lightning_fabric",
        "opacus",
        "peft",
        "pytorch_lightning",
        "sentence_transformers",
        "timm",
        "torch",
        "torchmetrics",
        "torchvision",
        "transformers",
        "trl",
    }
)

_own_packages: set[str] = set()


def claim_package(code: object) -> None:
    """Take the package of a function, a class or an object for the user's, in this process."""
    while isinstance(code, partial):
        code = code.func
    module = getattr(inspect.unwrap(code) if callable(code) else code, "__module__", None)
    if (package := _package_of(module)) not in FRAMEWORKS:
        _own_packages.add(package)
        is_script.cache_clear()


@cache
def is_script(module: str | None) -> bool:
    """Return whether a module is the user's, and not a library's."""
    package = _package_of(module)
    if package == "torchbft" or package in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    file = getattr(sys.modules.get(str(module)), "__file__", None) or file
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)
    return package in _own_packages or not is_installed


def _package_of(module: str | None) -> str:
    return str(module).partition(".")[0]
