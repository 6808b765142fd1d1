"""Apply membership changes to a node's connections and keys, and load its operator's proposals."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from torchbft.net.endpoint import Contact
from torchbft.net.ports import format_address
from torchbft.node.context import NodeContext
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Member
from torchbft.primitives.telemetry import SEAT_ENDED, VOTED_OUT
from torchbft.protocols.peer import EraseKey
from torchbft.protocols.round.ledger.changes import Move, Proposal, describe_change
from torchbft.protocols.round.ledger.membership.votes import is_in_force, move_to
from torchbft.protocols.round.ledger.queries import unknown_members
from torchbft.protocols.round.ledger.state import Guests, LedgerState, RoundPhase, extension
from torchbft.protocols.round.roles.interface import KeyAdded, ProposalStatus, SetProposals
from torchbft.storage import keystore


def contacts(
    state: LedgerState, own: Member, extra: Sequence[Member] = ()
) -> dict[PeerId, Contact]:
    """Return the addresses and identity keys of the peers that a node connects to.

    These are the current members, removed members that may still have to sign for the previous
    round, ``own`` itself, and those of ``extra`` that the ledger does not know yet. A peer needs
    the latter to download the ledger if everyone that it knows of has left.
    """
    previous = state.previous.members if state.previous is not None else ()
    leaving = {member.name for member in previous} | {own.name}
    roster = {
        PeerId(m.name): Contact(m.host, m.port, m.identity, m.validator)
        for m in state.members
        if not m.left or m.name in leaving
    }
    for m in (*unknown_members(state, extra, own), own):
        roster[PeerId(m.name)] = Contact(m.host, m.port, bytes.fromhex(m.identity), m.validator)
    return roster


def is_voted_out(state: LedgerState, own: Member, folder: Path) -> bool:
    """Return whether a member has been removed or replaced and the run needs nothing more from it.

    It is still needed while it owes a root signature, and during an epoch change, when the old
    validators must finalize the next block. A member with a newer voting key in ``folder`` is being
    readmitted, and stays.
    """
    me = state.member(own.name)
    is_retired = any(key.voting.hex() == own.voting for key in state.retired)
    if me is not None and is_retired and me.identity.hex() != own.identity:
        return True  # the others no longer accept a replaced identity, so it cannot help
    if state.phase == RoundPhase.READY:
        return False
    if me is None or not me.left or state.current.member(me.name) is not None:
        return False
    newest = [own.voting, *(key.public.hex() for key in keystore.rotated_keys(folder))][-1]
    last = state.previous
    owes_root = last is not None and last.member(me.name) is not None and last.awaits_root
    return not owes_root and me.voting.hex() == newest


def removal_reason(node: NodeContext, own: Member) -> str:
    """Return why a member is out. With stake, a seat can also end without a vote."""
    is_barred = bytes.fromhex(own.identity) in extension(node.state, Guests).barred
    return SEAT_ENDED if node.run.stake and not is_barred else VOTED_OUT


class MembershipService:
    """Keeps a node's roster, voting keys and proposals in step with the ledger and the disk.

    Args:
        node: The node's shared resources.
        own: This member's entry.
    """

    def __init__(self, node: NodeContext, own: Member) -> None:
        self._node = node
        self._own = own
        self._extra = keystore.load_contacts(node.folder)
        self._proposals: tuple[Proposal, ...] = ()
        # Only the address that this node has bound is announced, so a move needs a restart.
        has_moved = own.host and own in keystore.changed_entry(node.run, node.folder)
        is_due = has_moved and not is_in_force(node.state, move_to(own))
        self._moves = (move_to(own),) if is_due else ()
        self._loaded_keys: set[bytes] = set()

    def reload(self) -> None:
        """Read new voting keys and the current proposals, and give them to the machine."""
        for key in keystore.rotated_keys(self._node.folder):
            if key.public not in self._loaded_keys:
                self._loaded_keys.add(key.public)
                self._node.effects.feed(KeyAdded(key))
        proposals = (*keystore.load_proposals(self._node.folder), *self._moves)
        if proposals != self._proposals:
            self._proposals = proposals
            self._node.effects.feed(SetProposals(proposals))

    def erase_key(self, effect: EraseKey) -> None:
        """Erase a retired voting key. A failure is logged, and retried at the next start."""
        key = f"old voting key {effect.public.hex()[:16]}…"
        try:
            if keystore.erase_key(self._node.folder, effect.public):
                self._node.notice(f"{key}: erased")
        except TorchbftError as error:
            self._node.notice(f"{key}: not erased: {error}; {error.hint}", logging.WARNING)

    def on_proposal_status(self, effect: ProposalStatus) -> None:
        """Log what became of a proposal, and delete it once it is in force."""
        status = "is in force" if effect.in_force else f"cannot be voted for now: {effect.reason}"
        self._node.notice(f"{describe_change(effect.change)}: {status}")
        if not effect.in_force:
            return
        if isinstance(effect.change, Move):
            self._moves = ()
        else:
            keystore.remove_proposal(self._node.folder, effect.change)
        self._proposals = tuple(x for x in self._proposals if x != effect.change)

    def update_roster(self) -> None:
        """Connect to new members and addresses, and disconnect from removed and replaced keys."""
        node = self._node
        endpoint = self._node.control.endpoint
        roster = contacts(node.state, self._own, self._extra)
        before = endpoint.roster
        if roster == before:
            return
        changed = {name for name in roster.keys() & before.keys() if roster[name] != before[name]}
        replaced = {name for name in changed if roster[name].public != before[name].public}
        if replaced:  # connections go by name, so the old key's would pass for the successor's
            endpoint.update_roster({x: one for x, one in roster.items() if x not in replaced})
            node.control.connect_all()
        endpoint.update_roster(roster)
        node.control.connect_all()
        removed = before.keys() - roster.keys()
        admitted = roster.keys() - before.keys()
        for name in removed | replaced:
            node.data.disconnect(name)
        how = "" if node.run.stake else " by vote"  # stake also takes and gives up seats
        for verb, names in (("admitted", admitted), ("removed", removed), ("replaced", replaced)):
            if names:
                node.notice(f"{verb}{how}: {', '.join(sorted(names))}")
        for name in sorted(changed):
            old = before[name]
            new = roster[name]
            if new.host and (old.host, old.port) != (new.host, new.port):
                node.notice(f"{name} is now at {format_address(new.host, new.port)}")
