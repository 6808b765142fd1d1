"""The replicated state of the round protocol: everything that the ledger has decided so far.

All structs are immutable and have one canonical encoding, whose digest is the application hash.
Their field order must therefore not change. The state contains no block height, block time,
proposer or clock reading. Tuples of members are sorted by name.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Set
from contextlib import suppress
from enum import StrEnum
from functools import reduce, wraps
from operator import attrgetter, or_
from typing import Annotated, Any

from msgspec import Meta
from msgspec.structs import asdict, replace

from torchbft.primitives import formats
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.features import cached
from torchbft.primitives.runspec import LATEST_VERSION, Hex20OrNone, RunSpec
from torchbft.primitives.wire import Bytes32, Count, Name, Wire, decode, encode
from torchbft.protocols.round.ledger.assignment import Assignment, Cursor, genesis_beacon, pass_key
from torchbft.protocols.round.ledger.changes import Change
from torchbft.protocols.round.ledger.messages import (
    FEATURE_FORMATS,
    Statement,
    decode_bitmap,
    parse,
)

MAX_STATE_BYTES = 64 * 1024 * 1024
"""Enough for 320 members × 3 rounds × 7 slots × 2 statements of the largest size."""

MAX_GENESIS_BYTES = 256 * 1024
"""Enough for 320 members with the longest names and addresses."""

MAX_TXS_PER_SLOT = 2
"""Two different statements in a slot prove equivocation. A third would be spam."""

CACHED_STATES = 4
"""Entries of ``cache_by_identity``: the previous and current round, before and after a block."""


class RoundPhase(StrEnum):
    """What the ledger is collecting for the current round, in chronological order."""

    READY = "ready"
    COMMIT = "commit"
    REVEAL = "open"
    ATTEST = "attest"
    ROOT = "root"
    """Only at the end of a run: the root of the last decided round is still unsigned."""
    FINISHED = "finished"


class RoundVerdict(StrEnum):
    """Whether a round has ended, and how."""

    PENDING = "pending"
    DECIDED = "fixed"
    VOID = "void"


class RoundMember(Wire, frozen=True):
    """A member's voting key, power and roles, frozen when a round opens."""

    name: Name
    voting: Bytes32
    power: Count
    contributor: bool
    validator: bool


class LedgerMember(Wire, frozen=True):
    """A member's record, as of the last round that ended.

    A removed member keeps its record, without roles: its name and keys stay reserved, and evidence
    against it stays valid.

    Attributes:
        since: The first round of the current voting key.
        left: Whether the member was removed.
        credit: The number of its accepted updates.
        absent: The number of consecutive decided rounds without an accepted update from it.
        inactive: Whether windows no longer wait for it. See ``liveness``.
        inactive_count: How often it has been marked inactive. See ``liveness``.
        recovery_rounds: Consecutive rounds in which it took part while inactive.
        ledger_id: Its CometBFT node id, as in the run file.
        ledger_port: Its CometBFT port, as in the run file.
    """

    name: Name
    identity: Bytes32
    voting: Bytes32
    power: Count
    contributor: bool
    validator: bool
    host: str = ""
    port: Count = 0
    since: Count = 0
    left: bool = False
    credit: Count = 0
    absent: Count = 0
    inactive: bool = False
    inactive_count: Count = 0
    recovery_rounds: Count = 0
    convicted: bool = False
    ledger_id: Hex20OrNone = ""
    ledger_port: Count = 0


class RetiredKey(Wire, frozen=True):
    """A former voting key, in force from round ``first`` to round ``last`` inclusive."""

    name: Name
    voting: Bytes32
    first: Count
    last: Count


class Slot(Wire, frozen=True):
    """The transactions of one author in one slot: one, or two that differ.

    Attributes:
        kind: The name of the slot, ``Statement.slot``.
        late: Whether the first transaction arrived after its window had closed.
    """

    kind: str
    author: Name
    late: bool
    txs: tuple[bytes, ...]

    @property
    def statement(self) -> Statement:
        """The first statement, which is the one that counts."""
        return parse(self.txs[0]).statement


class PayloadRef(Wire, frozen=True):
    """Identifies a revealed payload. Peers fetch it by its root and check its length."""

    author: Name
    payload_root: Bytes32
    payload_length: Count
    trace_root: Bytes32


