"""Safety invariants of the round protocol, one per class, checked outside the code under test.

A checker observes what honest peers send, receive, persist and report to their hosts. It shares the
wire format, signature verification and event types with the protocol, but none of its rules.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field

from torchbft.primitives.effects import Effect
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import FinalizedBlock
from torchbft.protocols.peer import LEDGER, ROUND, TRANSACTION, BlockCommitted
from torchbft.protocols.round.ledger import events
from torchbft.protocols.round.ledger.messages import (
    Abstention,
    ParsedTx,
    Reveal,
    RootCertificate,
    RootVote,
    WindowTimeout,
    decode_bitmap,
    parse,
)
from torchbft.protocols.round.ledger.state import RoundMember
from torchbft.protocols.round.roles import interface
from torchbft.sim.pbft.invariants import Checker, try_decode_message
from torchbft.sim.runtime.validator_history import quorum_power, voting_power

CONTRIBUTIONS = ("commit", "open")
"""The slots of a contribution. Each has a window that window-timeout votes can close."""


def peer_message(message: bytes) -> object:
    """Decode a control message into a PBFT message or a statement, or None if it is neither."""
    kind, body = message[:1], message[1:]
    if kind == LEDGER:
        return try_decode_message(body)
    if kind not in (ROUND, TRANSACTION):
        return None
    try:
        return parse(body)
    except DecodeError:
        return None


def events_in(effect: Effect) -> tuple[object, ...]:
    """Return the ledger events of a finalized block, or nothing for any other effect."""
    return effect.events if isinstance(effect, BlockCommitted) else ()


def statements_in(finalized: FinalizedBlock) -> list[ParsedTx]:
    """Return the statements of a block, in order."""
    read = [peer_message(TRANSACTION + tx) for tx in finalized.block.txs]
    return [message for message in read if isinstance(message, ParsedTx)]


class OneStatementPerSlot(Checker):
    """An honest peer never signs two different statements or root votes for one slot of a round.

    This holds across restarts.
    """

    def __init__(self) -> None:
        super().__init__()
        self._signed: dict[tuple[PeerId, int, str], bytes] = {}

    def on_message(self, peer: PeerId, message: object) -> None:
        """Compare a peer's statement with its first one for that slot."""
        if not isinstance(message, ParsedTx) or message.statement.author != peer:
            return
        number = message.statement.round
        if self._signed.setdefault((peer, number, message.slot), message.body) != message.body:
            self.violations.append(f"{peer} signed twice: {message.slot} of round {number}")


class RevealsAfterCommitWindow(Checker):
    """An honest peer reveals only after it has finalized the block that closes the commit window.

    Args:
        is_closed: Returns whether a peer's ledger has closed the commit window of a round.
    """

    def __init__(self, is_closed: Callable[[PeerId, int], bool]) -> None:
        super().__init__()
        self._is_closed = is_closed

    def on_message(self, peer: PeerId, message: object) -> None:
        """Check the time of a peer's own reveal."""
        statement = message.statement if isinstance(message, ParsedTx) else None
        is_own = isinstance(statement, Reveal) and statement.author == peer
        if statement is not None and is_own and not self._is_closed(peer, statement.round):
            self.violations.append(f"{peer} reveals in round {statement.round} too early")


class OneSetPerRound(Checker):
    """All honest peers report the same accepted set, or the same void reason, for each round.

    Attributes:
        decided: The accepted authors of each decided round.
        void: The reason of each void round.
    """

    def __init__(self) -> None:
        super().__init__()
        self._first: dict[tuple[int, str], bytes] = {}
        self.decided: dict[int, tuple[str, ...]] = {}
        self.void: dict[int, str] = {}

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Record each round's outcome and compare it with the first report."""
        for event in events_in(effect):
            if isinstance(event, events.RoundDecided):
                self.decided[event.round] = tuple(item.author for item in event.accepted)
                self._compare(peer, event.round, "accepted", encode(event.accepted))
            elif isinstance(event, events.RoundVoid):
                self.void[event.round] = event.reason
                self._compare(peer, event.round, "void", event.reason.encode())

    def _compare(self, peer: PeerId, number: int, what: str, outcome: bytes) -> None:
        if self._first.setdefault((number, what), outcome) != outcome:
            self.violations.append(f"{peer} reports a different outcome of round {number}: {what}")


