"""The options with which ``export`` and ``continue`` choose a round."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, StorageError
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.primitives.spelling import did_you_mean
from torchbft.storage.metrics_file import MetricsReader
from torchbft.storage.retention import Mode, Ranking, load_policy, rank_rounds
from torchbft.verify.run_directory import member_name, own_directory

if TYPE_CHECKING:
    from torchbft.verify.signed_checkpoint import SignedCheckpoint
    from torchbft.verify.signed_ledger import SignedLedger

RoundNumber = Annotated[
    int | None,
    typer.Option(
        "--round",
        metavar="N",
        help="Take the model after this round, as torchbft status numbers it. Default: the last.",
        min=0,
    ),
]
Best = Annotated[bool, typer.Option("--best", help="Take the round with the best metric.")]
BestMetric = Annotated[
    str,
    typer.Option(
        "--metric",
        metavar="[min:|max:]NAME",
        help="With --best: the metric. Default: that of torchbft keep, or else the loss.",
    ),
]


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
        """Return the chosen model. If the best is gone, warn and take the best that is kept."""
        return self.choose(ledger)[0]

    def choose(self, ledger: SignedLedger) -> tuple[SignedCheckpoint, list[str]]:
        """Like ``checkpoint``. Also return what the choice rests on that nobody has signed."""
        from torchbft.protocols.round.ledger.state import RoundPhase
        from torchbft.verify.signed_checkpoint import checkpoint_of

        if not (self.best or self.metric):
            with report_if_slow("checking the checkpoint, or aggregating its round again"):
                return checkpoint_of(ledger, self.number), []
        if ledger.run.is_gossip:
            what = "a gossip run has one signed model, its last, so there is no best round"
            raise ConfigError(what, code="gossip-unsupported", hint="omit --best and --metric")
        ranking, unsigned = self._ranking(ledger)
        best = next(iter(ranking.values))
        if ranking.guess:
            print_status(f"warning: {ranking.guess}")
        print_status(f"round {best} is the best: {ranking.describe(best)}")
        if ledger.state.phase != RoundPhase.FINISHED:
            print_status("warning: the run has not finished, so a later round may be better")
        if unsigned:
            print_status(f"that choice also rests on {'; and on '.join(unsigned)}")
        try:
            return RoundChoice(best).checkpoint(ledger), unsigned
        except StorageError:
            stored = set(ledger.stored_rounds()) - {best}
            if (kept := next((x for x in ranking.values if x in stored), None)) is None:
                raise
        print_status(f"warning: it was not kept; taking round {kept}: {ranking.describe(kept)}")
        return checkpoint_of(ledger, kept), [*unsigned, "which rounds were kept"]

    def _ranking(self, ledger: SignedLedger) -> tuple[Ranking, list[str]]:
        """Rank by the signed reports, or else as the first member that has the metric does."""
        from torchbft.verify.signed_metrics import signed_metrics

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
            ranking = rank_rounds(rounds, site, metric, mode)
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
