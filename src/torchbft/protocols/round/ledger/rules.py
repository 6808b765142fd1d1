"""How statements and optional features extend the transition function.

A feature runs only if the genesis lists its settings, so other runs keep their states and hashes.
See ``docs/protocol/round.md``, "Optional features".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, Flag, auto
from typing import Any

from torchbft.primitives import formats
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.features import Layer, cached
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger.assignment import Assignment
from torchbft.protocols.round.ledger.changes import Change
from torchbft.protocols.round.ledger.events import Event
from torchbft.protocols.round.ledger.messages import Statement
from torchbft.protocols.round.ledger.state import (
    FeaturedGenesis,
    GenesisConfig,
    LedgerState,
    PayloadRef,
    RoundMember,
    RoundState,
    cache_by_identity,
)

Assignments = tuple[tuple[str, Assignment], ...]

EvidenceChecks = Mapping[str, Callable[[Evidence, bytes], bool]]
"""For each fault, a function that tests whether evidence convicts the owner of a voting key."""

Step = tuple[LedgerState, list[Event]]
"""A new state, and the events on the way to it."""


class Role(Enum):
    """Which members may submit a statement as a transaction."""

    CONTRIBUTOR = "contributor"
    VALIDATOR = "validator"
    MEMBER = "member"
    NOBODY = "nobody"

    def includes(self, member: RoundMember) -> bool:
        """Return whether a member has this role."""
        if self is Role.CONTRIBUTOR:
            return member.contributor
        return member.validator if self is Role.VALIDATOR else self is Role.MEMBER


class CarryOver(Enum):
    """When a statement that arrived before its round opened is kept for that round.

    In every case its author must still have the same voting key.
    """

    IF_CONTRIBUTOR = auto()
    IF_VALIDATOR = auto()
    IF_SAME_MEMBERS = auto()
    """As ``IF_VALIDATOR``, and the member list is unchanged: the statement indexes into it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StatementKind:
    """The rules for one type of statement. The functions take the statement and the ledger state.

    Attributes:
        role: Who may submit it.
        needs: The flag that the run's format must have. None if every version accepts it.
        allows_convicted: Whether a convicted author may still submit it. This is for statements
            that the open round needs, since its quorum was frozen with that author in it.
        convicts: Whether two different statements in one slot convict their author.
        limit: How many slots of this kind an author may fill per round. None sets no limit beyond
            the number of distinct slots.
        tracked: Whether peers record its arrival and keep it for relaying. Must be False if an
            author can choose among many slots, or it could evict other members' statements.
        carry_over: When it is kept if it arrived before its round opened.
        is_late: Whether it is too late to have an effect on its round, which has opened.
        check: Returns why its content is invalid, or None. Runs before any signature is verified.
        verify: The same for expensive checks, which run after the author's signature is verified.
            Also takes the ``EvidenceChecks``.
        apply: Its immediate effect once it is recorded. None if it is only tallied at the end of
            the block.
    """

    role: Role
    needs: formats.Flag | None
    allows_convicted: bool
    convicts: bool
    limit: int | None
    tracked: bool
    carry_over: CarryOver
    is_late: Callable[[Any, LedgerState], bool]
    check: Callable[[Any, LedgerState], str | None] | None
    verify: Callable[[Any, LedgerState, EvidenceChecks], str | None] | None
    apply: Callable[[Any, LedgerState], Step] | None


def feature_statement(
    role: Role,
    check: Callable[[Any, LedgerState], str | None],
    apply: Callable[[Any, LedgerState], Step] | None = None,
    **columns: Any,
) -> StatementKind:
    """Return the row of a feature's statement. It never convicts, and no window waits for it."""
    is_contributors = role is Role.CONTRIBUTOR
    usual: dict[str, Any] = {
        "needs": formats.Format.has_extensions,
        "allows_convicted": False,
        "convicts": False,
        "limit": None,
        "tracked": False,
        "carry_over": CarryOver.IF_CONTRIBUTOR if is_contributors else CarryOver.IF_VALIDATOR,
        "is_late": lambda statement, state: False,
        "verify": None,
    }
    return StatementKind(role=role, check=check, apply=apply, **usual | columns)