class LedgerSummary(Wire, frozen=True):
    """The ledger's part of ``AgreedState`` after a round, frozen when the round is decided."""

    epoch: Count
    pass_index: Count
    cursor: Count
    membership_digest: Bytes32
    credit_digest: Bytes32


class RoundState(Wire, frozen=True):
    """One round: the parameters frozen when it opened, and what has been recorded since.

    Attributes:
        f: The number of Byzantine contributors tolerated.
        m_min: The fewest accepted updates with which the round counts.
        expected: The contributors that its windows wait for.
        assignments: Each contributor's samples. Empty if members use private data.
        slots: The recorded statements, sorted by slot name and author.
        reached_reveal: Whether the commit window closed with enough commitments.
        revealed: The payloads to attest. Set when the reveal window closes.
        accepted: The payloads to aggregate. Set when the round is decided.
        reason: Why the round is void. This text is part of the hashed state.
        root: The signed root, once its certificate is on the ledger.
        agreed: Set when the round is decided.
        members_before: The member records before the decision, to roll back if votes void it.
        banned: Members convicted while this round was current. Nobody waits for them.
        proven_faulty: How many of the jury transferable evidence excluded from ``accepted``.
    """

    number: Count
    epoch: Count
    members: tuple[RoundMember, ...]
    f: Count
    m_min: Count
    expected: tuple[Name, ...]
    assignments: tuple[tuple[Name, Assignment], ...]
    slots: tuple[Slot, ...] = ()
    reached_reveal: bool = False
    revealed: tuple[PayloadRef, ...] = ()
    accepted: tuple[PayloadRef, ...] = ()
    verdict: str = RoundVerdict.PENDING
    reason: str = ""
    root: bytes = b""
    agreed: LedgerSummary | None = None
    members_before: tuple[LedgerMember, ...] = ()
    banned: tuple[Name, ...] = ()
    proven_faulty: Count = 0

    def member(self, name: str) -> RoundMember | None:
        """Return the member of this round with that name, if any."""
        return find_member(self.members, name)

    def members_at(self, bitmap: bytes) -> list[RoundMember]:
        """Return the members that a bitmap selects, or none if it does not fit this round."""
        return [self.members[index] for index in decode_bitmap(bitmap, len(self.members)) or ()]

    def slot(self, kind: str, author: str) -> Slot | None:
        """Return an author's slot of that name, if it is filled."""
        return find_slot(self.slots, kind, author)

    def of_kind(self, kind: str) -> tuple[Slot, ...]:
        """Return all filled slots of that name."""
        return tuple(slot for slot in self.slots if slot.kind == kind)

    def authors(self, kind: str) -> set[str]:
        """Return the members that filled a slot, on time or late."""
        return {slot.author for slot in self.slots if slot.kind == kind}

    def timely_authors(self, kind: str) -> set[str]:
        """Return the members that filled a slot before its window closed."""
        return {slot.author for slot in self.slots if slot.kind == kind and not slot.late}

    def power(self, names: Set[str]) -> int:
        """Return the combined voting power of these members."""
        return sum(member.power for member in self.validators if member.name in names)

    def is_quorum(self, names: Set[str]) -> bool:
        """Return whether these members hold a quorum of the voting power."""
        return self.power(names) >= self.voting.quorum

    @property
    def contributors(self) -> tuple[RoundMember, ...]:
        """The members that train."""
        return tuple(member for member in self.members if member.contributor)

    @property
    def validators(self) -> tuple[RoundMember, ...]:
        """The members that vote."""
        return _validators(self)

    @property
    def voting(self) -> FaultModel:
        """The validators' fault model, in units of voting power."""
        return _voting(self)

    @property
    def contributor_quorum(self) -> int:
        """The number of contributors, n - f, that can be relied on to take part."""
        return max(len(self.contributors) - self.f, 1)

    @property
    def f_accepted(self) -> int:
        """How many accepted updates may still be Byzantine: the f of the aggregation rule."""
        return max(self.f - self.proven_faulty, 0)

    @property
    def awaits_root(self) -> bool:
        """Whether the round is decided and its root is neither signed nor voted void."""
        return self.verdict == RoundVerdict.DECIDED and not self.root


