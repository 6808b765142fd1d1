"""Assertions that many tests share."""

from contextlib import contextmanager

import pytest


@contextmanager
def raises(error_type, code):
    """Like ``pytest.raises``, and also assert the error's stable code."""
    with pytest.raises(error_type) as caught:
        yield caught
    assert caught.value.code == code, f"expected {code!r}: {caught.value} [{caught.value.code}]"
