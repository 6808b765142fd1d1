"""Record the documented API and the command line of this release in ``tests/compat/data``.

    python tests/compat/recording/surface.py

A name is documented if the API reference has it, if the manual or an example imports it, or if a
public module exports it and the manual uses it.
"""

import importlib
import inspect
import json
import re
import runpy
from pathlib import Path

import typer.main

import torchbft
from torchbft.cli.main import build

ROOT = Path(__file__).resolve().parents[3]
REFERENCE = runpy.run_path(str(ROOT / "docs" / "tools" / "generate_reference.py"))
EXPORTING = ("torchbft", "torchbft.robust", "torchbft.attacks", "torchbft.exact", "torchbft.rl")


def documented_names():
    """Yield (module, name) pairs."""
    for modules in REFERENCE["API"].values():
        yield from ((module, name) for module, names in modules.items() for name in names.split())
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *ROOT.glob("examples/*.py")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    for module, names in re.findall(r"from (torchbft[\w.]*) import (\w+(?:, \w+)*)", text):
        yield from ((module, x) for x in names.split(", ") if f"{module}.{x}" not in EXPORTING)
    for module in EXPORTING:
        prefix = module.rpartition(".")[2]
        for name in importlib.import_module(module).__all__:
            if re.search(rf"\b{prefix}\.{name}\b|`{name}`", text):
                yield module, name


def parameters(value):
    """Return (name, kind, required) for each parameter, or None for what is not ours to call."""
    if not callable(value) or not str(getattr(value, "__module__", "")).startswith("torchbft"):
        return None
    try:
        found = inspect.signature(value).parameters.values()
    except ValueError:  # an exception or a warning without a constructor of its own
        return None
    return [
        (p.name, p.kind.name, p.default is p.empty and not p.kind.name.startswith("VAR"))
        for p in found
    ]


def record_api():
    api = {}
    for module, name in documented_names():
        path, value = f"{module}.{name}", getattr(importlib.import_module(module), name)
        has_constructor = "Args:" not in REFERENCE["OMITTED"].get(path, ())
        api[f"{module}:{name}"] = parameters(value) if has_constructor else None
        if any(name in modules.get(module, "").split() for modules in REFERENCE["API"].values()):
            for member in REFERENCE["documented_members"](path, value):
                api[f"{module}:{name}.{member}"] = parameters(getattr(value, member))
    return api


def record_cli():
    program = typer.main.get_command(build())
    commands = {"torchbft": program, **dict(REFERENCE["commands_of"](program, "torchbft "))}
    return {
        line: sorted(x for p in each.params for x in (*p.opts, *p.secondary_opts) if x[0] == "-")
        for line, each in commands.items()
    }


if __name__ == "__main__":
    path = ROOT / "tests" / "compat" / "data" / f"surface-{torchbft.__version__}.json"
    surface = {"api": record_api(), "cli": record_cli()}
    path.write_text(json.dumps(surface, sort_keys=True, separators=(",", ":")) + "\n")
    print(f"{len(surface['api'])} names and {len(surface['cli'])} commands in {path.name}")
