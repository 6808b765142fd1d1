"""An independent, slow implementation of ``docs/protocol/round.md``.

It shares no code with the real transition function. An item is a statement as a tuple ``(kind,
author, round, content)``. A membership vote is ``("member:" + repr(change), author, round,
change)``, where the change is ``("admit", name, roles, power, tag)``, ``("remove", name)`` or
``("rotate", name, tag)``. A key is a pair of name and tag.

It knows each version's rules for these items. It has no abstentions, stop votes or features.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

Item = tuple[str, str, int, object]
ALLOWED_WHEN_CONVICTED = ("attest", "close-commit", "close-open", "rooted")
"""The kinds that a convicted member may still send."""


@dataclass(frozen=True)
class OracleMember:
    """A member's roles and key."""

    contributes: bool
    power: int
    """0 if it is not a validator."""
    key: tuple[str, str]


def quorum(power: int) -> int:
    return power - (power - 1) // 3


@dataclass
class OracleRound:
    """One round, with the items that arrived while it was next, current or previous."""

    number: int
    members: dict[str, OracleMember]
    """The members of this round."""
    f: int
    m_min: int
    expected: tuple[str, ...]
    phase: str = "commit"
    items: list[tuple[Item, str]] = field(default_factory=list)
    """Each with the phase at its arrival: early, ready, commit, open, attest or over."""
    verdict: str = ""
    accepted: tuple[str, ...] = ()
    certified: bool = False
    reached_reveal: bool = False

    def entries(self, kind: str, author: str) -> list[tuple[object, str]]:
        return [(i[3], when) for i, when in self.items if i[0] == kind and i[1] == author]

    def first(self, kind: str, author: str, in_time: tuple[str, ...]) -> object:
        entries = self.entries(kind, author)
        return entries[0][0] if entries and entries[0][1] in in_time else None

    @property
    def contributors(self) -> tuple[str, ...]:
        return tuple(sorted(name for name, one in self.members.items() if one.contributes))

    @property
    def voters(self) -> dict[tuple[str, str], int]:
        """Power by key."""
        return {one.key: one.power for one in self.members.values() if one.power}

    @property
    def quorum(self) -> int:
        return quorum(sum(self.voters.values()))

    def power(self, names: set[str]) -> int:
        return sum(self.members[name].power for name in names if name in self.members)

    def equivocated(self, author: str) -> bool:
        return any(len(self.entries(kind, author)) > 1 for kind in ("commit", "open", "attest"))


