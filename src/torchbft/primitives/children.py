"""Keep child interpreters from importing files in the working directory.

``python -m`` and ``python -c`` search it first, and it may hold files that another member sent.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_VARIABLE = "PYTHONSAFEPATH"


@contextmanager
def safe_child_imports() -> Iterator[None]:
    """Apply ``-P`` to interpreters that other code, such as ``multiprocessing``, starts meanwhile.

    It is undone afterwards, because a user's task may run scripts that import their siblings.
    """
    previous = os.environ.get(_VARIABLE, "")
    os.environ[_VARIABLE] = "1"
    try:
        yield
    finally:
        os.environ[_VARIABLE] = previous
        if not previous:
            os.environ.pop(_VARIABLE, None)


def inherited_imports() -> dict[str, str]:
    """Return an environment in which ``python -P`` finds the same modules as this process."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
