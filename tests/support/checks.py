"""Assertions that many tests share."""

import inspect
import time
from contextlib import contextmanager

import pytest


@contextmanager
def raises(error_type, code):
    """Like ``pytest.raises``, and also assert the error's stable code."""
    with pytest.raises(error_type) as caught:
        yield caught
    assert caught.value.code == code, f"expected {code!r}: {caught.value} [{caught.value.code}]"


def wait_until(condition, what="", seconds=300.0):
    """Poll until a condition holds. A timeout names ``what``, or else the condition's source."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, what or f"waited for: {_source_of(condition)}"
        time.sleep(0.05)


def _source_of(function):
    try:
        return inspect.getsource(function).strip()
    except OSError, TypeError:
        return repr(function)