class Right(Flag):
    """What a member has unless a ``Restriction`` denies it."""

    NONE = 0
    COUNTED = auto()
    """It is on the jury of a round that opens. Otherwise its updates are never aggregated."""
    AGGREGATED = auto()
    """Without this, its update stays in only where the round would have fewer than ``m_min``."""
    PAID = auto()
    JUDGE = auto()
    """It is drawn to check others' work. Without this it still scores, and fills a panel last."""
    WORK = auto()
    """It is given work that others train on."""


@dataclass(frozen=True, slots=True)
class Restriction:
    """One reason why a member lacks some rights.

    Attributes:
        status: One word for users, such as ``suspended``. For an update that is left out, it must
            be a ``ContributionOutcome``.
        reason: Why, as a clause about the member.
        since: The first round for whose work it is not paid.
    """

    name: str
    denies: Right
    status: str
    reason: str
    _: KW_ONLY
    since: int = 0


@dataclass(frozen=True, slots=True)
class AwaitedStatements:
    """The statements without which a round may not be aggregated or, if it is open, go on."""

    round: int
    slot: str
    authors: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FeatureRules:
    """A feature's part in the ledger. All hooks are pure.

    Attributes:
        settings: The tagged structs that it may add to the genesis. It always adds the first.
        from_run: Returns them for a run that enables it.
        extensions: The tagged structs that it may add to the state.
        order: Features with a lower one run first.
        follows_secrets: Whether the ledger follows the contributors' secrets; see ``draws``.
        on_events: Runs after a block's statements and after each phase rule, with the events since
            its last call, including those of the features before it.
        restrictions: Returns the members that lack a right, worst first. See ``standing``.
        awaited: Returns what the open round, or the one that waits for its root, needs first.
        dropped: Returns the authors of a round's accepted updates that the rule does not get.
        delays_stop: Returns whether a quorum of stop votes has to wait.
        is_busy: Returns whether the run must not finish yet.
        open_rounds: Returns the rounds whose juries still have something to decide.
        change_error: Returns why it forbids a membership change, or None.
        changes: Returns the membership changes that it wants if the round ends now.
        on_change: Runs for each change that is made, while the state still has the old members.
        has_workers: Whether a member that neither contributes nor validates has a use.
        has_light_members: Whether members that do not vote get aggregates instead of payloads.
        assign: Replaces the assignment of samples to the named contributors.
        steps: Returns each contributor's inner steps in a round, if they can differ.
        summary: Returns its entries of a node's ``status.json``.
        notice: Returns a line for the operator about an event, or nothing.
    """

    settings: tuple[type[Wire], ...]
    from_run: Callable[[RunSpec], Iterable[Wire]]
    extensions: tuple[type[Wire], ...] = ()
    statements: Mapping[type[Statement], StatementKind] = field(default_factory=dict)
    order: int = 100
    follows_secrets: bool = True
    on_events: Callable[[LedgerState, Sequence[Event]], Step] = lambda state, events: (state, [])
    restrictions: Callable[[LedgerState], Iterable[Restriction]] = lambda state: ()
    awaited: Callable[[LedgerState], AwaitedStatements | None] = lambda state: None
    dropped: Callable[[LedgerState, int], Iterable[str]] = lambda state, number: ()
    delays_stop: Callable[[LedgerState], bool] = lambda state: False
    is_busy: Callable[[LedgerState], bool] = lambda state: False
    open_rounds: Callable[[LedgerState], Iterable[int]] = lambda state: ()
    change_error: Callable[[LedgerState, Change], str | None] = lambda state, change: None
    changes: Callable[[LedgerState], Iterable[Change]] = lambda state: ()
    on_change: Callable[[LedgerState, Change], LedgerState] = lambda state, change: state
    has_workers: bool = False
    has_light_members: bool = False
    assign: Callable[[LedgerState, Sequence[str]], tuple[LedgerState, Assignments]] | None = None
    steps: Callable[[GenesisConfig, RoundState], Mapping[str, int]] = lambda genesis, known: {}
    summary: Callable[[LedgerState], Mapping[str, object]] = lambda state: {}
    notice: Callable[[object], str] = lambda event: ""


