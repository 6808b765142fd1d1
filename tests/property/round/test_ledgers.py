"""Random adversarial ledgers: duplicates, equivocation, early and late statements, in any order.

The transition function is compared block by block with ``round_oracle``, an independent
implementation. Mutants are the negative controls: the comparison must detect each of them.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from round_oracle import Item, Oracle

from round_world import World
from torchbft.primitives.formats import LATEST_VERSION, Format
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import transition, validation
from torchbft.protocols.round.ledger.changes import Change, Remove, Rotate
from torchbft.protocols.round.ledger.kinds import KINDS, all_kinds
from torchbft.protocols.round.ledger.messages import PayloadStatus, VoidVote
from torchbft.protocols.round.ledger.outcomes import attestations_with_status
from torchbft.protocols.round.ledger.state import RoundPhase, decode_state
from torchbft.protocols.round.ledger.transition import apply_block

ROUNDS = 4
"""Few enough that some random ledgers reach the end, although void rounds are repeated."""
_CACHE: dict[tuple, bytes] = {}


def to_tx(world: World, item: Item) -> bytes:
    """Return the transaction of an oracle item. Signing is deterministic, so it is cached."""
    members = world.names_in(item[2])
    keys = tuple(world.key_of(name, item[2]).public for name in (item[1], *members))
    key = (members, keys, world.head(item[1], item[2]), repr(item))
    if key not in _CACHE:
        _CACHE[key] = _signed(world, item)
    return _CACHE[key]


def _signed(world: World, item: Item) -> bytes:
    kind, author, number, content = item
    if kind == "commit":
        return world.commit(author, number, content)
    if kind == "open":
        return world.open(author, number, content)
    if kind == "attest":
        return world.attest(author, number, dict(content), default=PayloadStatus.NONE)
    if kind.startswith("close"):
        return world.closing(author, number, kind.removeprefix("close-"), content)
    if kind == "void":
        return world.void(author, number)
    if kind == "ready":
        return world.ready(author, number)
    if kind.startswith("member:"):
        return world.vote(author, change_of(world, content), number)
    return world.rooted(author, number)


def change_of(world: World, change: tuple) -> Change:
    """Convert the oracle's form of a change to the real one."""
    kind, name = change[:2]
    if kind == "remove":
        return Remove(name)
    if kind == "rotate":
        return world.rotate(name, change[2])
    roles, power, tag = change[2:]
    fields = {"contributor": "c" in roles, "validator": "v" in roles, "power": power}
    return world.admit(name, tag, **fields)


def abstract(world: World, change: Change) -> tuple:
    """Convert a change to the oracle's form, looking up its tag by its key."""
    if isinstance(change, Remove):
        return ("remove", change.name)
    tag = tag_of(world, change.name, change.voting)
    if isinstance(change, Rotate):
        return ("rotate", change.name, tag)
    roles = "c" * change.contributor + "v" * change.validator
    return ("admit", change.name, roles, change.power, tag)


def tag_of(world: World, name: str, voting: bytes) -> str:
    return next(tag for tag in TAGS if world.new_key(name, tag).public == voting)


TAGS = ("", "/1", "/2")
CHANGES = (
    ("admit", "peer-8", "cv", 1, ""),
    ("admit", "peer-8", "v", 2, "/1"),
    ("admit", "peer-9", "c", 1, ""),
    ("admit", "peer-1", "cv", 1, "/1"),
    ("remove", "peer-1"),
    ("remove", "peer-9"),
    ("rotate", "peer-0", "/1"),
    ("rotate", "peer-2", "/2"),
)
"""Some of these conflict, and some are valid only after others."""