class MemberConfig(Wire, frozen=True):
    """A founding member, as the run file lists it."""

    name: Name
    identity: Bytes32
    voting: Bytes32
    power: Count
    contributor: bool
    validator: bool
    host: str = ""
    port: Count = 0
    ledger_id: Hex20OrNone = ""
    ledger_port: Count = 0


class GenesisConfig(Wire, frozen=True):
    """The parameters that the application starts from. All come from the signed run file.

    Attributes:
        f: The number of Byzantine contributors to tolerate.
        samples: The size of the dataset.
        samples_per_slice: The number of samples that a contributor trains on per round.
        assigned: Whether the ledger assigns samples, as opposed to members using private data.
        rule: The aggregation rule, whose minimum input count membership changes must respect.
            Empty disables that check.
    """

    run_id: Bytes32
    genesis_seed: Bytes32
    members: tuple[MemberConfig, ...]
    f: Count
    m_min: Count
    samples: Count
    samples_per_slice: Count
    rounds: Count
    assigned: bool
    rule: str = ""

    @property
    def version(self) -> int:
        """The version of the run file, which selects the ledger's rules."""
        return 1

    @property
    def format(self) -> formats.Format:
        """What the run's format version has."""
        return formats.of(self.version)

    def with_version(self, version: int) -> GenesisConfig:
        """Return this genesis for a run file of the given version."""
        fields = {name: getattr(self, name) for name in GenesisConfig.__struct_fields__}
        if not formats.of(version).has_extensions:
            return GenesisConfig(**fields)
        return VersionedGenesis(**fields, run_version=version)

    @classmethod
    def from_run(cls, run: RunSpec) -> GenesisConfig:
        """Return the genesis of a validated run file."""
        training = run.training
        genesis = GenesisConfig(
            run_id=run.run_id,
            genesis_seed=bytes.fromhex(run.seed),
            members=tuple(
                MemberConfig(
                    member.name,
                    bytes.fromhex(member.identity),
                    bytes.fromhex(member.voting),
                    member.power,
                    member.contributor,
                    member.validator,
                    member.host,
                    member.port,
                    member.ledger_id,
                    member.ledger_port,
                )
                for member in run.members
            ),
            f=run.contributor_faults.f,
            m_min=run.m_min,
            samples=run.data.samples,
            samples_per_slice=training.inner_steps * training.accumulate * training.batch_size,
            rounds=training.rounds // run.rounds_per_ledger_round,
            assigned=run.data.mode == "assigned",
            rule=run.aggregation.rule,
        ).with_version(run.version)
        features = tuple(one for rules in FEATURE_FORMATS.parts(run) for one in rules.from_run(run))
        return FeaturedGenesis(**asdict(genesis), features=features) if features else genesis

    def config_error(self) -> str | None:
        """Return why no run can start from this genesis, or None."""
        names = [member.name for member in self.members]
        n = sum(member.contributor for member in self.members)
        if names != sorted(set(names)):
            return f"member names must be unique and sorted, got {names}"
        if n <= 3 * self.f:
            return f"f={self.f} needs more than {3 * self.f} contributors, got {n}"
        if not any(member.power for member in self.members if member.validator):
            return "at least one validator must have voting power"
        if not 1 <= self.m_min <= n - self.f:
            return f"m_min must be between 1 and n - f = {n - self.f}, got {self.m_min}"
        if self.assigned and not (self.samples and self.samples_per_slice):
            return "assigned data needs at least 1 sample in the dataset and per round, got 0"
        return None if self.rounds else "rounds must be at least 1, got 0"


class VersionedGenesis(GenesisConfig, frozen=True):
    """The genesis from version 2 on. Version 1 keeps the encoding without this field."""

    run_version: Annotated[int, Meta(ge=2, le=LATEST_VERSION)] = 2

    @property
    def version(self) -> int:
        """The version of the run file, which selects the ledger's rules."""
        return self.run_version


class FeaturedGenesis[S](VersionedGenesis, frozen=True):
    """The genesis of a run with optional features. Other runs keep the encoding without them."""

    features: tuple[S, ...] = ()


class SignedRoot(Wire, frozen=True):
    """The root of the model state after a round, signed by a quorum."""

    round: Count
    root: Bytes32


