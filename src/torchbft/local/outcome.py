"""Assess a local run from the honest peers' traces and the offline verifier's verdict."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from msgspec import structs, to_builtins

from torchbft.features.gossip.view import gossip_view
from torchbft.features.screening.view import screening_view
from torchbft.local.swarm import LocalRun, read_peer_phase
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.screening_counts import KEPT_ROUNDS
from torchbft.primitives.shares import is_left_out
from torchbft.primitives.wording import format_bytes
from torchbft.report.accusations import unverified_reports
from torchbft.report.compression import compression_stats
from torchbft.report.run_view import RunView, load_run_view
from torchbft.verify.findings import FORK, Verdict

PERCENT = 100.0
"""Accuracies are reported in percent, and their differences in percentage points."""
DIVERGED_LOSS = 3.4e38
"""Reported for a loss that is NaN or Inf: JSON has neither, and it must still compare as worse."""


@dataclass(frozen=True)
class References:
    """Held-out accuracy (percent) and loss of the demo's baselines.

    Three use a plain mean: ``reference_*`` has all peers honest, ``honest_only_*`` leaves out the
    Byzantine peers, and ``undefended_*`` includes their attack. The last is None for attacks on the
    protocol. ``alone_*`` is one honest member that takes its steps without the others.
    ``unscreened_*`` is the run's rule under the attack, without screening. It is None unless the
    run has screening and a gradient attack, and does not gossip.
    """

    reference_accuracy: float
    honest_only_accuracy: float
    undefended_accuracy: float | None
    reference_loss: float | None = None
    honest_only_loss: float | None = None
    undefended_loss: float | None = None
    alone_accuracy: float | None = None
    alone_loss: float | None = None
    unscreened_accuracy: float | None = None
    unscreened_loss: float | None = None


def assess_run(
    local: LocalRun,
    settings: Mapping[str, Any],
    attackers: Sequence[PeerId],
    status: str,
    references: References | None,
    verdict: Verdict,
) -> dict[str, Any]:
    """Return the ``--json`` output of ``demo`` and ``up``.

    Args:
        local: The run, after its peers have stopped.
        settings: Keys that are copied into the result.
        attackers: The Byzantine peers, whose own results are ignored.
        status: How the run ended, as returned by ``run_swarm``.
        references: Baselines to compare with, if they were trained.
        verdict: The offline verifier's verdict on the whole run directory.
    """
    view = load_run_view(local.plan.out)
    honest = local.without(attackers)
    finished = [name for name in honest if read_peer_phase(local, name) == "finished"]
    roots = {end.root if (end := view.peers[name].ended) else "" for name in finished}
    accuracy = final_accuracy(view, finished)
    gap = references.reference_accuracy - accuracy if references and accuracy is not None else None
    sizes = [ended.payload_bytes for name in finished for ended in view.peers[name].rounds.values()]
    result = {
        **settings,
        "status": status,
        "honest_finished": len(finished),
        "honest_roots_equal": len(finished) == len(honest) and len(roots) == 1 and roots != {""},
        "root": next(iter(roots)) if len(roots) == 1 else "",
        "ledger_verified": verdict.ok,
        "problems": [asdict(problem) for problem in verdict.problems[:5]],
        "finalized_wrong": has_safety_violation(verdict, view, honest),
        "rounds_counted": sum(not r.void for r in verdict.rounds),
        "rounds_void": sum(r.void for r in verdict.rounds),
        "accuracy": accuracy,
        "loss": final_loss(view, finished),
        **(asdict(references) if references else {}),
        "gap": gap,
        "payload_bytes": max(sizes, default=0),
        **asdict(compression_stats(view)),
        **flagged_peers(view, verdict, honest),
        **_audit_results(verdict, [local.peer_directory(name) for name in honest]),
        **_rl_results(view, verdict, honest),
        **_screening_results(view, verdict, attackers),
        "convicted": list(verdict.convicted),
        "report": str(local.plan.out / "report.html"),
        "halted_because": halt_reason(view, honest),
        **({"accounts": to_builtins(verdict.accounts.accounts)} if verdict.accounts else {}),
    }
    return result | _gossip_results(view, attackers, result)


def _audit_results(verdict: Verdict, directories: list[Path]) -> dict[str, Any]:
    """Return the ``--json`` keys about audits. ``directories`` are those of the honest peers."""
    if verdict.audits is None:
        return {"suspended": [], "audit_overhead": 0.0}
    summary = verdict.audits.summary
    results: dict[str, Any] = {
        "suspended": summary.with_status("suspended", "silent"),
        "flagged_auditors": [member.name for member in summary.members if member.flagged],
        "audit_overhead": summary.overhead,
        "audits": summary,
        "audit_result": summary.describe(),
    }
    if summary.exact:  # every honest panel member wrote the same file
        copies = (path for folder in directories for path in folder.glob("evidence/*.evidence"))
        results["evidence_files"] = sorted({path.name: str(path) for path in copies}.values())
    return results


def _rl_results(view: RunView, verdict: Verdict, honest: Sequence[PeerId]) -> dict[str, Any]:
    """Return the ``--json`` keys about rollouts, or none if the run has no rollouts."""
    if (record := verdict.rollouts) is None:
        return {}
    latest = (view.peers[name].last_evaluation for name in honest if name in view.peers)
    losses = [(one.round, one.loss) for one in latest if one and one.loss is not None]
    reward = None
    if losses:
        _, latest_loss = max(losses)
        # RL tasks report the negated reward. Adding zero avoids "-0.0".
        reward = -latest_loss + 0.0
    return {
        "reward": reward,
        "suspended": list(record.suspended),
        "max_staleness": record.max_staleness,
        "max_staleness_seen": record.max_staleness_seen,
        "rollouts": {member.name: structs.asdict(member) for member in record.members},
        "rollout_result": record.describe(),
    }


def _screening_results(
    view: RunView, verdict: Verdict, attackers: Sequence[PeerId]
) -> dict[str, Any]:
    """Return the ``--json`` key that counts dropped updates, or none without screening."""
    if (summary := screening_view(view, verdict)) is None:
        return {}
    rounds = verdict.rounds[-KEPT_ROUNDS:]  # the ledger forgets earlier drops
    accepted = [name for record in rounds for name in record.accepted]
    byzantine_updates = sum(name in attackers for name in accepted)
    byzantine_dropped = sum(summary.dropped.get(name, 0) for name in attackers)
    counts = {
        "rounds": len(rounds),
        "byzantine_updates": byzantine_updates,
        "byzantine_dropped": byzantine_dropped,
        "honest_updates": len(accepted) - byzantine_updates,
        "honest_dropped": sum(summary.dropped.values()) - byzantine_dropped,
    }
    return {"screening": counts}


def _gossip_results(
    view: RunView, attackers: Sequence[PeerId], result: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the keys that a gossip run adds to, or changes in, the ``result`` of a local run."""
    if (gossip := gossip_view(view, attackers)) is None:
        return {}
    low = {name for name, share in gossip.relative_weights.items() if is_left_out(share, 1.0)}
    return {
        "topology": gossip.topology,
        "consensus_distance": next((far for _, far in reversed(gossip.consensus_distance)), None),
        "rounds_counted": result["rounds_counted"] and gossip.rounds,
        "down_weighted": sorted(low),
        "gossip": {k: v for k, v in asdict(gossip).items() if not isinstance(v, list | dict)},
    }


