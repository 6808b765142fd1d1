"""Check the signatures on the metrics that the members have shared."""

from __future__ import annotations

from pathlib import Path

from torchbft.primitives.site_metrics import SiteReport
from torchbft.protocols.round.features.metrics.messages import is_authentic
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.storage.metrics_file import METRICS_FILE, MetricsReader
from torchbft.verify.feature_log import FeatureLog
from torchbft.verify.run_directory import member_name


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
