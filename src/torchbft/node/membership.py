"""The node's side of a membership that changes: whom it connects to, and what it votes for."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.payloads.plane import DataPlane
from torchbft.net.ports import bind_host
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import Member, RunSpec
from torchbft.primitives.telemetry import VoteCount
from torchbft.protocols.round.changes import Change, describe_change
from torchbft.protocols.round.interface import KeyAdded, ProposalStatus, SetProposals
from torchbft.protocols.round.membership import vote_counts
from torchbft.protocols.round.state import LedgerState, RoundPhase
from torchbft.storage.keystore import (
    erase_key,
    load_keyring,
    load_proposals,
    member_entry,
    remove_proposal,
    rotated_keys,
)


def contacts(state: LedgerState, own: Member) -> dict[PeerId, Contact]:
    """Whom to connect to: the ledger's members, those who still have to sign for the round before,
    and oneself. Members of the run file are found where it says, or where they were admitted."""
    last = state.previous.members if state.previous is not None else ()
    leaving = {seat.name for seat in last} | {own.name}
    found = {
        PeerId(m.name): Contact(m.host, m.port, m.identity)
        for m in state.members
        if not m.left or m.name in leaving
    }
    found[PeerId(own.name)] = Contact(own.host, own.port, bytes.fromhex(own.identity))
    return found


class MembershipService:
    """Follows the ledger's members for one node, and hands its operator's wishes to its machine.

    ``feed`` gives the machine an input; ``notice`` writes a line for people.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        folder: Path,
        feed: Callable[[object], None],
        notice: Callable[[str], None],
    ) -> None:
        self._folder, self._feed, self._notice = folder, feed, notice
        self._own = member_entry(run, folder, me)
        self._wanted: tuple[Change, ...] = ()
        self._keys: set[bytes] = set()
        """Of rotations that the machine was given."""
        self._counts: tuple[VoteCount, ...] = ()

    @property
    def address(self) -> tuple[str, int]:
        """Where this member listens if it is not told otherwise: on all interfaces, since what its
        name stands for is another address behind a router, and often a loopback one at home."""
        return bind_host(self._own.host), self._own.port

    def keys(self, voting: SigningKey) -> SigningKey | KeyRing:
        """The voting key, with those of rotations if there are any."""
        return load_keyring(voting, self._folder)

    def roster(self, state: LedgerState) -> dict[PeerId, Contact]:
        return contacts(state, self._own)

    def look(self) -> None:
        """The operator is for these changes, and no others, and may have made a new key."""
        for key in rotated_keys(self._folder):
            if key.public not in self._keys:
                self._keys.add(key.public)
                self._feed(KeyAdded(key))
        changes = load_proposals(self._folder)
        if changes != self._wanted:
            self._wanted = changes
            self._feed(SetProposals(changes))

    def spent(self, public: bytes) -> None:
        """Nothing is signed with this own key any more. If it cannot be erased now, it is at the
        next start: the node goes on."""
        key = f"voting key {public.hex()[:16]}… of before the rotation"
        try:
            if erase_key(self._folder, public):
                self._notice(f"{key}: erased")
        except TorchbftError as error:
            self._notice(f"{key}: not erased: {error}; {error.hint}")

    def told(self, effect: ProposalStatus) -> None:
        """What became of a wish; one that came true is put away."""
        news = "is in force" if effect.in_force else f"cannot be voted for now: {effect.reason}"
        self._notice(f"{describe_change(effect.change)}: {news}")
        if effect.in_force:
            remove_proposal(self._folder, effect.change)
            self._wanted = load_proposals(self._folder)

    def counted(self, state: LedgerState) -> tuple[VoteCount, ...]:
        """How the changes stand that members are for; what is new is told."""
        told, self._counts = self._counts, vote_counts(state)
        for count in self._counts:
            if count not in told:
                self._notice(str(count))
        return self._counts

    def left(self, state: LedgerState) -> bool:
        """Whether the members voted this one out and the run needs nothing of it any more: no
        signature under a root, and no vote: the next block is still the old validators'. One that
        has another key came back, or will."""
        if state.phase == RoundPhase.READY:
            return False
        me = state.member(self._own.name)
        if me is None or not me.left or state.current.member(me.name) is not None:
            return False
        newest = [self._own.voting, *(k.public.hex() for k in rotated_keys(self._folder))][-1]
        last = state.previous
        owes = last is not None and last.member(me.name) is not None and last.awaits_root
        return not owes and me.voting.hex() == newest

    def follow(
        self, state: LedgerState, network: Endpoint, control: ControlChannel, data: DataPlane
    ) -> None:
        """Connect to whom the ledger admitted, and let go of who left."""
        now, before = self.roster(state), network.roster
        if now == before:
            return
        network.update_roster(now)
        control.connect_all()
        gone, come = before.keys() - now.keys(), now.keys() - before.keys()
        for name in gone:
            data.disconnect(name)
        for what, names in (("joined", come), ("left", gone)):
            if names:
                self._notice(f"{what} by the members' votes: {', '.join(sorted(names))}")
