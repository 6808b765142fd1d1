"""Advice for a command that was started in the wrong directory."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from torchbft.primitives.printable import shell_path


def wrong_directory_hint(directory: Path) -> str:
    """Say where the run file is, if a directory has none but a neighbouring one does."""
    hint = "change to the directory that contains run.toml, or pass its path"
    with suppress(OSError):
        above = (parent / "run.toml" for parent in directory.absolute().parents)
        below = [*directory.glob("*/run.toml"), *directory.glob("runs/*/run.toml")]
        below.sort(key=lambda path: -path.stat().st_mtime)
        if found := next(filter(Path.is_file, [directory / "run.toml", *below, *above]), None):
            return f"{hint}, such as {shell_path(found.parent)}"
    return hint
