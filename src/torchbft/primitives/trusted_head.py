"""The block that ``--head`` names, from which CometBFT's state sync starts."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from torchbft.primitives.errors import ConfigError


class TrustedHead(NamedTuple):
    """The height and hash of a block from which a light client verifies later ones."""

    height: int
    hash: bytes


def parse_head(text: str) -> TrustedHead:
    """Parse ``HEIGHT:HASH``, with the hash in hex. Raises ConfigError.

    Example:
        >>> parse_head("40:" + "ab" * 32).height
        40
    """
    height, _, digits = text.partition(":")
    with suppress(ValueError):
        head = TrustedHead(int(height), bytes.fromhex(digits))
        if head.height > 0 and len(head.hash) == 32:
            return head
    raise ConfigError(
        f"expected HEIGHT:HASH with a positive height and 64 hex digits, got {text!r}",
        where="--head",
        code="bad-head",
        hint="ask a member for the head that `torchbft verify RUN --json` prints",
    )
