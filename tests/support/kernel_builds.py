"""Build the C kernels from source, with the flags in pyproject.toml."""

import hashlib
import os
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from torchbft.tensors import kernels

ROOT = Path(__file__).resolve().parents[2]
COMPILER = os.environ.get("CC") or shutil.which("cc") or shutil.which("gcc")
EMULATED = ROOT / "tests/unit/tensors/aggregation/emulated"


def built(*more: str) -> Path:
    """Compile the library, unless ``build/`` has it from the same compiler, flags and sources."""
    if COMPILER is None:
        pytest.skip("no C compiler")
    (extension,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"][
        "ext-modules"
    ]
    strict = ["-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", *more]
    sources = [str(ROOT / source) for source in extension["sources"]]
    command = [str(COMPILER), *extension["extra-compile-args"], *strict, *sources]
    inputs = [*Path(sources[0]).parent.glob("*.[ch]"), *EMULATED.iterdir()]
    contents = [file.read_bytes() for file in sorted(inputs)]
    version = subprocess.check_output([COMPILER, "--version"])
    key = hashlib.sha256(repr((version, command, contents)).encode()).hexdigest()[:16]
    path = ROOT / "build" / "test-kernels" / key / "_kernels.so"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_suffix(f".{os.getpid()}")
        subprocess.run([*command, "-o", draft], check=True, capture_output=True, text=True)
        draft.replace(path)
    return path


def built_level(level: int) -> kernels.Kernels:
    """Return the kernels of a SIMD level, which is emulated if this CPU lacks it."""
    found = kernels.load(built())
    assert found, "the library that was just built loads"
    if level >= len(found):
        found = kernels.load(built(f"-I{EMULATED}", "-Og", "-Wno-psabi"))
    if level >= len(found):
        pytest.skip("these levels are built for x86-64 only")
    return found[level]
