"""The states that a round could end with: its real step, without any choice of its updates."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from torchbft.primitives.ids import PeerId
from torchbft.tensors.advance import LedgerFields, aggregate_round, read_round, step_stream
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.parameter_step import RoundUpdates
from torchbft.tensors.step.round_aggregate import Advanced

MAX_BYTES_IN_MEMORY = 256 << 20


@dataclass(frozen=True, eq=False)
class RoundCandidates:
    """All that a round's step needs.

    Attributes:
        base: The state that the updates were trained from.
        updates: The accepted updates, in order of author.
        f: How many of them may be Byzantine.
        ledger: The counters of the next state. Its ``left_out`` is ignored.
        scratch: A file through which large states are mapped instead of being kept in memory.
        known: Keeps each result, where several judges in one process ask for the same.
    """

    pipeline: UpdatePipeline
    base: AgreedState
    updates: Mapping[str, PayloadReader]
    f: int
    ledger: LedgerFields
    scratch: Path | None = None
    known: dict[frozenset[str], tuple[AgreedState, Advanced]] | None = None

    def step(self, left_out: Collection[str] = ()) -> tuple[AgreedState, Advanced]:
        """Return the state that a node computes if screening leaves out these authors."""
        known = {} if self.known is None else self.known
        if (key := frozenset(left_out)) not in known:
            known[key] = self._compute(left_out)
        return known[key]

    @standard_tensor_defaults()
    def _compute(self, left_out: Collection[str]) -> tuple[AgreedState, Advanced]:
        base = self.base
        pipeline = self.pipeline
        updates, ledger = self._inputs(left_out)
        aggregate = aggregate_round(
            base,
            updates,
            rule=pipeline.rule,
            f=self.f,
            outer=pipeline.outer,
            ledger=ledger,
            bounds_tensors=pipeline.bounds_tensors,
        )
        if pipeline.rounding is not None:
            aggregate = pipeline.rounding.decode(pipeline.rounding.encode(aggregate), base)
        stream = step_stream(base, aggregate, pipeline.outer, ledger)
        if self.scratch is None or stream.file_bytes <= MAX_BYTES_IN_MEMORY:
            return stream.collect(), aggregate.advanced
        try:
            stream.write(self.scratch)
            return stream.load(self.scratch), aggregate.advanced
        finally:
            self.scratch.unlink(missing_ok=True)

    def round_updates(self, left_out: Collection[str] | None = None) -> RoundUpdates:
        """Return the updates as the step without these authors reads them, or else all."""
        updates, ledger = self._inputs(left_out or ())
        pipeline = self.pipeline
        return read_round(
            self.base,
            updates,
            rule=pipeline.rule,
            f=self.f,
            ledger=ledger,
            bounds_tensors=pipeline.bounds_tensors,
            reads_all=left_out is None,
        )

    def _inputs(
        self, left_out: Collection[str]
    ) -> tuple[list[tuple[PeerId, PayloadReader]], LedgerFields]:
        updates = [(PeerId(name), one) for name, one in self.updates.items()]
        if self.base.layout.format.checks_candidates:
            return updates, replace(self.ledger, left_out=tuple(left_out))
        return [(name, one) for name, one in updates if name not in left_out], self.ledger