class Attest(dict):
    """A hashable mapping of payload statuses."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(sorted(self.items())))


def adversary(rng: random.Random, world: World) -> Iterator[list[Item]]:
    """Yield blocks that tend to make progress but are full of invalid and late statements."""
    names = world.names
    seen: list[Item] = []
    byzantine = rng.sample(names, rng.randint(0, len(names) // 3 + 1))
    away = rng.sample(names, rng.randint(0, len(names) // 3))
    voting = rng.random() < 0.3
    proposed = rng.sample(CHANGES, rng.choice((0, 0, 2, 5)))
    while True:
        state = world.state
        number = state.current.number
        names = tuple(sorted({*world.names, *(m.name for m in state.members)}))
        participation = rng.choice((0.15, 0.5, 0.9))
        block: list[Item] = []
        if state.unsigned_round is not None and rng.random() < 0.7:
            block.append(("rooted", rng.choice(names), state.unsigned_round.number, None))
        if state.unsigned_round is not None and voting and rng.random() < 0.2:
            some = rng.sample(names, rng.randint(1, len(names)))
            block += [("void", name, state.unsigned_round.number, None) for name in some]
        for name in names:
            if rng.random() < participation and (name not in away or number > 3):
                block.append(plausible(rng, world, name, number))
        for _ in range(rng.randint(0, 4)):
            other = max(number + rng.choice((-2, -1, -1, 0, 0, 0, 1, 1, 2)), 0)
            name = rng.choice(names)
            block.append(anything(rng, world, name, other, name in byzantine))
        if seen and rng.random() < 0.5:
            block.append(rng.choice(seen))
        for change in proposed:
            some = rng.sample(names, rng.randint(0, len(names)))
            block += [(f"member:{change}", name, number, change) for name in some]
        rng.shuffle(block)
        seen += block
        yield [restrict_to_members(world, item) for item in block]


def restrict_to_members(world: World, item: Item) -> Item:
    """Drop non-members from an item's bitmap or statuses, as signing it does."""
    kind, author, number, content = item
    members = world.names_in(number)
    if kind == "attest":
        return (kind, author, number, Attest({s: v for s, v in content.items() if s in members}))
    if kind.startswith("close-"):
        return (kind, author, number, tuple(name for name in content if name in members))
    return item


def plausible(rng: random.Random, world: World, name: str, number: int) -> Item:
    phase = world.state.phase
    if phase == RoundPhase.READY:
        return ("ready", name, number, None)
    if phase == RoundPhase.COMMIT:
        if rng.random() < 0.3:
            return timeout_vote(rng, world, name, number, "commit")
        return ("commit", name, number, b"")
    if phase == RoundPhase.REVEAL:
        if rng.random() < 0.3:
            return timeout_vote(rng, world, name, number, "open")
        return ("open", name, number, b"")
    held = {author: PayloadStatus.HELD for author in world.names_in(number)}
    return ("attest", name, number, Attest(held))


def timeout_vote(rng: random.Random, world: World, name: str, number: int, window: str) -> Item:
    known = world.state.round_of(number)
    here = [slot.author for slot in known.of_kind(window)] if known else []
    if rng.random() < 0.3:
        here = [author for author in world.names_in(number) if rng.random() < 0.5]
    return (f"close-{window}", name, number, tuple(sorted(here)))


def anything(rng: random.Random, world: World, name: str, number: int, is_byzantine: bool) -> Item:
    kind = rng.choice(("commit", "commit", "open", "open", "attest", "close"))
    if kind == "close":
        return timeout_vote(rng, world, name, number, rng.choice(("commit", "open")))
    if kind == "attest":
        members = world.names_in(number)
        statuses = {
            author: rng.choice((1, 1, 2, 3) if is_byzantine else (1,)) for author in members
        }
        return ("attest", name, number, Attest(statuses))
    return (kind, name, number, rng.choice((b"", b"", b"2", b"3") if is_byzantine else (b"",)))


def summary(world: World, ended: list[tuple[int, str, tuple[str, ...]]]) -> object:
    state = world.state
    return (
        state.current.number,
        state.phase,
        state.epoch,
        sorted(m.name for m in state.members if m.convicted),
        state.current.expected,
        [
            (s.name, (s.name, tag_of(world, s.name, s.voting)), s.power if s.validator else 0)
            for s in state.current.members
        ],
        (state.current.f, state.current.m_min),
        [abstract(world, change) for change in state.passed],
        ended,
    )


def record_endings(
    ended: list[tuple[int, str, tuple[str, ...]]], events: tuple[ev.Event, ...]
) -> None:
    for event in events:
        if isinstance(event, ev.RoundDecided):
            ended.append((event.round, "fixed", tuple(a.author for a in event.accepted)))
        if isinstance(event, ev.RoundVoid):
            ended[:] = [entry for entry in ended if entry[0] != event.round]
            ended.append((event.round, "void", ()))
            ended.sort()


def begin(
    n: int, m_min: int, version: int = LATEST_VERSION, rounds: int = ROUNDS
) -> tuple[World, Oracle]:
    f = (n - 1) // 3
    world = World(n, rounds=rounds, m_min=m_min, version=version)
    for change in CHANGES:
        if change[0] != "remove":
            world.new_key(change[1], change[-1])
    world.block(*(world.ready(name) for name in world.names))
    return world, Oracle(
        world.names, f, m_min, rounds, lambda change: encode(change_of(world, change)), version
    )


