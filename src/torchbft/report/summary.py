"""Statistics for the sections of the HTML report. The wording is in ``templates/``."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.faults import FaultModel, Threshold
from torchbft.primitives.wording import format_bytes, format_percent, format_seconds
from torchbft.report.formatting import CellStyle, cell_style
from torchbft.report.run_view import OVERHEAD_PHASES, UNSIGNED, VOID, Matrix, RoundCost, RunView
from torchbft.tensors.aggregation import describe
from torchbft.verify.findings import Verdict

MAX_REASONS = 3
"""Distinct reasons that are listed for one group of rejections or abstentions."""


@dataclass(frozen=True, slots=True)
class FaultTolerance:
    """The present fault bounds, and how close the counted rounds came to them.

    Attributes:
        validators: The fault model of consensus.
        contributors: The fault model of aggregation.
        counted: For each round that counted, the number of accepted updates and its fault model.
        threshold: Both bounds, counted in members.
    """

    validators: FaultModel
    contributors: FaultModel
    counted: Sequence[tuple[int, FaultModel]]
    threshold: Threshold

    @property
    def tightest_round(self) -> tuple[int, FaultModel]:
        """The entry of ``counted`` with the fewest updates, and then the smallest margin."""
        return min(self.counted, key=lambda entry: (entry[0], entry[0] - entry[1].quorum))


def fault_tolerance(view: RunView) -> FaultTolerance | None:
    """Return the run's fault bounds, or None if there is neither a run file nor a start record."""
    if (threshold := view.threshold) is None:
        return None
    validators, contributors = FaultModel(threshold.power), threshold.contributor_faults
    rounds = [ended for ended in view.rounds() if not ended.void]
    counted = [(len(ended.accepted), view.faults_of(ended) or contributors) for ended in rounds]
    return FaultTolerance(validators, contributors, counted, threshold)


@dataclass(frozen=True, slots=True)
class ConsensusOverhead:
    """What consensus adds to training, as medians over the measured rounds.

    Attributes:
        steps: Inner steps per round.
        seconds_per_step: Time per inner step.
        time_share: Fraction of a round's time.
        bytes_per_step: Bytes that a peer sends per inner step.
        control_share: Fraction of all bytes that are control messages.
        spread: Each metric's label with its formatted median, 95th percentile and maximum.
        phases: Each phase's name, seconds per round, and fraction of the overhead.
    """

    steps: int
    seconds_per_step: float
    time_share: float
    bytes_per_step: float
    control_share: float
    spread: Sequence[tuple[str, ...]]
    phases: Sequence[tuple[str, float, float]]


def _control_share(*costs: RoundCost) -> float:
    total = sum(cost.sent_control + cost.sent_payload for cost in costs)
    return sum(cost.sent_control for cost in costs) / total if total else 0.0


_METRICS: tuple[tuple[str, Callable[[RoundCost], float], Callable[[float], str]], ...] = (
    ("consensus time per inner step", lambda c: c.seconds_per_step, format_seconds),
    ("consensus time per round", lambda c: c.consensus or 0.0, format_seconds),
    ("training time per round", lambda c: c.train or 0.0, format_seconds),
    ("waiting for the slowest member", lambda c: c.wait, format_seconds),
    ("judging time per round", lambda c: c.judging, format_seconds),
    ("consensus share of round time", lambda c: c.share, format_percent),
    ("control bytes sent per inner step", lambda c: c.sent_control / c.steps, format_bytes),
    ("update bytes sent per inner step", lambda c: c.sent_payload / c.steps, format_bytes),
    ("control share of bytes", _control_share, format_percent),
    ("size of one update", lambda c: c.payload, format_bytes),
    ("blocks per round", lambda c: c.blocks, "{:g}".format),
)


