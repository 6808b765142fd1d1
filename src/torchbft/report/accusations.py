"""Accusations from the verified ledger, kept apart from the unverified reports in traces.

Whoever can write a trace can report anything about anybody. So no number of traces makes an
accusation: only the verifier's ``Verdict`` does.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass

from torchbft.primitives.evidence import ContributionOutcome, Fault
from torchbft.primitives.telemetry import NOT_CONNECTED, Accused
from torchbft.report.run_view import LEDGER, UNSIGNED, VOID, RunView, round_cells
from torchbft.verify.findings import LedgerFault, Verdict


@dataclass(frozen=True, slots=True)
class Accusation:
    """All occurrences of one fault of one peer.

    Attributes:
        named: The verifier checked evidence that proves the fault. Never true for a trace's report.
        rounds: Empty for a fault in consensus, which belongs to no round.
        accusers: The peers whose traces report the fault. Empty if it is from the ledger.
        absent: The peer never contributed, so it is merely offline.
        source: ``LEDGER`` or ``UNSIGNED``.
    """

    peer: str
    fault: str
    named: bool
    rounds: tuple[int, ...]
    accusers: tuple[str, ...]
    reason: str
    absent: bool = False
    source: str = UNSIGNED


def ledger_accusations(verdict: Verdict | None) -> list[Accusation]:
    """Return the proven faults and the omissions on the ledger, or none without a verdict."""
    if verdict is None:
        return []
    groups: dict[tuple[str, str], list[LedgerFault]] = defaultdict(list)
    for fault in verdict.faults:
        groups[fault.peer, fault.fault].append(fault)
    results = (result for ended in verdict.rounds for result in ended.results)
    active = {result.peer for result in results if result.outcome != ContributionOutcome.ABSENT}
    return [
        Accusation(
            peer,
            kind,
            named=any(fault.proven for fault in faults),
            rounds=tuple(sorted({fault.round for fault in faults if fault.round is not None})),
            accusers=(),
            reason=Counter(fault.reason for fault in faults).most_common(1)[0][0],
            absent=kind == Fault.ABSENT and peer not in active,
            source=LEDGER,
        )
        for (peer, kind), faults in sorted(groups.items())
    ]


def unverified_reports(view: RunView, verdict: Verdict | None = None) -> list[Accusation]:
    """Return what the traces say about other peers, except for faults that ``verdict`` has."""
    confirmed = {(fault.peer, fault.fault) for fault in verdict.faults} if verdict else set()
    groups: dict[tuple[str, str], list[tuple[str, Accused]]] = defaultdict(list)
    for accuser, peer in view.peers.items():
        for record in peer.accusations:
            if record.peer != accuser and (record.peer, record.fault) not in confirmed:
                groups[record.peer, record.fault].append((accuser, record))
    result, contributors = [], _contributors(view) if groups else set()
    for (name, fault), reports in sorted(groups.items()):
        reason = Counter(record.reason for _, record in reports).most_common(1)[0][0]
        rounds = tuple(sorted({record.round for _, record in reports}))
        accusers = tuple(sorted({accuser for accuser, _ in reports}))
        absent = reason == NOT_CONNECTED and name not in contributors
        result.append(Accusation(name, fault, False, rounds, accusers, reason, absent))
    return result


def has_claim_of_proof(view: RunView) -> bool:
    """Return whether some trace claims that there is evidence against a peer."""
    return any(record.named for peer in view.peers.values() for record in peer.accusations)


def _contributors(view: RunView) -> set[str]:
    """Return the members that sent anything in some round."""
    rows = (round_cells(ended, view.members_of(ended)) for ended in view.rounds())
    idle = ContributionOutcome.ABSENT, VOID
    return {name for row in rows for name, cell in row.items() if cell.outcome not in idle}
