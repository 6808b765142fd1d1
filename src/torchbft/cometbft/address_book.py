"""The addresses and voting power of the members that run a CometBFT node."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from torchbft.net.ports import format_address
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import MAX_PORT, Member, RunSpec
from torchbft.protocols.round.ledger.state import LedgerMember, LedgerState


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """Where a member's torchbft node and its CometBFT listen.

    Attributes:
        ledger_id: The CometBFT node ID.
        port: The torchbft node's port.
        ledger_port: CometBFT's port, or 0 for ``port + 1``.
        power: Voting power. 0 if the member does not vote in the current round.
        identity: The public identity key, in hex.
        local: Replaces CometBFT's address on this machine; see ``forwarding.py``.
    """

    name: PeerId
    ledger_id: str
    host: str
    port: int
    ledger_port: int
    power: int
    identity: str
    local: tuple[str, int] | None = None

    @classmethod
    def from_member(cls, member: Member | LedgerMember, *, votes: bool) -> PeerAddress:
        """Convert a member of the run file or of the ledger."""
        identity = member.identity
        return cls(
            PeerId(member.name),
            member.ledger_id,
            member.host,
            member.port,
            member.ledger_port,
            member.power if votes else 0,
            identity if isinstance(identity, str) else identity.hex(),
        )

    @property
    def ledger_address(self) -> tuple[str, int]:
        """CometBFT's host and port."""
        return self.local or (self.host, self.ledger_port or self.port + 1)

    @property
    def dial_address(self) -> str:
        """``id@host:port``, the form in which CometBFT dials a peer."""
        return f"{self.ledger_id}@{format_address(*self.ledger_address)}"

    @property
    def is_dialable(self) -> bool:
        """Whether the address is valid. CometBFT does not start if it is given an invalid one."""
        host, port = self.ledger_address
        return bool(host) and 0 < port <= MAX_PORT


@dataclass(frozen=True, slots=True)
class AddressBook:
    """The members whose CometBFT nodes may connect to each other."""

    peers: tuple[PeerAddress, ...]

    @classmethod
    def from_run(cls, run: RunSpec) -> AddressBook:
        """Return the validators of the run file."""
        return cls(tuple(PeerAddress.from_member(m, votes=True) for m in run.validators))

    @classmethod
    def from_state(cls, state: LedgerState, extra: Iterable[Member] = ()) -> AddressBook:
        """Return the ledger's current and future validators, except those that left or are banned.

        Validators of the last two rounds are always included, because they may still have to sign.
        The validators in ``extra`` are added without voting power.
        """
        rounds = filter(None, (state.current, state.previous))
        recent = {member.name for round_ in rounds for member in round_.validators}
        voters = {member.name for member in state.current.validators}
        members: list[Member | LedgerMember] = [
            m
            for m in state.members
            if m.name in recent or (m.validator and not (m.left or m.convicted))
        ]
        members += (m for m in extra if m.validator)
        return cls(
            tuple(
                PeerAddress.from_member(m, votes=m.name in voters) for m in members if m.ledger_id
            )
        )

    @property
    def ids(self) -> frozenset[str]:
        """The CometBFT node IDs."""
        return frozenset(peer.ledger_id for peer in self.peers)

    @property
    def faults(self) -> FaultModel:
        """The fault model of the total voting power."""
        return FaultModel(sum(peer.power for peer in self.peers))

    @property
    def voters(self) -> tuple[PeerAddress, ...]:
        """The members that vote in the current round."""
        return tuple(peer for peer in self.peers if peer.power)

    def others(self, me: str) -> tuple[PeerAddress, ...]:
        """Return all members except ``me``."""
        return tuple(peer for peer in self.peers if peer.name != me)

    def get(self, name: str) -> PeerAddress | None:
        """Return the member with this name, or None."""
        return next((peer for peer in self.peers if peer.name == name), None)
