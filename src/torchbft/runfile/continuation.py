"""The run file of a run that continues another one, apart from the pin of its weights."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from torchbft.primitives import formats
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.runspec import (
    INHERITED_CERTIFICATE,
    LATEST_VERSION,
    Member,
    Parent,
    RunSpec,
)
from torchbft.primitives.toml import convert, decode_toml
from torchbft.protocols.round.ledger.membership import earlier
from torchbft.protocols.round.ledger.membership.succession import next_members
from torchbft.protocols.round.ledger.rules import Right, lacking
from torchbft.protocols.round.ledger.state import LedgerState

_FIXED = re.compile(r"(version|seed|parent|task|signatures|members|training\.local)(\.|$)")
_ADDRESS = re.compile(r"members\.[^.]+\.(host|port|ledger_port)$")


def final_members(
    parent: RunSpec, state: LedgerState, version: int = LATEST_VERSION
) -> tuple[Member, ...]:
    """Return the members of a run of this version that continues a ledger.

    Guests are left out, or they would become permanent. So is anyone who would skip a probation.
    """
    follows_votes = formats.of(version).changes_members_together
    roster = next_members(state).roster if follows_votes else earlier.final_roster(state)
    founders = {member.name: member for member in parent.members}
    guests = {guest.name for guest in roster.guests.seated}
    if not parent.format.changes_members_together:
        guests = {*lacking(replace(state, members=roster.members), Right.COUNTED)}
    members = []
    for seat in roster.members:
        if seat.left or seat.convicted or (seat.name in guests and not seat.validator):
            continue
        keys = seat.identity.hex(), seat.voting.hex()
        old = founders.get(seat.name)
        has_same_keys = old is not None and (old.identity, old.voting) == keys
        members.append(
            Member(
                seat.name,
                *keys,
                old.voting_certificate if old and has_same_keys else INHERITED_CERTIFICATE,
                host=seat.host,
                port=seat.port,
                ledger_port=seat.ledger_port,
                ledger_id=seat.ledger_id or (old.ledger_id if old and has_same_keys else ""),
                validator=seat.validator,
                contributor=seat.contributor,
                power=seat.power,
                rollouts=old.rollouts if old else msgspec.UNSET,
            )
        )
    return tuple(members)


def roster_error(child: RunSpec, members: Sequence[Member]) -> str | None:
    """Return who differs between a run and its parent's ``final_members``, except by address."""

    def seats(roster: Sequence[Member]) -> set[tuple[str, str, str, bool, bool, int]]:
        return {(x.name, x.identity, x.voting, x.validator, x.contributor, x.power) for x in roster}

    names = sorted({seat[0] for seat in seats(child.members) ^ seats(members)})
    if not names:
        return None
    return f"the keys or roles of {', '.join(names[:8])} are not those of the parent's ledger"


def child_of(parent: RunSpec, members: tuple[Member, ...], number: int, root: bytes) -> RunSpec:
    """Return the unsigned run that continues after a round, with the parent's settings.

    Every member derives the same one. Its seed is new, so that it does not repeat the data order.
    """
    stake, names = parent.stake, {member.name for member in members}
    if stake:
        stake = replace(stake, addresses={k: v for k, v in stake.addresses.items() if k in names})
    return replace(
        parent,
        stake=stake,
        version=LATEST_VERSION,
        seed=sha256("run/continued-seed", parent.run_id, root).hex(),
        members=members,
        signatures=(),
        parent=Parent(parent.run_id.hex(), number, root.hex()),
    )


def with_settings(run: RunSpec, assignments: Sequence[str]) -> RunSpec:
    """Apply assignments such as ``outer.learning_rate=0.5``. An empty value removes the key.

    Raises:
        ConfigError: A key is unknown or cannot change, or a value does not fit it.
    """
    for assignment in assignments:
        key, has_value, text = (part.strip() for part in assignment.partition("="))
        try:
            if not has_value or (_FIXED.match(key) and not _ADDRESS.match(key)):
                raise DecodeError("this cannot be changed" if has_value else "expected KEY=VALUE")
            run = _with_value(run, key.split("."), text)
        except DecodeError as error:
            hint = error.hint or "give a key and a valid value, as in --set outer.learning_rate=0.5"
            where = f"--set {assignment[:80]}"
            raise ConfigError(str(error), where=where, hint=hint, code="bad-setting") from None
    return run


def _with_value(run: RunSpec, path: list[str], text: str) -> RunSpec:
    document: dict[str, Any] = msgspec.to_builtins(run)
    members = {member["name"]: member for member in document["members"]}
    table = document
    if path[0] == "members":
        if path[1] not in members:
            raise DecodeError(f"the run has no member {path[1][:40]!r}")
        table, path = members[path[1]], path[2:]
    for name in path[:-1]:
        table = table.setdefault(name, {})
        if not isinstance(table, dict):
            raise DecodeError(f"{name} is not a table")
    if text:
        table[path[-1]] = _parse_value(text)
    elif table.pop(path[-1], None) is None:
        raise DecodeError("the run file does not have this key, so it cannot be removed")
    return convert(document, RunSpec)


def _parse_value(text: str) -> object:
    """Read a TOML value. Anything else is a string, since a shell removes the quotes."""
    try:
        return decode_toml(f"value = {text}", dict)["value"]
    except DecodeError:
        return text