LEDGER_PARTS: Layer[FeatureRules] = Layer("ledger")


@cached
def all_rules() -> tuple[FeatureRules, ...]:
    """Return the rules of all features, in the order in which they run."""
    return tuple(sorted(LEDGER_PARTS.parts(), key=lambda rules: rules.order))


def enabled_rules(source: LedgerState | GenesisConfig) -> list[FeatureRules]:
    """Return the rules of the features that a run enables, in the order in which they run."""
    genesis = source.genesis if isinstance(source, LedgerState) else source
    if not isinstance(genesis, FeaturedGenesis):
        return []
    held = set(map(type, genesis.features))
    return [rules for rules in all_rules() if rules.settings[0] in held]


@cache_by_identity
def restrictions(state: LedgerState) -> tuple[Restriction, ...]:
    """Return what the features deny to whom, worst first."""
    return tuple(one for rules in enabled_rules(state) for one in rules.restrictions(state))


def lacking(state: LedgerState, right: Right) -> list[str]:
    """Return the members to which a feature denies a right, worst first."""
    return list(dict.fromkeys(one.name for one in restrictions(state) if right in one.denies))


def awaited_statements(state: LedgerState) -> AwaitedStatements | None:
    """Return what a feature waits for before the decided round may be aggregated, if anything."""
    return next(filter(None, (rules.awaited(state) for rules in enabled_rules(state))), None)


def aggregated_updates(state: LedgerState, decided: RoundState) -> tuple[PayloadRef, ...] | None:
    """Return the updates that a recent round's rule gets, or None while that is still open."""
    awaited = awaited_statements(state)
    if awaited is not None and awaited.round == decided.number:
        return None
    dropped = dropped_updates(state, decided.number)
    return tuple(item for item in decided.accepted if item.author not in dropped)


def dropped_updates(state: LedgerState, number: int) -> tuple[str, ...]:
    """Return the authors of the accepted updates that a recent round has kept from its rule."""
    return tuple(name for rules in enabled_rules(state) for name in rules.dropped(state, number))


def step_inputs(
    flags: formats.Format, decided: RoundState, kept: Sequence[PayloadRef]
) -> tuple[tuple[PayloadRef, ...], tuple[str, ...]]:
    """Return the payloads that a round's step takes, and the authors that it must leave out."""
    if not flags.checks_candidates:
        return tuple(kept), ()
    authors = {item.author for item in kept}
    left_out = [item for item in decided.accepted if item.author not in authors]
    payloads = sorted([*kept, *left_out], key=lambda item: item.author)
    return tuple(payloads), tuple(item.author for item in left_out)


@cache_by_identity
def has_light_members(state: LedgerState) -> bool:
    """Return whether members that do not vote get aggregates instead of payloads."""
    return any(rules.has_light_members for rules in enabled_rules(state))


def is_light(state: LedgerState, known: RoundState, name: str) -> bool:
    """Return whether a peer gets a round's aggregate instead of its payloads."""
    member = known.member(name)
    return has_light_members(state) and (member is None or not member.validator)


def steps_of(genesis: GenesisConfig, known: RoundState) -> dict[str, int]:
    """Return each contributor's inner steps in a round, or nothing if they are the run file's."""
    found = (rules.steps(genesis, known) for rules in enabled_rules(genesis))
    return {name: count for steps in found for name, count in steps.items()}
