"""Reject operating systems on which a node cannot run. See ``docs/reference/platforms.md``."""

from __future__ import annotations

import sys

from torchbft.primitives.errors import ConfigError


def check_platform() -> None:
    """Raise ConfigError on Windows, which lacks ``flock``, ``fork`` and descriptor passing."""
    system: str = sys.platform
    if system == "win32":
        raise ConfigError(
            "torchbft does not run on Windows",
            where="platform",
            hint="install and run it in WSL 2, or on Linux or macOS",
            code="unsupported-platform",
        )
