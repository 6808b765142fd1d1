"""Which checkpoints a member keeps besides the newest few: the best, and those it asks for.

The choice is local, and is made when a checkpoint would be deleted. By then the sites have had two
more rounds to report on it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.ids import Round
from torchbft.primitives.metric_names import Mode, find_metric, known_mode
from torchbft.primitives.runspec import DEFAULT_PAYLOAD_BUDGET, RunSpec
from torchbft.primitives.site_metrics import MAX_NAME_CHARS, RoundMetrics
from torchbft.primitives.toml import convert, decode_toml, dump_toml, read_text
from torchbft.primitives.wire import Count
from torchbft.storage.fsync import replace_file
from torchbft.storage.metrics_file import MetricsReader

POLICY_FILE = "keep.toml"
MAX_POLICY_BYTES = 1024 * 1024


class KeepPolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A member's ``keep.toml``. Rounds have the ledger's numbers.

    Attributes:
        best: The metric by which the best round is kept. Empty keeps none.
        mode: Whether its lowest or highest value is best. ``auto`` goes by its name, and keeps
            both if that leaves a doubt.
        every: Keep each round that completes a multiple of this many, unless it is 0.
        budget_bytes: The limit on all of these checkpoints together. 0 means the run's disk budget.
        rounds: Further rounds to keep.
        run_id: The run that ``rounds`` belongs to.
    """

    best: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = "loss"
    mode: Mode = "auto"
    every: Count = 0
    budget_bytes: Count = 0
    rounds: tuple[Count, ...] = ()
    run_id: str = ""

    def budget(self, run: RunSpec) -> int:
        """Return the limit in bytes."""
        default = run.storage.payload_budget_bytes if run.storage else DEFAULT_PAYLOAD_BUDGET
        return self.budget_bytes or default


def load_policy(folder: Path, run: RunSpec) -> KeepPolicy:
    """Return a member's policy for a run. Raises ConfigError if its file is invalid."""
    path, policy = folder / POLICY_FILE, KeepPolicy()
    try:
        if path.exists():
            policy = decode_toml(read_text(path, MAX_POLICY_BYTES), KeepPolicy)
    except DecodeError as error:
        hint = "correct or delete it; torchbft keep writes it"
        raise ConfigError(str(error), where=str(path), hint=hint, code="bad-keep-policy") from None
    if policy.run_id in ("", run.run_id.hex()):
        return policy
    return msgspec.structs.replace(policy, rounds=())


def update_policy(folder: Path, run: RunSpec, **changes: object) -> KeepPolicy:
    """Change some fields of a member's policy. Raises ConfigError for an invalid value."""
    fields = msgspec.structs.asdict(load_policy(folder, run)) | changes
    try:
        policy = convert(fields | {"run_id": run.run_id.hex()}, KeepPolicy)
    except DecodeError as error:
        hint = "see torchbft keep --help"
        raise ConfigError(str(error), hint=hint, code="bad-keep-policy") from None
    text = dump_toml(policy)
    replace_file(folder / POLICY_FILE, lambda draft: draft.write_text(text, encoding="utf-8"))
    return policy


@dataclass(frozen=True)
class Ranking:
    """The rounds that have a value for one metric, best first. Of equal ones, the later wins.

    Attributes:
        summarized: The rounds whose value is a summary across sites, and not this member's own.
        caveats: For each round, what its summary lacks.
    """

    metric: str
    is_minimized: bool
    summarized: frozenset[int]
    values: dict[int, float]
    caveats: Mapping[int, str] = field(default_factory=dict)

    def describe(self, number: int) -> str:
        """Return a round's value, with what it is the best of."""
        extreme = "lowest" if self.is_minimized else "highest"
        source = "across sites" if number in self.summarized else "at this site"
        text = f"{self.metric} {self.values[number]:.6g} {source}, where the {extreme} is best"
        return "; ".join(filter(None, (text, self.caveats.get(number))))


def _never_defined(rounds: Mapping[int, RoundMetrics]) -> dict[str, set[str]]:
    """Return the sites whose data cannot give a metric. At the others, a NaN means a bad model."""
    found: dict[str, set[str]] = {}
    for record in rounds.values():
        for name, sites in record.undefined.items():
            found.setdefault(name, set()).update(sites)
    for record in rounds.values():
        for name, sites in found.items():
            sites -= {site for site in sites if name in record.sites.get(site, ())}
    return found