class LedgerState(Wire, frozen=True):
    """The whole replicated state.

    Attributes:
        phase: The ``RoundPhase`` of the current round.
        current: The most recently opened round.
        previous: The round before it. Older rounds are not kept.
        early: Statements for the next round that arrived before it opened.
        beacons: The randomness of the current round and the next two. The last is empty until the
            reveal window closes.
        cursor: The next samples to assign.
        requeue: Assignments whose update was not accepted, to be handed out again.
        void_streak: The number of consecutive void rounds.
        signed: The newest root with a certificate on the ledger. None means the initial state.
        passed: Membership changes that reached a quorum, applied when the current round ends.
        retired: Former voting keys.
    """

    genesis: GenesisConfig
    phase: str
    epoch: Count
    members: tuple[LedgerMember, ...]
    current: RoundState
    previous: RoundState | None
    early: tuple[Slot, ...]
    beacons: tuple[bytes, bytes, bytes]
    cursor: Cursor
    requeue: tuple[Assignment, ...]
    void_streak: Count
    signed: SignedRoot | None
    passed: tuple[Change, ...] = ()
    retired: tuple[RetiredKey, ...] = ()

    def digest(self) -> bytes:
        """Return the digest of the canonical encoding."""
        return state_digest(encode(self))

    @property
    def rounds(self) -> tuple[RoundState, ...]:
        """The previous round, if there is one, and the current round."""
        return (self.current,) if self.previous is None else (self.previous, self.current)

    @property
    def unsigned_round(self) -> RoundState | None:
        """The decided round whose root certificate is not on the ledger yet, if any."""
        return next((known for known in self.rounds if known.awaits_root), None)

    def round_of(self, number: int) -> RoundState | None:
        """Return the round with this number if it is the current or the previous one."""
        if number == self.current.number:
            return self.current
        if self.previous is not None and number == self.previous.number:
            return self.previous
        return None

    def with_round(self, updated: RoundState) -> LedgerState:
        """Return the state with its current or previous round replaced."""
        if updated.number == self.current.number:
            return replace(self, current=updated)
        return replace(self, previous=updated)

    def epoch_of(self, number: int) -> int:
        """Return the epoch that statements for a round must name."""
        known = self.round_of(number)
        return self.epoch if known is None else known.epoch

    def slots_of(self, number: int) -> tuple[Slot, ...]:
        """Return the recorded statements of the previous, current or next round."""
        known = self.round_of(number)
        return self.early if known is None else known.slots

    def members_of(self, number: int) -> tuple[RoundMember, ...]:
        """Return the members of the previous, current or next round, and none for any other.

        The next round's members are provisional until it opens.
        """
        known = self.round_of(number)
        if known is not None:
            return known.members
        return next_round_members(self.members) if number == self.current.number + 1 else ()

    def member(self, name: str) -> LedgerMember | None:
        """Return the record of a present or former member."""
        return find_member(self.members, name)

    def keys_of(self, name: str) -> tuple[tuple[bytes, int, int | None], ...]:
        """Return each voting key that a member has or had, with its first and last round."""
        now = [(m.voting, m.since, None) for m in self.members if m.name == name and not m.left]
        return (*now, *((k.voting, k.first, k.last) for k in self.retired if k.name == name))


class CountedRounds(Wire, frozen=True, tag="counted"):
    """The number of rounds that were decided and not made void afterwards."""

    rounds: Count = 0


class StopVoters(Wire, frozen=True, tag="stop"):
    """The members that have voted to stop the run, sorted."""

    names: tuple[Name, ...] = ()


class SecretHashes(Wire, frozen=True, tag="secrets"):
    """The hashes of the secrets for a round, by author, until they are opened. See ``draws``."""

    is_pending: bool = False
    round: Count = 0
    hashes: tuple[tuple[Name, bytes], ...] = ()


class Jury(Wire, frozen=True):
    """The contributors that count in the rounds from ``since`` on. See ``jury``.

    Attributes:
        f: How many of ``members`` may be Byzantine.
        uncounted: The other contributors, of which any number may be.
    """

    since: Count
    members: tuple[Name, ...]
    f: Count
    uncounted: tuple[Name, ...] = ()

    @property
    def quorum(self) -> int:
        """The number of members, n - f, that can be relied on to take part."""
        return max(len(self.members) - self.f, 1)


