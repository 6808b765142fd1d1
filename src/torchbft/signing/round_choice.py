"""Choose the signed round that is exported or continued."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, StorageError
from torchbft.primitives.metric_names import Mode, known_mode
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.primitives.spelling import did_you_mean
from torchbft.storage.metrics_file import MetricsReader
from torchbft.storage.retention import Ranking, load_policy, rank_rounds
from torchbft.verify.run_directory import member_name, own_directory

if TYPE_CHECKING:
    from torchbft.verify.signed_checkpoint import SignedCheckpoint
    from torchbft.verify.signed_ledger import SignedLedger


def parse_metric(text: str) -> tuple[str, Mode]:
    """Split ``[min:|max:]NAME`` into the name and the mode."""
    prefix, _, name = text.partition(":")
    if prefix == "min" and name:
        return name, "min"
    return (name, "max") if prefix == "max" and name else (text, "auto")


@dataclass(frozen=True)
class RoundChoice:
    """The values of ``--round``, ``--best`` and ``--metric``. Raises ConfigError for a conflict."""

    number: int | None = None
    best: bool = False
    metric: str = ""

    def __post_init__(self) -> None:
        if self.number is not None and (self.best or self.metric):
            hint = "use either --round or --best"
            raise ConfigError("two rounds are chosen", code="conflicting-options", hint=hint)

    @property
    def is_given(self) -> bool:
        """Whether the user chose a round."""
        return self != RoundChoice()

    def checkpoint(self, ledger: SignedLedger) -> SignedCheckpoint:
        """Return the chosen model, or the newest. Raises StorageError if it cannot be rebuilt."""
        return self.choose(ledger)[0]

    def choose(self, ledger: SignedLedger) -> tuple[SignedCheckpoint, list[str]]:
        """Like ``checkpoint``. Also return what the choice rests on that nobody has signed."""
        from torchbft.verify.signed_checkpoint import checkpoint_of

        if not (self.best or self.metric):
            with report_if_slow("checking the checkpoint, or aggregating its round again"):
                return checkpoint_of(ledger, self.number), []
        if ledger.run.is_gossip:
            what = "a gossip run has one signed model, its last, so there is no best round"
            raise ConfigError(what, code="gossip-unsupported", hint="omit --best and --metric")
        ranking, unsigned = self._ranking(ledger)
        best = next(iter(ranking.values))
        print_status(f"round {best} is the best: {ranking.describe(best)}")
        if unsigned:
            print_status(f"that choice also rests on {'; and on '.join(unsigned)}")
        try:
            return RoundChoice(best).checkpoint(ledger), unsigned
        except StorageError:
            stored = set(ledger.stored_rounds()) - {best}
            if (kept := next((x for x in ranking.values if x in stored), None)) is None:
                raise
        raise StorageError(
            f"the model after round {best} was not kept, nor all updates that lead to it",
            hint=f"the best one that is kept is --round {kept}, with {ranking.describe(kept)}",
            code="round-not-kept",
        )

    def best_round(self, ledger: SignedLedger) -> int:
        """Return the round with the best value so far, whether or not its model is kept."""
        return next(iter(self._ranking(ledger)[0].values))

    def _ranking(self, ledger: SignedLedger) -> tuple[Ranking, list[str]]:
        """Rank by the signed reports, or else as the first member that has the metric does."""
        from torchbft.features.metrics.verifier import signed_metrics

        sources: list[tuple[Path, dict[int, RoundMetrics] | None]] = []
        if ledger.run.shares_metrics:
            sources.append((ledger.holders[0], signed_metrics(ledger)))
        sources += ((folder, None) for folder in ledger.holders)
        names: set[str] = set()
        metric = self.metric
        for folder, shared in sources:
            metric, mode = self._metric_of(ledger, folder)
            rounds = shared or _own_metrics(ledger, folder)
            site = member_name(folder)
            known = known_mode(metric, mode)
            ranking = rank_rounds(rounds, site, metric, "max" if known == "auto" else known)
            if ranking.values and known == "auto":
                raise ConfigError(
                    f"the name {metric!r} does not say whether lower or higher values are better",
                    hint=f"pass --metric min:{metric} or --metric max:{metric}",
                    code="unknown-direction",
                )
            if ranking.values:
                return ranking, [*self._unsigned(ranking, mode, shared, site)]
            names.update(
                x for one in rounds.values() for x in (*one.summary, *one.sites.get(site, ()))
            )
        hint = "return metrics from swarm.on_round, or choose a round with --round"
        if names:
            hint = (
                f"{did_you_mean(metric, names)}--metric is one of: {', '.join(sorted(names)[:20])}"
            )
        raise ConfigError(f"no round has the metric {metric!r}", code="unknown-metric", hint=hint)

    def _unsigned(
        self, ranking: Ranking, mode: Mode, signed: Mapping[int, RoundMetrics] | None, site: str
    ) -> Iterator[str]:
        """A member cannot forge a report, but it can delete one."""
        if (ranking.metric, mode) != parse_metric(self.metric or "loss"):
            yield f"the metric that {site} has chosen with torchbft keep"
        if signed is None:
            yield f"the metrics that {site} has recorded, which are not signed"
        elif lacking := signed.keys() - ranking.summarized:
            yield f"the lack of a signed summary for {len(lacking)} of the {len(signed)} rounds"

    def _metric_of(self, ledger: SignedLedger, folder: Path) -> tuple[str, Mode]:
        policy = load_policy(own_directory(folder), ledger.run)
        metric, mode = parse_metric(self.metric or policy.best or "loss")
        return metric, policy.mode if (metric, mode) == (policy.best, "auto") else mode


def _own_metrics(ledger: SignedLedger, folder: Path) -> dict[int, RoundMetrics]:
    rounds = MetricsReader().refresh(folder)
    return {number: record for number, record in rounds.items() if number in ledger.rounds}
