"""Which members keep a connection with each other. Any other pair connects on demand."""

from __future__ import annotations

from typing import Protocol

FULL_MESH_MEMBERS = 64
"""In a larger roster, members that do not vote keep connections only to the validators."""


class Addressed(Protocol):
    """A member of a run file or of the ledger, or a network contact."""

    @property
    def host(self) -> str:
        """Its address, or empty if it only dials out."""

    @property
    def validator(self) -> bool:
        """Whether it votes."""


def are_neighbours(
    one: Addressed, other: Addressed, members: int, *, has_relays: bool = False
) -> bool:
    """Return whether two of ``members`` members keep a connection."""
    has_address = bool(one.host or other.host)
    if one.validator or other.validator:
        return has_address or has_relays
    return has_address and members <= FULL_MESH_MEMBERS
