"""The first bytes of every connection, which name the dialing member and the service it wants.

::

    magic (16) | service (1) | dialer's public key (32) | signature of the listener's key (64)

Non-members can open connections faster than a peer can complete TLS handshakes. A valid preamble
earns one of the named member's own handshake slots, so non-members cannot starve members and cost
no more than a look at these bytes.

The preamble does not authenticate; the handshake that follows does. An eavesdropper can replay a
preamble and occupy that one member's slots for a while. It has no timestamp, so that a wrong clock
cannot lock a member out.
"""

from __future__ import annotations

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SIGNATURE_BYTES, SigningKey, verify

PUBLIC_KEY_BYTES = 32
MAGIC = b"torchbft/1 hello"
PREAMBLE_BYTES = len(MAGIC) + 1 + PUBLIC_KEY_BYTES + SIGNATURE_BYTES
_DOMAIN = "endpoint/introduction"
GUEST_SERVICE = 32
"""The service number of a dialer that is not a member but holds a token (``guests.py``)."""


def encode_preamble(key: SigningKey, listener: bytes, service: int) -> bytes:
    """Return the preamble for dialing the member whose public key is ``listener``."""
    return MAGIC + bytes([service]) + key.public + key.sign(_DOMAIN, listener)


class PreambleReader:
    """Validates the preambles sent to one listener.

    A member's signature never changes, so it is verified once and only compared afterwards. That
    makes forgeries cheap to reject.
    """

    def __init__(self, listener: bytes, members: frozenset[bytes]) -> None:
        self._listener, self._members = listener, members
        self._verified: dict[bytes, bytes] = {}

    def read(self, data: bytes) -> tuple[bytes, int]:
        """Return the dialer's public key and the service number. Raises DecodeError."""
        if not data.startswith(MAGIC):
            raise DecodeError("not a torchbft peer, or an incompatible version", code="bad-magic")
        service = data[len(MAGIC)]
        public, signature = data[len(MAGIC) + 1 : -SIGNATURE_BYTES], data[-SIGNATURE_BYTES:]
        if public not in self._members:
            raise DecodeError("the peer's key is not in the roster", code="not-a-member")
        if public == self._listener:
            raise DecodeError("the peer uses our own key", code="own-key")
        if public not in self._verified and verify(public, _DOMAIN, self._listener, signature):
            self._verified[public] = signature
        if self._verified.get(public) != signature:
            raise DecodeError("the preamble's signature is invalid", code="bad-preamble")
        return public, service