class Juries(Wire, frozen=True, tag="juries"):
    """The juries that still have something to decide, oldest first."""

    held: tuple[Jury, ...] = ()


class Guest(Wire, frozen=True):
    """A member that got its seat without a vote. See ``membership.guests``.

    Attributes:
        has_arrived: Whether it has ever committed.
        missed: The consecutive rounds that it has missed.
        failed: The recent void rounds in which it delivered no update.
    """

    name: Name
    has_arrived: bool = False
    missed: Count = 0
    failed: Count = 0


class Guests(Wire, frozen=True, tag="guests"):
    """The guests in order of admission, and the sorted identity keys that were voted out."""

    seated: tuple[Guest, ...] = ()
    barred: tuple[Bytes32, ...] = ()


class DecidedStart(Wire, frozen=True, tag="start"):
    """The first initial model that an honest member is known to have chosen, if there is one."""

    root: bytes = b""


CoreExtension = CountedRounds | StopVoters | SecretHashes | Juries | Guests | DecidedStart
"""To keep more state, add a tagged struct here or in a feature's rules. States without it keep
their encoding."""

_NAME, _PLACE = attrgetter("name"), attrgetter("kind", "author")


class ExtendedState[E](LedgerState, frozen=True):
    """The ledger state from version 2 on. Version 1 keeps the encoding without ``extensions``."""

    genesis: VersionedGenesis
    extensions: tuple[E, ...] = ()
    """At most one of each type, sorted by tag. One that was never set is left out."""


class FeaturedState[S, E](ExtendedState[E], frozen=True):
    """The ledger state of a run with optional features."""

    genesis: FeaturedGenesis[S]


def feature[W: Wire](source: LedgerState | GenesisConfig, kind: type[W]) -> W | None:
    """Return the settings of an optional feature, or None if the run does not enable it."""
    genesis = source.genesis if isinstance(source, LedgerState) else source
    held = genesis.features if isinstance(genesis, FeaturedGenesis) else ()
    return next((one for one in held if isinstance(one, kind)), None)


def extension[W: Wire](state: LedgerState, kind: type[W]) -> W:
    """Return the state's extension of a type, or that type's default."""
    held = state.extensions if isinstance(state, ExtendedState) else ()
    for one in held:
        if isinstance(one, kind):
            return one
    return kind()


def with_extension(state: LedgerState, value: Wire) -> LedgerState:
    """Return the state with ``value`` in place of its extension of that type."""
    assert isinstance(state, ExtendedState), "version 1 states have no extensions"
    others = [one for one in state.extensions if type(one) is not type(value)]
    ordered = sorted([*others, value], key=lambda one: str(one.__struct_config__.tag))
    return replace(state, extensions=tuple(ordered))


def state_digest(encoded: bytes) -> bytes:
    """Return ``LedgerState.digest`` for a state that is already encoded."""
    return sha256("round/state", encoded)


def find_slot(slots: tuple[Slot, ...], kind: str, author: str) -> Slot | None:
    """Return an author's slot of that name, if it is filled."""
    at = bisect_left(slots, (kind, author), key=_PLACE)
    return slots[at] if at < len(slots) and _PLACE(slots[at]) == (kind, author) else None


def find_member[M: (RoundMember, LedgerMember)](members: tuple[M, ...], name: str) -> M | None:
    """Return the member with that name, if any."""
    at = bisect_left(members, name, key=_NAME)
    return members[at] if at < len(members) and members[at].name == name else None


def with_tx(
    slots: tuple[Slot, ...], kind: str, author: str, tx: bytes, late: bool
) -> tuple[Slot, ...]:
    """Return the slots with a transaction added. A slot that was filled keeps its ``late`` flag."""
    old = find_slot(slots, kind, author)
    if old is not None:
        new = replace(old, txs=(*old.txs, tx))
        return tuple(new if slot is old else slot for slot in slots)
    at = bisect_left(slots, (kind, author), key=_PLACE)
    return (*slots[:at], Slot(kind, author, late, (tx,)), *slots[at:])


def cache_by_identity[W: Wire, R](function: Callable[[W], R]) -> Callable[[W], R]:
    """Cache a function of an immutable round or state for the most recent few objects.

    The cache is keyed by identity because hashing a round costs more than most queries. Each miss
    builds a new tuple, since another thread may be iterating over the old one.
    """
    cache: tuple[tuple[W, R], ...] = ()

    @wraps(function)
    def lookup(current: W) -> R:
        nonlocal cache
        for key, value in cache:
            if key is current:
                return value
        value = function(current)
        cache = ((current, value), *cache[: CACHED_STATES - 1])
        return value

    return lookup