def play(
    n: int,
    m_min: int,
    seed: int,
    blocks: int = 40,
    version: int = LATEST_VERSION,
    rounds: int = ROUNDS,
) -> tuple[World, Oracle, list]:
    """Apply a random ledger with both implementations, and assert that they agree."""
    world, oracle = begin(n, m_min, version, rounds)
    ended: list[tuple[int, str, tuple[str, ...]]] = []
    made = []
    source = adversary(random.Random(seed), world)
    for _ in range(blocks):
        items = next(source)
        txs = [to_tx(world, item) for item in items]
        applied = world.block(*txs)
        taken = oracle.block(items)
        assert [r.code != transition.CODE_REJECTED for r in applied.results] == taken, items
        record_endings(ended, applied.events)
        mine = [e for e in ended if e[0] != world.state.current.number]
        theirs = oracle.summary()
        assert summary(world, mine) == theirs
        made.append(txs)
    return world, oracle, made


SETTING = st.sampled_from([(4, 3), (4, 1), (7, 5), (7, 2)])
VERSION = st.just(LATEST_VERSION) | st.integers(1, LATEST_VERSION)


@pytest.mark.parametrize(("n", "m_min"), [(4, 3), (4, 1), (7, 5), (7, 2)])
def test_the_transition_function_agrees_with_the_oracle(n: int, m_min: int) -> None:
    for seed, version in enumerate((LATEST_VERSION, LATEST_VERSION, LATEST_VERSION, 1)):
        play(n, m_min, seed, version=version)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(setting=SETTING, seed=st.integers(0, 2**32), version=VERSION)
def test_the_transition_function_agrees_with_the_oracle_for_any_seed(
    setting: tuple[int, int], seed: int, version: int
) -> None:
    play(*setting, seed, version=version)


def test_a_long_ledger_follows_the_backoff_of_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    long_ledger = partial(play, 4, 1, seed=2, blocks=150, rounds=30)
    long_ledger()
    long_ledger(version=6)
    monkeypatch.setattr(Format.expects_returning_members, "since", LATEST_VERSION + 1)
    with pytest.raises(AssertionError):
        long_ledger()


