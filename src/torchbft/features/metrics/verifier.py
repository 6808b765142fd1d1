"""Check the signatures on the metrics that the members have shared."""

from __future__ import annotations

from pathlib import Path

from torchbft.features.metrics.interface import ReportId, id_of, is_authentic
from torchbft.primitives.site_metrics import CountedSites, RoundMetrics, SiteReport, add_record
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.storage.metrics_file import METRICS_FILE, MetricsReader
from torchbft.verify.feature_log import FeatureLog
from torchbft.verify.run_directory import member_name
from torchbft.verify.signed_ledger import SignedLedger


class MetricsLog(FeatureLog):
    """A signature shows who reported a value, and not that the value is true."""

    def check_directory(self, folder: Path, state: LedgerState) -> None:
        """Every report must be signed, except those that the directory's owner did not share."""
        for record in MetricsReader().new_records(folder):
            if not isinstance(record, SiteReport) or record.round > state.current.number:
                continue  # a running node may be ahead of the logs that were read
            if is_authentic(record, state):
                self.findings.count("signed metrics")
            elif record.signature or record.site != member_name(folder):
                what = f"{record.site} did not sign these metrics of round {record.round}"
                self.findings.problem(str(folder / METRICS_FILE), what)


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
