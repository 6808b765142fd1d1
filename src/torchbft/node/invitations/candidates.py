"""The admissions that are being voted on, which a node publishes for ``torchbft members``.

A vote carries the whole change, so the inviter's vote brings a newcomer's request to every member.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from torchbft.node.invitations.request import candidate_id
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.protocols.round.ledger.changes import Admit, describe_change
from torchbft.storage.fsync import replace_file
from torchbft.storage.keystore import load_proposals

CANDIDATES_FILE = "candidates"


def save_candidates(folder: Path, candidates: tuple[Admit, ...]) -> None:
    """Replace the published admissions. Raises StorageError."""
    data = wire.encode(candidates)
    replace_file(folder / CANDIDATES_FILE, lambda temporary: temporary.write_bytes(data))


def load_candidates(folder: Path) -> tuple[Admit, ...]:
    """Return the published admissions, or none if the file is missing or damaged."""
    with suppress(OSError, DecodeError):
        data = (folder / CANDIDATES_FILE).read_bytes()
        return wire.decode(data, tuple[Admit, ...], limit=wire.MAX_CONTROL_BYTES)
    return ()


def is_candidate_name(text: str) -> bool:
    """Return whether ``text`` has the form ``NAME`` or ``NAME@DIGEST``."""
    return re.fullmatch(r"[a-z0-9-]{1,32}(@[0-9a-f]*)?", text) is not None


def find_candidate(folder: Path, target: str) -> Admit:
    """Return the pending admission with this name or ``candidate_id``.

    Any validator can propose any admission, also under a newcomer's name or with its keys. So a
    name is enough only if it is unique and asks for one vote.

    Raises:
        ConfigError: There is no such admission, or the name does not identify it.
    """
    own = (change for change in load_proposals(folder) if isinstance(change, Admit))
    known = {candidate_id(change): change for change in (*load_candidates(folder), *own)}
    if target in known:
        return known[target]
    named = {key: change for key, change in known.items() if change.name == target}
    if not named:
        raise ConfigError(
            f"{target!r} is neither a request file nor a newcomer that this member's node has seen"
            f" on the ledger (pending: {', '.join(sorted(known)[:8]) or 'none'})",
            code="unknown-candidate",
            hint="the newcomer first runs torchbft join TOKEN, and this member's node must be up",
        )
    first, *others = named.values()
    if others or first.power != 1:
        listed = (f"{key}: {describe_change(c)}, power {c.power}" for key, c in named.items())
        raise ConfigError(
            f"the name {target!r} is not enough to choose from: {'; '.join(listed)}",
            code="ambiguous-candidate",
            hint="ask the newcomer for the NAME@DIGEST that torchbft join printed, and pass that",
        )
    return first