class HaltsAfterVoidRounds(Checker):
    """With at most f Byzantine peers, an honest peer halts for only two reasons.

    Either ``ROUNDS`` consecutive rounds were void, or the run ended without a signed root.
    """

    ROUNDS = 5

    def __init__(self) -> None:
        super().__init__()
        self._void: set[int] = set()
        self._signed = False
        self.ended_untrained = False

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Track void rounds and check each halt."""
        for event in events_in(effect):
            if isinstance(event, events.RoundVoid):
                self._void.add(event.round)
            self._signed |= isinstance(event, events.RootSigned)
            self.ended_untrained |= isinstance(event, events.RunFinished) and not self._signed
        if isinstance(effect, interface.Halt) and not self.ended_untrained:
            last = max(self._void, default=0)
            if not self._void.issuperset(range(last - self.ROUNDS + 1, last + 1)):
                self.violations.append(f"{peer} halted: {effect.reason}")


class OneRootPerRound(Checker):
    """All honest peers see the same signed root for each round."""

    def __init__(self) -> None:
        super().__init__()
        self.roots: dict[int, bytes] = {}

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Compare each signed root with the first one reported for its round."""
        if isinstance(effect, interface.RootAgreed):
            self._compare(peer, effect.round, effect.root)
        for event in events_in(effect):
            if isinstance(event, events.RootSigned):
                self._compare(peer, event.round, event.root)

    def _compare(self, peer: PeerId, number: int, root: bytes) -> None:
        if self.roots.setdefault(number, root) != root:
            self.violations.append(f"{peer} sees a different signed root of round {number}")


class RootsAreComputed(Checker):
    """Honest validators computed every signed root, with at least quorum minus Byzantine power.

    Args:
        members: Returns the members of a round.
        byzantine: The Byzantine peers.
    """

    def __init__(
        self, members: Callable[[int], Sequence[RoundMember]], byzantine: Iterable[PeerId]
    ) -> None:
        super().__init__()
        self._members, self._byzantine = members, frozenset(byzantine)
        self._signers: dict[tuple[int, bytes], set[PeerId]] = {}

    def on_statement(self, peer: PeerId, statement: ParsedTx) -> None:
        """Record an honest peer's root vote."""
        vote = statement.statement
        if isinstance(vote, RootVote) and vote.author == peer:
            self._signers.setdefault((vote.round, vote.root), set()).add(peer)

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Check the honest power behind a root that a peer considers signed."""
        if isinstance(effect, interface.RootAgreed):
            signers = self._signers.get((effect.round, effect.root), set())
            members = self._members(effect.round)
            need, held = (
                quorum_power(members) - voting_power(members, self._byzantine),
                voting_power(members, signers),
            )
            if held < need:
                self.violations.append(
                    f"{peer} counts a root of round {effect.round} as signed that"
                    f" {held} honest peers signed, not {need}"
                )


class TrainsFromSignedRoots(Checker):
    """An honest peer trains only from the initial state or from a root that a quorum signed."""

    def __init__(self, start: bytes) -> None:
        super().__init__()
        self._signed = {start}

    def allow(self, start: bytes) -> None:
        """Take note of an initial model that the peers have agreed on."""
        self._signed.add(start)

    def on_block(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Record the roots that the block certifies."""
        for message in statements_in(finalized):
            if isinstance(message.statement, RootCertificate):
                self._signed.add(message.statement.root)

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Record agreed roots and check each start of training."""
        if isinstance(effect, interface.RootAgreed):
            self._signed.add(effect.root)
        if isinstance(effect, interface.StartTraining) and effect.from_root not in self._signed:
            self.violations.append(f"{peer} trains round {effect.round} from an unsigned root")


class AcceptedPayloadsAreHeld(Checker):
    """When a round is decided, each accepted payload is stored by at least one honest peer."""

    def __init__(self, honest: Iterable[PeerId], holders: Callable[[bytes], Iterable[str]]) -> None:
        super().__init__()
        self._honest, self._holders = frozenset(honest), holders

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Check the holders of each payload of a decided round."""
        for event in events_in(effect):
            if isinstance(event, events.RoundDecided):
                for item in event.accepted:
                    if self._honest.isdisjoint(self._holders(item.payload_root)):
                        self.violations.append(
                            f"no honest peer holds {item.author}'s payload of round {event.round}"
                        )