def consensus_overhead(view: RunView) -> ConsensusOverhead | None:
    """Return the consensus overhead, or None if no round was measured."""
    costs = view.measured_costs()
    if not costs:
        return None
    spread = []
    for label, metric, show in _METRICS:
        values = sorted(map(metric, costs))
        p95 = values[int(0.95 * len(values))]
        spread.append((label, *map(show, (statistics.median(values), p95, values[-1]))))
    names = [name for name in OVERHEAD_PHASES if name in costs[-1].phases]
    times = {name: [cost.phases.get(name, 0.0) for cost in costs] for name in names}
    total = sum(map(sum, times.values())) or 1.0
    return ConsensusOverhead(
        steps=costs[0].steps,
        seconds_per_step=statistics.median(cost.seconds_per_step for cost in costs),
        time_share=statistics.median(cost.share for cost in costs),
        bytes_per_step=statistics.median(cost.bytes_per_step for cost in costs),
        control_share=_control_share(*costs),
        spread=spread,
        phases=[(name, statistics.median(t), sum(t) / total) for name, t in times.items()],
    )


@dataclass(frozen=True, slots=True)
class ExclusionGroup:
    """The rounds in which one peer's update was left out with the same outcome and evidence."""

    peer: str
    outcome: str
    evidence: str
    style: CellStyle
    rounds: Sequence[int]
    reasons: Sequence[str]


def exclusions(matrix: Matrix, verdict: Verdict | None) -> list[ExclusionGroup]:
    """Group the rejected updates and the abstentions.

    For a malformed payload, the verifier's diagnosis replaces the reason from the traces.
    """
    rounds = verdict.rounds if verdict else ()
    details = {
        (r.peer, record.round): r.detail for record in rounds for r in record.results if r.detail
    }
    groups: dict[tuple[str, str, str], dict[int, str]] = {}
    for name, row in matrix.items():
        for number, cell in row.items():
            if cell.outcome not in (ContributionOutcome.ACCEPTED, VOID):
                reasons = groups.setdefault((name, cell.outcome, cell.evidence), {})
                reasons[number] = details.get((name, number), cell.reason)
    result = []
    for (name, outcome, evidence), reasons in sorted(groups.items()):
        style = cell_style(matrix[name][next(iter(reasons))])
        distinct = list(dict.fromkeys(filter(None, reasons.values())))[:MAX_REASONS]
        result.append(ExclusionGroup(name, outcome, evidence, style, list(reasons), distinct))
    return result


def weight_stats(matrix: Matrix) -> Mapping[str, tuple[float, float, int, int]]:
    """Return each peer's mean and minimum relative weight, down-weighted rounds and all rounds.

    Only accepted updates with a recorded weight count. Peers without any are omitted.
    """
    stats = {}
    for name, row in matrix.items():
        cells = [cell for cell in row.values() if cell.accepted]
        if weights := [cell.relative_weight for cell in cells if cell.relative_weight is not None]:
            low = sum(cell.down_weighted for cell in cells)
            stats[name] = statistics.fmean(weights), min(weights), low, len(weights)
    return stats


def rounds_with_unsigned_weights(matrix: Matrix) -> set[int]:
    """Return the rounds whose weights come from the traces and were not recomputed."""
    cells = ((number, cell) for row in matrix.values() for number, cell in row.items())
    return {n for n, cell in cells if cell.weight is not None and cell.weight_source == UNSIGNED}


def rule_stages(rule: str) -> list[tuple[str, str]]:
    """Return the name and summary line of each stage of a rule, or nothing if it is unknown."""
    try:
        stages = [describe(stage.partition("(")[0]) for stage in rule.split("+")]
    except PreconditionError:
        return []
    return [(stage.name, stage.text.partition("\n")[0]) for stage in stages]


def final_roots(view: RunView) -> tuple[int, set[str]] | None:
    """Return the last round with a signed root, and the distinct roots recorded from it on."""
    last = next((ended for ended in reversed(view.rounds()) if ended.root), None)
    if last is None:
        return None
    ends = [peer.ended for peer in view.peers.values() if peer.ended]
    roots = {record.root for record in view.round_records(last.round)}
    roots |= {end.root for end in ends if end.status == "finished"}
    return (last.round, roots) if roots else None


def demo_attackers(view: RunView) -> tuple[str, ...]:
    """Return the peers that a demo made Byzantine. They are only labelled, never judged by this."""
    names = view.demo.get("liars")
    return tuple(map(str, names)) if isinstance(names, list) else ()