def finite_loss(loss: float) -> float:
    """Return ``loss``, or ``DIVERGED_LOSS`` if it is NaN or Inf."""
    return loss if math.isfinite(loss) else DIVERGED_LOSS


def describe_compression(result: Mapping[str, Any]) -> str:
    """Return the compression ratio and the traffic in a result of ``assess_run`` as one line."""
    if result.get("compression_ratio") is None:
        return "no update was sent"
    payload, sent = map(
        format_bytes, (result["median_payload_bytes"], result["sent_bytes_per_member"])
    )
    ratio = result["compression_ratio"]
    text = f"{ratio:.1f}× ({payload} per update, {sent} sent per member in total)"
    return text + ("; bounded influence, not robust" if result["bounded_influence"] else "")


def final_accuracy(view: RunView, peers: Sequence[PeerId]) -> float | None:
    """Return the median of the last accuracy that each of ``peers`` measured, in percent."""
    latest = [view.peers[name].last_evaluation for name in peers]
    accuracies = [record.accuracy for record in latest if record and record.accuracy is not None]
    return PERCENT * statistics.median_high(accuracies) if accuracies else None


def final_loss(view: RunView, peers: Sequence[PeerId]) -> float | None:
    """Return the median of the last held-out loss that each of ``peers`` measured."""
    latest = [view.peers[name].last_evaluation for name in peers]
    losses = [finite_loss(record.loss) for record in latest if record and record.loss is not None]
    return statistics.median_low(losses) if losses else None


def has_safety_violation(verdict: Verdict, view: RunView, honest: Sequence[PeerId]) -> bool:
    """Return whether the ledger forked, or honest peers hold different signed roots for a round."""
    roots: dict[int, set[str]] = {}
    for name in view.peers.keys() & set(honest):
        for number, ended in view.peers[name].rounds.items():
            if ended.root:
                roots.setdefault(number, set()).add(ended.root)
    forked = any(problem.code == FORK for problem in verdict.problems)
    return forked or any(len(distinct) > 1 for distinct in roots.values())


def flagged_peers(
    view: RunView, verdict: Verdict, honest: Sequence[PeerId]
) -> dict[str, list[str]]:
    """Return the peers that are proven faulty (``named``), suspected and down-weighted.

    Only the verifier proves a fault. A peer is suspected if at least f+1 honest peers recorded so.
    """
    threshold = min(FaultModel(len(view.members)).one_honest, len(honest))
    confirmed = [a for a in unverified_reports(view) if len({*a.accusers} & {*honest}) >= threshold]
    proven = {fault.peer for fault in verdict.faults if fault.proven} | set(verdict.convicted)
    down_weighted = []
    for name, row in sorted(view.with_verdict(verdict).matrix().items()):
        weights = [
            cell.relative_weight for cell in row.values() if cell.relative_weight is not None
        ]
        if weights and is_left_out(sum(weights), len(weights)):
            down_weighted.append(name)
    suspected = {a.peer for a in confirmed} - proven
    return {"named": sorted(proven), "suspected": sorted(suspected), "down_weighted": down_weighted}


def halt_reason(view: RunView, honest: Sequence[PeerId]) -> str:
    """Return the reason given by the first honest peer that halted, or an empty string."""
    ends = (view.peers[name].ended for name in honest if name in view.peers)
    return next((end.reason for end in ends if end and end.status == "halted"), "")