class RuleToleratesAttackers(Checker):
    """The aggregation rule never runs with a smaller f than the attackers among its inputs."""

    def __init__(self, byzantine: Iterable[PeerId]) -> None:
        super().__init__()
        self._byzantine = frozenset(byzantine)

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Check each aggregation."""
        if isinstance(effect, interface.Advance):
            attackers = sum(item.author in self._byzantine for item in effect.accepted)
            what = f"round {effect.round} has {attackers} attackers, but the rule's f is {effect.f}"
            if attackers > effect.f and what not in self.violations:
                self.violations.append(what)


class HonestAreNotNamed(Checker):
    """No honest peer is named with evidence or convicted, unless it cannot answer its audit.

    Args:
        honest: The honest peers.
        switched_off: The peers that are away at the moment. They may lose an audit by silence.

    Attributes:
        named: The faults of each peer that was named with evidence.
        suspected: The faults of each peer that was suspected without evidence.
    """

    def __init__(self, honest: Iterable[PeerId], switched_off: Container[PeerId] = ()) -> None:
        super().__init__()
        self._honest = frozenset(honest)
        self._switched_off = switched_off
        self._forfeited: set[PeerId] = set()
        self.named: dict[PeerId, set[str]] = {}
        self.suspected: dict[PeerId, set[str]] = {}

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Record accusations, and check those with evidence and all convictions."""
        if isinstance(effect, interface.ReportFault):
            into = self.named if effect.named else self.suspected
            into.setdefault(effect.peer, set()).add(effect.fault)
            if effect.named:
                self._check(peer, effect.peer, effect.fault)
        for event in events_in(effect):
            if isinstance(event, events.Convicted):
                self._check(peer, event.peer, event.evidence.fault)

    def note_loss(self, name: PeerId) -> None:
        """Allow a peer that has lost its files to lose an audit, which it cannot answer."""
        self._forfeited.add(name)

    def _check(self, peer: PeerId, accused: PeerId, fault: str) -> None:
        if accused not in self._honest:
            return
        # Other peers may learn of the conviction after the accused has returned.
        was_away = accused in self._switched_off or accused in self._forfeited
        if fault == Fault.FAILED_AUDIT and was_away:
            self._forfeited.add(accused)
        else:
            self.violations.append(f"{peer} names {accused}, which is honest: {fault}")


@dataclass(slots=True)
class _Window:
    """What the checker knows about one commit or reveal window."""

    reached: dict[str, dict[PeerId, int]] = field(default_factory=dict)
    """For each author, the honest validators that received its item, and in which life."""
    voted_without: dict[str, set[PeerId]] = field(default_factory=dict)
    """For each author, the honest validators that voted to time out without knowing its item."""
    on_ledger: dict[str, Height] = field(default_factory=dict)
    """For each author, the height of its item."""
    abstained: dict[str, Height] = field(default_factory=dict)
    """For each author, the height of its abstention, which a timeout vote may list as an item."""
    timeout_votes: dict[str, tuple[Height, WindowTimeout]] = field(default_factory=dict)
    is_checked: bool = False


