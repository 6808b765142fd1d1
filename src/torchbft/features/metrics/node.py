"""The node's part of shared metrics: it keeps the reports in ``metrics.jsonl``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torchbft.features.metrics.interface import WINDOW
from torchbft.features.metrics.role import RecordsRestored, StoreRecord
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService
from torchbft.storage.metrics_file import MetricsReader, append_record


class MetricsService(FeatureService):
    """Stores the role's records, and gives it the recent ones back after a restart."""

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node)
        first = node.state.current.number - WINDOW
        stored = MetricsReader().new_records(node.folder)
        node.effects.feed(RecordsRestored(tuple(x for x in stored if x.round >= first)))

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {StoreRecord: lambda effect: append_record(self._node.folder, effect.record)}
