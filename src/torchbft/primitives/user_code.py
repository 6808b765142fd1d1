"""Report exceptions from a user's task or rule file with their line number, not as our bugs."""

from __future__ import annotations

import os
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torchbft.primitives.console import DEBUG_VARIABLE
from torchbft.primitives.errors import ConfigError, TorchbftError


@contextmanager
def user_code_errors(spec: str) -> Iterator[None]:
    """Convert exceptions raised in the block into a ConfigError that points into the user's file.

    Args:
        spec: The task or rule that the block runs. Only ``file.py:Class`` is user code;
            exceptions from built-in tasks and rules propagate unchanged.
    """
    try:
        yield
    except TorchbftError:
        raise
    except Exception as error:
        if ".py:" not in spec or os.environ.get(DEBUG_VARIABLE):
            raise
        path, _, class_name = spec.rpartition(":")
        file = str(Path(path).resolve())
        frames = traceback.extract_tb(error.__traceback__)
        line = next((frame.lineno for frame in reversed(frames) if frame.filename == file), None)
        if isinstance(error, SyntaxError):
            line = error.lineno
        raise ConfigError(
            f"{type(error).__name__}: {getattr(error, 'msg', error)}",
            code="user-code",
            where=f"{file}:{line}" if line else file,
            hint=f"fix {class_name}; set {DEBUG_VARIABLE}=1 to get the full traceback",
        ) from error