class Oracle:
    """Applies blocks. ``summary`` is what every correct implementation must agree on."""

    def __init__(
        self,
        names: tuple[str, ...],
        f: int,
        m_min: int,
        rounds: int,
        order: Callable[[tuple], object],
        version: int,
    ) -> None:
        """``order`` is the sort key for changes that pass together: their encoding."""
        self.order = order
        self.repeats_void_rounds = version >= 2
        self.changes_together = version >= 5
        self.forgives_absence = version >= 7
        self.rounds, self.first = rounds, (len(names), f, m_min)
        self.members = {name: OracleMember(True, 1, (name, "")) for name in names}
        self.keys = {(name, "") for name in names}
        self.passed: list[tuple[str, ...]] = []
        self.epoch = 0
        self.convicted: set[str] = set()
        self.history: list[OracleRound] = []
        self.early: list[tuple[Item, str]] = []
        self.early_encodings: list[object] = []
        self.inactive: dict[str, int] = {}
        self.inactive_count: dict[str, int] = {}
        self.recovered: dict[str, int] = {}
        self.open_next()

    @property
    def now(self) -> OracleRound:
        return self.history[-1]

    # Recording ------------------------------------------------------------------------------

    def is_valid(self, item: Item) -> bool:
        kind, author, number, _ = item
        if self.now.phase == "finished" or (number >= self.rounds and not self.repeats_void_rounds):
            return False
        if number not in (self.now.number - 1, self.now.number, self.now.number + 1) or number < 0:
            return False
        round_ = self.round_(number)
        who = (round_.members if round_ else self.active(self.members)).get(author)
        if who is None or not (who.contributes if kind in ("commit", "open") else who.power):
            return False
        if author in self.convicted and kind not in ALLOWED_WHEN_CONVICTED:
            return False
        if kind == "ready" and (self.now.phase != "ready" or number != self.now.number):
            return False
        if kind.startswith("member:") and not self.possible(item[3]):
            return False
        if kind in ("void", "rooted"):
            due = [p for p in self.history[-2:] if p.verdict == "fixed" and not p.certified]
            if not due or due[0].number != number:
                return False
        items = self.early if round_ is None else round_.items
        same = [i for i, _ in items if i[:2] == (kind, author)]
        if round_ is None:
            return len(same) < 2 and self.early_encoding(item) not in self.early_encodings
        return len(same) < 2 and item not in same

    def early_encoding(self, item: Item) -> object:
        """Return what identifies a statement for the next round.

        Bitmaps and statuses name members by position, and a conviction shifts the positions. The
        same names can then be another statement, and other names the same one.
        """
        kind, author, _, content = item
        names = sorted(self.active(self.members))
        if kind.startswith("close-"):
            return kind, author, {names.index(name) for name in content}, (len(names) + 7) // 8
        return (kind, author, [content.get(name) for name in names]) if kind == "attest" else item

    def round_(self, number: int) -> OracleRound | None:
        return next((p for p in self.history if p.number == number), None)

    # Membership ----------------------------------------------------------------------------

    def active(self, members: dict[str, OracleMember]) -> dict[str, OracleMember]:
        return {name: one for name, one in members.items() if name not in self.convicted}

    def apply_change(
        self, members: dict[str, OracleMember], keys: set[tuple[str, str]], change: tuple
    ) -> tuple[dict[str, OracleMember], set[tuple[str, str]]] | None:
        """Return the members and used keys after a change, or None if it is invalid in itself."""
        kind, name = change[:2]
        new = dict(members)
        if kind == "remove":
            if name not in members:
                return None
            del new[name]
        else:
            key = (name, change[-1])
            if (kind == "admit") == (name in members) or key in keys or name in self.convicted:
                return None
            keys = keys | {key}
            if kind == "admit":
                new[name] = OracleMember(
                    "c" in change[2], change[3] if "v" in change[2] else 0, key
                )
            else:
                new[name] = replace(members[name], key=key)
        return new, keys

    def can_work(self, members: dict[str, OracleMember]) -> bool:
        active = self.active(members).values()
        return any(p.power for p in active) and any(p.contributes for p in active)

    def all_changes(self) -> tuple[dict[str, OracleMember], set[tuple[str, str]]]:
        """Make the passed changes, however few members they leave."""
        plan = self.members, self.keys
        for change in self.passed:
            plan = self.apply_change(*plan, change) or plan
        return plan

    def plan(self) -> tuple[dict[str, OracleMember], set[tuple[str, str]]]:
        if self.changes_together and self.can_work(self.all_changes()[0]):
            return self.all_changes()
        plan = self.members, self.keys
        for change in self.passed:
            after = self.apply_change(*plan, change)
            if after is not None and self.can_work(after[0]):
                plan = after
        return plan

    def possible(self, change: tuple) -> bool:
        if change in self.passed:
            return False
        if self.changes_together:  # further votes may make up for what it takes away
            return self.apply_change(*self.all_changes(), change) is not None
        after = self.apply_change(*self.plan(), change)
        return after is not None and self.can_work(after[0])

    def count_votes(self) -> None:
        votes: dict[tuple, set[str]] = {}
        for (kind, author, _, change), when in self.now.items:
            if kind.startswith("member:") and when != "over":
                votes.setdefault(change, set()).add(author)
        for change in sorted(votes, key=self.order):
            if change not in self.passed and self.now.power(votes[change]) >= self.now.quorum:
                self.passed.append(change)

    def bounds(self, n: int) -> tuple[int, int]:
        first, f, m_min = self.first
        most = (n - 1) // 3
        f = most if f == (first - 1) // 3 else min(f, most)
        return f, (n - f if m_min == first - self.first[1] else min(m_min, n - f))

    def block(self, items: list[Item]) -> list[bool]:
        taken = []
        for item in items:
            taken.append(self.is_valid(item))
            if taken[-1]:
                self.take(item)
        self.convict()
        self.count_votes()
        while self.step():
            pass
        return taken

    def take(self, item: Item) -> None:
        kind, _, number, _ = item
        round_ = self.round_(number)
        if round_ is None:
            self.early.append((item, "early"))
            self.early_encodings.append(self.early_encoding(item))
            return
        when = round_.phase if round_ is self.now else "over"
        round_.items.append((item, "over" if when in ("root", "finished") else when))
        if kind == "rooted":
            round_.certified = True
        if kind == "void":
            voters = {i[1] for i, _ in round_.items if i[0] == "void"}
            if round_.power(voters) >= round_.quorum:
                round_.verdict = "voted"

    def convict(self) -> None:
        early = OracleRound(-1, {}, 0, 0, (), items=self.early)
        for round_ in [*self.history[-2:], early]:
            self.convicted |= {item[1] for item, _ in round_.items if round_.equivocated(item[1])}

    # Phase rules ----------------------------------------------------------------------------

    def step(self) -> bool:
        round_ = self.now
        before = self.history[-2] if len(self.history) > 1 else None
        if round_.phase in ("commit", "root"):
            voted = [p for p in self.history[-2:] if p.verdict == "voted" and p.accepted]
            if voted:
                return self.revoke(voted[0])
        if round_.phase == "ready":
            up = {item[1] for item, _ in round_.items if item[0] == "ready"}
            round_.phase = "commit" if round_.power(up) >= round_.quorum else "ready"
            return round_.phase == "commit"
        if round_.phase == "commit":
            if before is not None and before.verdict == "fixed" and not before.certified:
                return False
            return self.step_commit(round_)
        if round_.phase == "open":
            return self.step_reveal(round_)
        if round_.phase == "attest":
            return self.step_attest(round_)
        if round_.phase == "root" and round_.certified:
            round_.phase = "finished"
        return False

    def closed(self, round_: OracleRound, window: str, times: tuple[str, ...]) -> bool:
        counting = set()
        for name in round_.members:
            entries = round_.entries(f"close-{window}", name)
            listed = [who for who in entries[0][0] if who in round_.members] if entries else []
            if entries and all(
                who in self.convicted or round_.first(window, who, times) is not None
                for who in listed
            ):
                counting.add(name)
        return round_.power(counting) >= round_.quorum

    def step_commit(self, round_: OracleRound) -> bool:
        times = ("early", "ready", "commit")
        here = {n for n in round_.contributors if round_.first("commit", n, times) is not None}
        good = {n for n in here if not round_.equivocated(n)}
        all_here = {n for n in round_.expected if n not in self.convicted} <= here
        if not ((all_here and len(good) >= round_.m_min) or self.closed(round_, "commit", times)):
            return False
        if len(good) < round_.m_min:
            return self.end(round_, "void")
        round_.phase, round_.reached_reveal = "open", True
        return True

    def committers(self, round_: OracleRound) -> set[str]:
        times = ("early", "ready", "commit")
        here = {n for n in round_.contributors if round_.first("commit", n, times) is not None}
        return {n for n in here if not round_.equivocated(n)}

    def step_reveal(self, round_: OracleRound) -> bool:
        times = ("early", "ready", "commit", "open")
        good = self.committers(round_)
        here = {n for n in good if round_.first("open", n, times) is not None}
        all_here = {n for n in round_.expected if n in good - self.convicted} <= here
        matching = {n for n in here if self.reveal_matches(round_, n, times)}
        whole = here == good or (all_here and len(matching) >= round_.m_min)
        if not (whole or self.closed(round_, "open", times)):
            return False
        if len(matching) < round_.m_min:
            return self.end(round_, "void")
        round_.phase = "attest"
        round_.items.append((("fitting", "", round_.number, tuple(sorted(matching))), "attest"))
        return True

    def reveal_matches(self, round_: OracleRound, name: str, times: tuple[str, ...]) -> bool:
        return round_.first("open", name, times) == round_.first("commit", name, times)

    def step_attest(self, round_: OracleRound) -> bool:
        times = ("early", "ready", "commit", "open", "attest")
        votes = {n: round_.first("attest", n, times) for n in round_.members}
        votes = {n: vote for n, vote in votes.items() if vote is not None}
        if round_.power(set(votes)) < round_.quorum:
            return False
        matching = next(i[3] for i, _ in round_.items if i[0] == "fitting")
        f_votes = (sum(round_.voters.values()) - 1) // 3
        says = {n: {who for who, v in votes.items() if v.get(n) == 1} for n in matching}
        held = [n for n in matching if round_.power(says[n]) > f_votes]
        accepted = tuple(n for n in held if not round_.equivocated(n))
        if len(accepted) < round_.m_min:
            return self.end(round_, "void")
        round_.accepted = accepted
        return self.end(round_, "fixed")

    def end(self, round_: OracleRound, verdict: str) -> bool:
        round_.verdict = verdict
        counted = sum(bool(p.accepted) for p in self.history)
        if (counted if self.repeats_void_rounds else len(self.history)) < self.rounds:
            self.make_changes()
            self.open_next()
        else:
            round_.phase = "root" if verdict == "fixed" else "finished"
        return True

    def revoke(self, round_: OracleRound) -> bool:
        round_.accepted, round_.verdict = (), "void"
        return self.end(self.now, "void")

    def make_changes(self) -> None:
        before = self.members
        self.members, self.keys = self.plan()
        self.passed = []
        for name in before.keys() - self.members.keys():
            self.inactive.pop(name, None)
        for name in self.members.keys() - before.keys():
            self.recovered[name] = self.now.number

    # Expected members -----------------------------------------------------------------------

    def absent(self, name: str) -> int:
        """Count consecutive decided rounds without an accepted update since the last recovery."""
        count = 0
        for round_ in self.history:
            if round_.number <= self.recovered.get(name, -1):
                continue
            if round_.verdict == "fixed":
                count = 0 if name in round_.accepted else count + 1
        return count

    def took_part(self, round_: OracleRound, name: str) -> bool:
        here = bool(round_.entries("commit", name))
        return here and (not round_.reached_reveal or bool(round_.entries("open", name)))

    def open_next(self) -> None:
        if len(self.history) >= 2:
            if self.forgives_absence:
                for name in set(self.history[-2].accepted) - set(self.inactive):
                    self.inactive_count.pop(name, None)
            for name in sorted(self.inactive):
                done = [p for p in self.history[:-1] if p.number >= self.inactive[name] - 1]
                row = 0
                for round_ in done:
                    row = row + 1 if self.took_part(round_, name) else 0
                doublings = self.inactive_count[name] - self.forgives_absence
                if row >= min(2**doublings, 64):
                    del self.inactive[name]
                    self.recovered[name] = self.history[-1].number
        members = self.active(self.members)
        active = tuple(sorted(name for name, one in members.items() if one.contributes))
        f, m_min = self.bounds(max(len(active), 1))
        free = f - sum(name in active for name in self.inactive)
        away = [n for n in active if n not in self.inactive and self.absent(n) >= 2]
        number = self.history[-1].number + 1 if self.history else 0
        for name in sorted(away, key=lambda n: (-self.absent(n), n))[: max(free, 0)]:
            self.inactive[name] = number
            self.inactive_count[name] = self.inactive_count.get(name, 0) + 1
        after_void = bool(self.history) and self.history[-1].verdict in ("void", "voted")
        expected = tuple(name for name in active if after_void or name not in self.inactive)
        round_ = OracleRound(number, members, f, m_min, expected)
        if self.history and round_.voters != self.now.voters:
            self.epoch += 1
            round_.phase = "ready"
        elif self.history:
            round_.items = [entry for entry in self.early if self.kept(entry[0], round_)]
        self.early, self.early_encodings = [], []
        self.history.append(round_)

    def kept(self, item: Item, round_: OracleRound) -> bool:
        """Return whether an early item still means the same in its round."""
        kind, author = item[:2]
        old, new = self.now.members.get(author), round_.members.get(author)
        if old is None or new is None or old.key != new.key:
            return False
        if kind.startswith("close-") or kind == "attest":
            return bool(new.power) and sorted(self.now.members) == sorted(round_.members)
        return new.contributes if kind in ("commit", "open") else bool(new.power)

    def summary(self) -> object:
        return (
            self.now.number,
            self.now.phase,
            self.epoch,
            sorted(self.convicted),
            self.now.expected,
            [(name, one.key, one.power) for name, one in sorted(self.now.members.items())],
            (self.now.f, self.now.m_min),
            self.passed,
            [
                # A vote takes effect once the next round is open; a new epoch delays that.
                (p.number, "fixed" if p.verdict == "voted" else p.verdict, p.accepted)
                for p in self.history[:-1]
                if p.verdict
            ],
        )
