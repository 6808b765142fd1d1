"""Report exceptions from a user's task or rule file with their line number, not as our bugs."""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torchbft.primitives.console import DEBUG_VARIABLE
from torchbft.primitives.errors import ConfigError, TorchbftError

_USER_MODULE = "torchbft_task_"
"""The prefix of the module name under which a user's file is imported."""
_TASK_CALLERS = re.compile(
    r"torchbft\.(pytorch\.(task|data|loading\..+)|features\.rollouts\.trainer\.(task|sampling))"
)
"""The modules that call a task's methods, model, optimizer and dataset."""


def _user_location(error: BaseException) -> str:
    """Return the line in a user's file, or in code that a task supplied, that raised; or ``""``."""
    in_file = in_callee = caller = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        module, where = frame.f_globals.get("__name__", ""), f"{frame.f_code.co_filename}:{line}"
        if module.startswith(_USER_MODULE):
            in_file = where
        elif module.startswith("torchbft."):
            caller, in_callee = module, ""
        elif _TASK_CALLERS.fullmatch(caller):
            in_callee = where
    return in_file or in_callee


def as_user_error(error: BaseException) -> ConfigError | None:
    """Return a ConfigError if the traceback shows that the user's code raised, or else None."""
    if not (where := _user_location(error)):
        return None
    hint = f"the task's code raised this; set {DEBUG_VARIABLE}=1 to get the full traceback"
    return ConfigError(f"{type(error).__name__}: {error}", code="user-code", where=where, hint=hint)


def describe_error(error: BaseException) -> str:
    """Describe an exception for a log, with the user's line that raised it."""
    return str(error if isinstance(error, TorchbftError) else as_user_error(error) or repr(error))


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
