"""Wire format of the membership changes that validators vote for, and of a member's move."""

from __future__ import annotations

from typing import Annotated

import msgspec

from torchbft.primitives.keys import verify
from torchbft.primitives.runspec import HOST, VOTED_DOMAIN, Hex20OrNone, voted_body
from torchbft.primitives.wire import Bytes32, Bytes64, Name, Wire

Host = Annotated[str, msgspec.Meta(pattern=HOST)]
Port = Annotated[int, msgspec.Meta(ge=0, le=65_535)]
Power = Annotated[int, msgspec.Meta(ge=1, le=2**40)]
"""The same range as in the run file. The sum over 64 members fits every engine's integer type."""


class Admit(Wire, frozen=True, tag="admit"):
    """Add a new member, or readmit one that was removed.

    The fields are those of a member in the run file.

    Attributes:
        certificate: The identity key's signature over the voting key, for this run.
    """

    name: Name
    identity: Bytes32
    voting: Bytes32
    certificate: Bytes64
    host: Host
    port: Port
    power: Power
    contributor: bool
    validator: bool
    ledger_id: Hex20OrNone = ""
    ledger_port: Port = 0


class Remove(Wire, frozen=True, tag="remove"):
    """Remove a member. Its name and keys stay reserved."""

    name: Name


class Rotate(Wire, frozen=True, tag="rotate"):
    """Replace a member's voting key with one that its identity key certified for this run."""

    name: Name
    voting: Bytes32
    certificate: Bytes64


class Replace(Wire, frozen=True, tag="replace"):
    """Give a member's name to new keys and a new address, without the old keys' consent.

    The successor must have the member's roles. It keeps the member's power, whatever it asks for.
    """

    successor: Admit

    @property
    def name(self) -> str:
        """The name of the member and of its successor."""
        return self.successor.name


Change = Admit | Remove | Rotate | Replace


class Move(Wire, frozen=True, tag="move"):
    """A member's new address. It takes no votes, but only that member can sign it."""

    name: Name
    host: Host
    port: Port
    ledger_port: Port


Proposal = Change | Move
"""What an operator asks its node to bring about."""


def is_certified(run_id: bytes, identity: bytes, change: Admit | Rotate) -> bool:
    """Return whether an identity key certified the change's voting key for this run."""
    body = voted_body(run_id, change.name, change.voting)
    return verify(identity, VOTED_DOMAIN, body, change.certificate)


def describe_change(change: Proposal) -> str:
    """Return a short human-readable description of a change.

    Example:
        >>> describe_change(Remove("alice"))
        'remove alice'
    """
    if isinstance(change, Move):
        return f"move {change.name} to {change.host}:{change.port}"
    if isinstance(change, Replace):
        return "replace" + describe_change(change.successor).removeprefix("admit")
    if isinstance(change, Admit):
        roles = [role for role in ("contributor", "validator") if getattr(change, role)]
        where = f" at {change.host}:{change.port}" if change.host else ""
        key = change.identity.hex()[:16]
        return f"admit {change.name} ({' and '.join(roles)}, identity {key}…){where}"
    if isinstance(change, Rotate):
        return f"rotate {change.name} to voting key {change.voting.hex()[:16]}…"
    return f"remove {change.name}"
