"""The sites' signed reports in a run's directory, with the juries that the ledger has."""

from __future__ import annotations

from torchbft.primitives.site_metrics import CountedSites, RoundMetrics, SiteReport, add_record
from torchbft.protocols.round.features.metrics.messages import ReportId, id_of, is_authentic
from torchbft.storage.metrics_file import MetricsReader
from torchbft.verify.signed_ledger import SignedLedger


def signed_metrics(ledger: SignedLedger) -> dict[int, RoundMetrics]:
    """Return the metrics of each signed round, from the authentic reports of all directories."""
    rounds: dict[int, RoundMetrics] = {}
    for number, signed in ledger.rounds.items():
        add_record(rounds, CountedSites(number, signed.jury.members, signed.jury.f))
    seen: set[ReportId] = set()
    for folder in ledger.folders:
        for record in MetricsReader().new_records(folder):
            if not isinstance(record, SiteReport) or record.round not in rounds:
                continue
            if id_of(record) not in seen and is_authentic(record, ledger.state):
                seen.add(id_of(record))
                add_record(rounds, record)
    return rounds
