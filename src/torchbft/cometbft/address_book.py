"""Where the members' engines stand, as the ledger has its members now."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives import runspec
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round import state as rounds
from torchbft.protocols.round.state import LedgerState


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """A member's node (``host``, ``port``) and its engine beside it. ``power``: 0 if it does not
    vote. ``identity``: 64 hex digits."""

    name: PeerId
    ledger_id: str
    host: str
    port: int
    ledger_port: int
    power: int
    identity: str

    @property
    def ledger_address(self) -> tuple[str, int]:
        """Host and port of the engine, as ``runspec.Member`` has them."""
        return self.host, self.ledger_port or self.port + 1

    @property
    def dialable(self) -> bool:
        """Whether others can begin a connection; an engine does not start with an address that is
        none."""
        return bool(self.host) and 0 < self.ledger_address[1] <= runspec.MAX_PORT


def site_of(member: runspec.Member | rounds.LedgerMember, *, votes: bool) -> PeerAddress:
    """A member's site, from the run file or from the ledger."""
    identity = member.identity
    return PeerAddress(
        PeerId(member.name),
        member.ledger_id,
        member.host,
        member.port,
        member.ledger_port,
        member.power if votes else 0,
        identity if isinstance(identity, str) else identity.hex(),
    )


@dataclass(frozen=True, slots=True)
class AddressBook:
    """The members whose engines may connect with each other."""

    sites: tuple[PeerAddress, ...]

    @classmethod
    def of(cls, run: RunSpec) -> AddressBook:
        """All of the run file that run one."""
        return cls(tuple(site_of(m, votes=True) for m in run.validators))

    @classmethod
    def at(cls, state: LedgerState) -> AddressBook:
        """Members that vote or are to, but convicts; and whoever had a vote in the last two rounds:
        it may still have to sign."""
        last = (state.current, *((state.previous,) if state.previous is not None else ()))
        seated = {seat.name for round_ in last for seat in round_.validators}
        voters = {seat.name for seat in state.current.validators}
        return cls(
            tuple(
                site_of(m, votes=m.name in voters)
                for m in state.members
                if m.ledger_id
                and (m.name in seated or (m.validator and not (m.left or m.convicted)))
            )
        )

    @property
    def ids(self) -> frozenset[str]:
        """How CometBFT names these members."""
        return frozenset(site.ledger_id for site in self.sites)

    @property
    def faults(self) -> FaultModel:
        """Of the voters' power."""
        return FaultModel(sum(site.power for site in self.sites))

    @property
    def voters(self) -> tuple[PeerAddress, ...]:
        return tuple(site for site in self.sites if site.power)

    def others(self, me: str) -> tuple[PeerAddress, ...]:
        return tuple(site for site in self.sites if site.name != me)

    def site(self, name: str) -> PeerAddress | None:
        return next((site for site in self.sites if site.name == name), None)