class TimelyItemsAreAccepted(Checker):
    """An honest item that arrived in time is accepted, even if timeout votes close its window.

    Every quorum contains honest validators with at least quorum minus Byzantine power. If an item
    reached more honest power than a quorum can leave out, then some voter in the quorum knew the
    item before it signed its list. Nothing is checked if the window closed early because all
    expected members were present.

    A validator knows an item if it received it without restarting before its vote, while its ledger
    was in the item's round or the one before.

    Args:
        members: Returns the members of a round, in order of name.
        honest: The honest peers.
        round_of: Returns the round that a peer's ledger is in.
    """

    def __init__(
        self,
        members: Callable[[int], Sequence[RoundMember]],
        honest: Iterable[PeerId],
        round_of: Callable[[PeerId], int],
    ) -> None:
        super().__init__()
        self._members, self._honest, self._round_of = members, frozenset(honest), round_of
        self._convicts: set[str] = set()
        self._windows: dict[tuple[int, str], _Window] = {}
        self._committed: dict[int, set[str]] = {}
        self._genuine: set[tuple[bytes, bytes]] = set()
        self._lives: dict[PeerId, int] = {}
        self._height = Height(0)
        self.windows_checked = 0
        """The number of windows that a quorum of timeout votes closed, and that were checked."""

    def _window(self, number: int, kind: str) -> _Window:
        return self._windows.setdefault((number, kind), _Window())

    def _life(self, peer: PeerId) -> int:
        return self._lives.get(peer, 0)

    def on_start(self, peer: PeerId) -> None:
        """Start a new life for the peer, in which it knows no earlier items."""
        self._lives[peer] = self._life(peer) + 1

    def on_receive(self, peer: PeerId, message: object) -> None:
        """Record that an honest item reached a validator."""
        if not isinstance(message, ParsedTx) or message.slot not in CONTRIBUTIONS:
            return
        if (message.body, message.signature) not in self._genuine:
            return
        number, current = message.statement.round, self._round_of(peer)
        if current <= number <= current + 1:
            reached = self._window(number, message.slot).reached
            reached.setdefault(message.statement.author, {})[peer] = self._life(peer)

    def on_message(self, peer: PeerId, message: object) -> None:
        """Record an honest peer's own item, or which items its timeout vote was cast without."""
        if not isinstance(message, ParsedTx) or message.statement.author != peer:
            return
        statement = message.statement
        if message.slot in CONTRIBUTIONS:
            self._genuine.add((message.body, message.signature))
            self._window(statement.round, message.slot).reached.setdefault(peer, {})[peer] = 0
        elif isinstance(statement, WindowTimeout):
            window = self._window(statement.round, statement.window)
            for author in self._honest:
                life = 0 if author == peer else self._life(peer)
                if window.reached.get(author, {}).get(peer) != life:
                    window.voted_without.setdefault(author, set()).add(peer)

    def on_block(self, peer: PeerId, finalized: FinalizedBlock) -> None:
        """Record the items, abstentions and timeout votes of the next block."""
        height = finalized.block.height
        if height != self._height + 1:
            return
        self._height = height
        for message in statements_in(finalized):
            statement = message.statement
            if message.slot in CONTRIBUTIONS:
                window = self._window(statement.round, message.slot)
                window.on_ledger.setdefault(statement.author, height)
            elif isinstance(statement, Abstention):
                self._window(statement.round, "commit").abstained.setdefault(
                    statement.author, height
                )
            elif isinstance(statement, WindowTimeout):
                window = self._window(statement.round, statement.window)
                window.timeout_votes.setdefault(statement.author, (height, statement))

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Check each window when it closes."""
        if not isinstance(effect, BlockCommitted):
            return
        for event in effect.events:
            if isinstance(event, events.CommitmentsClosed):
                self._committed.setdefault(event.round, set(event.authors))
                self._check_window(event.round, "commit", effect.height, set(event.authors))
            elif isinstance(event, events.Convicted):
                self._convicts.add(event.peer)
            elif isinstance(event, events.RevealsClosed):
                authors = {item.author for item in event.revealed}
                self._check_window(event.round, "open", effect.height, authors)
            elif isinstance(event, events.RoundVoid):
                kind = "open" if event.round in self._committed else "commit"
                self._check_window(event.round, kind, effect.height, None)

    def _check_window(
        self, number: int, kind: str, height: Height, authors: set[str] | None
    ) -> None:
        """Check a closed window. ``authors`` is None in a void round; the ledger's items count."""
        window = self._window(number, kind)
        if window.is_checked:
            return
        window.is_checked = True
        present = {author for author, at in window.on_ledger.items() if at <= height}
        timeout_votes = [vote for at, vote in window.timeout_votes.values() if at <= height]
        answered = present | {author for author, at in window.abstained.items() if at <= height}
        closed = {vote.author for vote in timeout_votes if self._is_valid(vote, answered)}
        members = self._members(number)
        if voting_power(members, closed) < quorum_power(members):
            return
        self.windows_checked += 1
        candidates = self._honest if kind == "commit" else self._committed[number] & self._honest
        for author in sorted(candidates - (present if authors is None else authors)):
            known = set(window.reached.get(author, ())) - window.voted_without.get(author, set())
            if voting_power(members, known) >= self._blocking_power(members):
                self.violations.append(f"{author}'s {kind} of round {number} was timely but lost")

    def _is_valid(self, vote: WindowTimeout, present: set[str]) -> bool:
        members = self._members(vote.round)
        listed = decode_bitmap(vote.authors, len(members))
        known_authors = present | self._convicts
        return listed is not None and all(members[index].name in known_authors for index in listed)

    def _blocking_power(self, members: Sequence[RoundMember]) -> int:
        """Return the least honest power that intersects every quorum."""
        honest = voting_power(members, self._honest)
        return honest - (quorum_power(members) - (voting_power(members) - honest)) + 1