def test_an_early_vote_is_a_new_statement_after_a_conviction_shifts_its_bitmap(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    play(7, 5, 2506, blocks=15)
    monkeypatch.setattr(Oracle, "early_encoding", lambda self, item: item)  # compare by names
    assert _differs((7, 5), range(2506, 2507))


@pytest.mark.slow
def test_the_random_ledgers_reach_every_kind_of_event() -> None:
    """The generator produces decided and void rounds, convictions and inactive members."""
    found: set[str] = set()
    for seed in range(25):
        world, _, _ = play(4, 1 + 2 * (seed % 2), seed)
        kinds = {type(event).__name__ for event in world.events}
        inactive = {"inactive" for m in world.state.members if m.inactive_count}
        voted = {"voted" for e in world.events_of(ev.RoundVoid) if e.reason == "voted-void"}
        found |= kinds | inactive | voted
    assert found >= {
        "CommitmentsClosed",
        "Convicted",
        "RevealsClosed",
        "RootSigned",
        "RoundDecided",
        "RoundOpened",
        "RoundVoid",
        "RunFinished",
        "ChangePassed",
        "MembershipChanged",
        "inactive",
        "voted",
    }


@settings(max_examples=15, deadline=None)
@given(setting=SETTING, seed=st.integers(0, 2**32))
def test_snapshots_empty_blocks_and_rejected_transactions_change_nothing(
    setting: tuple[int, int], seed: int
) -> None:
    world, _, made = play(*setting, seed, blocks=15)
    other, _ = begin(*setting)
    state = other.state
    junk = [b"", b"junk", other.ready("peer-0"), other.commit("peer-1", 60)]
    for txs in made:
        state = decode_state(encode(state))
        state = apply_block(state, [junk[0], *txs, *junk[1:]]).state
        state = apply_block(apply_block(state, []).state, [junk[2]]).state
    assert state == world.state
    assert state.digest() == world.state.digest()


@settings(max_examples=15, deadline=None)
@given(setting=SETTING, seed=st.integers(0, 2**32), shuffle=st.randoms(use_true_random=False))
def test_the_order_of_compatible_transactions_changes_nothing(
    setting: tuple[int, int], seed: int, shuffle: random.Random
) -> None:
    world, _ = begin(*setting)
    source = adversary(random.Random(seed), world)
    state = world.state
    for _ in range(15):
        items = {item[:2]: item for item in next(source) if item[0] not in ("rooted", "void")}
        extra = [i for i in next(source) if i[0] == "rooted"][:1]
        txs = [to_tx(world, item) for item in [*items.values(), *extra]]
        shuffled = shuffle.sample(txs, len(txs))
        world.block(*txs)
        state = apply_block(state, shuffled).state
        assert state == world.state


def _differs(setting: tuple[int, int], seeds: range) -> bool:
    for seed in seeds:
        try:
            play(*setting, seed)
        except AssertionError, StopIteration:
            return True
    return False


def _all_timeout_voters(current: object, window: str) -> set[str]:
    return current.authors(f"close-{window}")


def _all_reveals(current: object) -> dict:
    return {s.author: s.statement for s in current.of_kind("open") if not s.late}


def _patch(name: str, value: object) -> Callable[[pytest.MonkeyPatch], None]:
    return lambda monkeypatch: monkeypatch.setattr(transition, name, value)


def _patch_kinds(*classes: type, **columns: object) -> Callable[[pytest.MonkeyPatch], None]:
    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        for cls in classes:
            monkeypatch.setitem(all_kinds(), cls, replace(KINDS[cls], **columns))

    return patch


MUTANTS = {
    "every timeout vote is valid": _patch("valid_timeout_voters", _all_timeout_voters),
    "equivocators stay in the set": _patch("equivocators", lambda current: frozenset()),
    "every reveal matches": _patch("matching_reveals", _all_reveals),
    "one holder suffices": _patch("is_attested", lambda *a: bool(attestations_with_status(*a))),
    "nothing is late": _patch_kinds(*KINDS, is_late=lambda statement, state: False),
    "duplicates are valid": lambda patch: patch.setattr(
        validation, "slot_conflict", lambda *_: None
    ),
    "nobody is convicted": _patch("_convict", lambda state: (state, [])),
    "no change passes": _patch("_tally_changes", lambda state: (state, [])),
    "no epoch ends": _patch("_apply_changes", lambda state: (state, [])),
    "votes do not void": _patch_kinds(VoidVote, apply=None),
}


RARE = ("one holder suffices", "every reveal matches")
"""Many ledgers are needed to expose these."""


@pytest.mark.parametrize(
    "mutant", [pytest.param(name, marks=[pytest.mark.slow] * (name in RARE)) for name in MUTANTS]
)
def test_the_oracle_detects_a_mutant(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MUTANTS[mutant](monkeypatch)
    assert _differs((4, 1), range(60))


def test_the_oracle_detects_closing_windows_within_a_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def one_by_one(world: World, *txs: bytes) -> transition.AppliedBlock:
        results, events = [], []
        for tx in txs:
            applied = apply_block(world.state, [tx])
            world.state = applied.state
            results += applied.results
            events += applied.events
        world.events += events
        return transition.AppliedBlock(world.state, tuple(results), tuple(events))

    monkeypatch.setattr(World, "block", one_by_one)
    assert _differs((4, 1), range(60))


# --- A censoring leader ---------------------------------------------------------------------------


def censored(rng: random.Random, listing: bool) -> bool:
    """Return whether a leader censored a commitment that all honest validators held in time.

    peer-3 is Byzantine: it votes to close at once, lists nothing, and orders the transactions. The
    others vote at their timeout, and list what they hold if ``listing`` is set.
    """
    world = World(4, rounds=2, m_min=1).start()
    honest = world.names[:3]
    held = honest if listing else ()
    items = [world.closing(name, 0, "commit", held) for name in honest]
    items += [world.closing("peer-3", 0, "commit", ()), world.commit("peer-3", 0)]
    items += [world.commit(name, 0) for name in honest]
    rng.shuffle(items)
    while items and not world.events_of(ev.CommitmentsClosed):
        size = rng.randint(1, 4)
        world.block(*items[:size])
        del items[:size]
    closed = world.events_of(ev.CommitmentsClosed)
    return not closed or not set(honest) <= set(closed[0].authors)


@settings(max_examples=60, deadline=None)
@given(rng=st.randoms(use_true_random=False))
def test_a_leader_cannot_censor_what_the_honest_validators_held(
    rng: random.Random,
) -> None:
    assert not censored(rng, listing=True)


def test_empty_timeout_votes_allow_censorship() -> None:
    assert any(censored(random.Random(seed), listing=False) for seed in range(20))


def test_counting_invalid_timeout_votes_allows_censorship(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transition, "valid_timeout_voters", _all_timeout_voters)
    assert any(censored(random.Random(seed), listing=True) for seed in range(20))