def rank_rounds(
    rounds: Mapping[int, RoundMetrics], site: str, metric: str, mode: Literal["min", "max"]
) -> Ranking:
    """Rank the rounds by their summaries, and those without one by the values of ``site``.

    If an honest site does not report, Byzantine ones decide which rounds get a summary. So a round
    without one comes first if ``site`` found it better than the round with the best summary.
    """

    def pick(tables: Mapping[int, Mapping[str, float]], wanted: str) -> dict[int, float]:
        names = {number: find_metric(table, wanted) for number, table in tables.items()}
        return {number: tables[number][name] for number, name in names.items() if name}

    excused = _never_defined(rounds)
    shared_tables = {number: x.summary_excusing(excused) for number, x in rounds.items()}
    own_tables = {number: record.sites.get(site, {}) for number, record in rounds.items()}
    summaries = pick(shared_tables, metric)
    own = pick(own_tables, metric)
    wants_least = mode == "min"
    sign = 1 if wants_least else -1

    def best_first(values: Mapping[int, float]) -> dict[int, float]:
        return dict(sorted(values.items(), key=lambda item: (sign * item[1], -item[0])))

    summaries = best_first(summaries)
    rivals = {number: value for number, value in own.items() if number not in summaries}
    if summaries:
        leader = next(iter(summaries))
        to_beat = own.get(leader, summaries[leader])
        rivals = {number: x for number, x in rivals.items() if sign * x < sign * to_beat}
    values = best_first(rivals) | summaries
    names = {number: find_metric(shared_tables[number], metric) or metric for number in summaries}
    caveats = {number: rounds[number].caveat(name) for number, name in names.items()}
    # A false summary of any round can decide which one is best.
    if weak := [number for number, name in names.items() if not rounds[number].is_protected(name)]:
        caveats = dict.fromkeys(caveats, caveats[weak[0]])
    return Ranking(metric, wants_least, frozenset(summaries), values, caveats)


class Retention:
    """Applies a member's policy to its old checkpoints.

    Args:
        run: The run.
        folder: The member's directory.
    """

    def __init__(self, run: RunSpec, folder: Path) -> None:
        self._run = run
        self._folder = folder
        self._metrics = MetricsReader()
        self._warned: set[str] = set()
        self._warning = ""

    def names(self, number: int) -> bool:
        """Return whether the policy asks for the model after a round by its number."""
        try:
            policy = load_policy(self._folder, self._run)
        except ConfigError:  # ``choose`` warns of it
            return False
        return number in policy.rounds or bool(policy.every and (number + 1) % policy.every == 0)

    def is_best(self, number: int) -> bool:
        """Return whether the model after a round has the best metric so far."""
        try:
            policy = load_policy(self._folder, self._run)
        except ConfigError:
            return False
        rounds = self._metrics.refresh(self._folder)
        return number in self._best(policy, rounds)

    def _best(self, policy: KeepPolicy, rounds: Mapping[int, RoundMetrics]) -> list[int]:
        """Return the best round. If the direction is unknown, both extremes may turn out to be."""
        known = known_mode(policy.best, policy.mode)
        modes: tuple[Literal["min", "max"], ...] = ("min", "max") if known == "auto" else (known,)
        rankings = (rank_rounds(rounds, self._folder.name, policy.best, mode) for mode in modes)
        return [next(iter(ranking.values)) for ranking in rankings if ranking.values]

    def choose(self, sizes: Mapping[Round, int]) -> set[Round]:
        """Return the checkpoints to keep, given the size of each one that is due for deletion.

        A checkpoint's number is that of the round before it, plus 1.
        """
        try:
            policy = load_policy(self._folder, self._run)
        except ConfigError as error:
            self._warn(f"{error}; {error.hint}. Until then, no further round is kept")
            return set(sorted(sizes)[:-1])
        kept: set[Round] = set()
        budget = left = policy.budget(self._run)
        for checkpoint in self._wanted(policy, {number - 1 for number in sizes}):
            if sizes[checkpoint] <= left:
                kept.add(checkpoint)
                left -= sizes[checkpoint]
            else:
                self._warn(
                    f"not all rounds that this member keeps fit in its budget of {budget:,} bytes;"
                    " raise it with torchbft keep --budget, or keep fewer"
                )
        return kept

    def _wanted(self, policy: KeepPolicy, stored: set[int]) -> list[Round]:
        """Return the checkpoints that the policy asks for, the most important first."""
        rounds = self._metrics.refresh(self._folder)
        for number in [x for x in rounds if x < max(stored) and x not in stored]:
            del rounds[number]
        candidates = {number: rounds[number] for number in stored.intersection(rounds)}
        best = self._best(policy, candidates)
        if candidates and not best and policy.best not in ("", KeepPolicy().best):
            self._warn(f"no round has the metric {policy.best!r}, so no best round is kept")
        periodic = [x for x in stored if policy.every and (x + 1) % policy.every == 0]
        asked = [*best, *policy.rounds, *sorted(periodic, reverse=True)]
        return [Round(number + 1) for number in dict.fromkeys(asked) if number in stored]

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warning = text

    def take_warning(self) -> str:
        """Return a warning that has not been returned before, or ``""``."""
        warning, self._warning = self._warning, ""
        return warning