@cache_by_identity
def _validators(current: RoundState) -> tuple[RoundMember, ...]:
    return tuple(member for member in current.members if member.validator)


@cache_by_identity
def _voting(current: RoundState) -> FaultModel:
    return FaultModel(sum(member.power for member in current.validators))


def ledger_summary(state: LedgerState) -> LedgerSummary:
    """Compute the ledger's part of ``AgreedState`` from the present state."""
    roster = [
        (m.name, m.identity, m.voting, m.power, m.contributor, m.validator, m.convicted)
        for m in state.members
        if not m.left
    ]
    credits = [(m.name, m.credit) for m in state.members]
    return LedgerSummary(
        state.epoch,
        state.cursor.pass_index,
        state.cursor.start,
        sha256("round/membership", encode(roster)),
        sha256("round/credit", encode(credits)),
    )


def genesis_state(genesis: GenesisConfig, first: int = 0) -> LedgerState:
    """Return the state before the first block, whose round has the number ``first``."""
    members = tuple(LedgerMember(**asdict(member)) for member in genesis.members)
    beacon = genesis_beacon(genesis.genesis_seed, genesis.run_id)
    state_class: type[LedgerState] = ExtendedState if genesis.format.has_extensions else LedgerState
    if isinstance(genesis, FeaturedGenesis):
        state_class = FeaturedState
    return state_class(
        genesis=genesis,
        phase=RoundPhase.READY,
        epoch=0,
        members=members,
        current=RoundState(first, 0, next_round_members(members), genesis.f, genesis.m_min, (), ()),
        previous=None,
        early=(),
        beacons=(beacon, sha256("round/beacon/fallback", beacon), b""),
        cursor=Cursor(pass_key(beacon, genesis.run_id, 0), 0, 0),
        requeue=(),
        void_streak=0,
        signed=None,
    )


def next_round_members(members: tuple[LedgerMember, ...]) -> tuple[RoundMember, ...]:
    """Return the members of a round that would open now.

    Convicted members are left out. If all validators are convicted they keep their votes, because
    no consensus engine can run without a validator.
    """
    validators = [m for m in members if m.validator]
    voters = {m.name for m in validators if not m.convicted} or {m.name for m in validators}
    return tuple(
        RoundMember(m.name, m.voting, m.power, m.contributor and not m.convicted, m.name in voters)
        for m in members
        if not m.left and (m.name in voters or not m.convicted)
    )


@cached
def _formats() -> tuple[tuple[type[GenesisConfig], ...], tuple[type[LedgerState], ...]]:
    """Return the types of a genesis and of a state, newest first."""
    found = FEATURE_FORMATS.parts()
    settings: Any = reduce(or_, (kind for rules in found for kind in rules.settings))
    extensions: Any = reduce(or_, (x for rules in found for x in rules.extensions), CoreExtension)
    return (
        (FeaturedGenesis[settings], VersionedGenesis, GenesisConfig),
        (FeaturedState[settings, extensions], ExtendedState[CoreExtension], LedgerState),
    )


def decode_genesis(data: bytes) -> GenesisConfig:
    """Decode a genesis of any version.

    Raises:
        DecodeError: If the bytes are not a genesis.
    """
    return _decode_any(data, _formats()[0], MAX_GENESIS_BYTES)


def _decode_any[R](data: bytes, formats: tuple[type[R], ...], limit: int) -> R:
    for newer in formats[:-1]:
        with suppress(DecodeError):
            return decode(data, newer, limit=limit)
    return decode(data, formats[-1], limit=limit)


def decode_state(data: bytes) -> LedgerState:
    """Decode a ledger state of any version, as found in a snapshot.

    Raises:
        DecodeError: If the bytes are not a state, or its genesis or phase is invalid.
    """
    state = _decode_any(data, _formats()[1], MAX_STATE_BYTES)
    if state.genesis.config_error() or state.phase not in set(RoundPhase):
        raise DecodeError("ledger state has an invalid genesis or phase")
    return state
