"""What the file of a user's task or rule raises is told with its line, not as our defect."""

from __future__ import annotations

import os
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torchbft.primitives.errors import ConfigError, TorchbftError

DEBUG_VARIABLE = "TORCHBFT_DEBUG"
"""Set, every failure that is not foreseen shows its traceback."""


@contextmanager
def user_code_errors(spec: str) -> Iterator[None]:
    """While code of ``spec`` runs (file.py:Class; errors of what torchbft ships are ours).

    Raises ConfigError in the place of what that code raises.
    """
    try:
        yield
    except TorchbftError:
        raise
    except Exception as error:
        if ".py:" not in spec or os.environ.get(DEBUG_VARIABLE):
            raise
        file = str(Path(spec.rpartition(":")[0]).resolve())
        frames = traceback.extract_tb(error.__traceback__)
        line = next((frame.lineno for frame in reversed(frames) if frame.filename == file), None)
        if isinstance(error, SyntaxError):
            line = error.lineno
        raise ConfigError(
            f"{type(error).__name__}: {getattr(error, 'msg', error)}",
            where=f"{file}:{line}" if line else file,
            hint=f"mend {spec.rpartition(':')[2]}; {DEBUG_VARIABLE}=1 shows where it was called",
        ) from error
