"""The texts that rank 0 generates alone for receipts. A new request joins those that are running.

Shapes: B texts, S new tokens, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from torchbft.inference.decoding import Continuation, Decoding
from torchbft.inference.jobs import Job
from torchbft.inference.models import Generator


@dataclass(eq=False)
class _Batch:
    """A decoding, with the job and the number of the choice in each of its rows."""

    model: Any
    decoding: Decoding
    rows: list[tuple[Job, int]]

    @property
    def jobs(self) -> list[Job]:
        return [*dict.fromkeys(job for job, _ in self.rows)]


class RunningBatches:
    """Generates the texts of all jobs, in as few batches as fit.

    Args:
        generator: The served model.
        is_tie: Whether rounding could change the token that follows a text, given its logits (V,).
    """

    def __init__(
        self, generator: Generator, is_tie: Callable[[Continuation, Tensor], bool]
    ) -> None:
        self._generator, self._is_tie = generator, is_tie
        self._batches: list[_Batch] = []
        self._errors: dict[Job, Exception] = {}

    def generate(self, job: Job, model: Any) -> Iterator[bool]:
        """Add a job, and yield False until ``step`` has finished it. Raises the model's errors."""
        self._add(job, model)
        try:
            while job.lengths:
                yield False
                if job in self._errors:
                    raise self._errors[job]
        finally:
            self._errors.pop(job, None)

    def step(self) -> bool:
        """Give every batch one token or a part of its prompts. Return whether there was any."""
        batches, self._batches = self._batches, []
        for batch in batches:
            try:
                self._deliver(batch, batch.decoding.draft(batch.model, 1))
                self._keep(batch)
            except Exception as error:  # noqa: BLE001 - the model may raise anything
                self._fail(batch, error)
        return bool(batches)

    def _add(self, job: Job, model: Any) -> None:
        numbers = [n for n, choice in enumerate(job.choices) if not choice.finish_reason]
        decoding = Decoding(self._generator, [job.choices[n].row for n in numbers], keeps_all=True)
        self._batches.append(_Batch(model, decoding, [(job, number) for number in numbers]))

    def _fail(self, batch: _Batch, error: Exception) -> None:
        """Retry the jobs one by one, since one of them may be the cause. Fail a single one."""
        for job in (job for job in batch.jobs if job.lengths):
            if len(batch.jobs) == 1:
                self._errors[job] = error
            else:
                job.is_alone = True
                self._add(job, batch.model)

    def _deliver(self, batch: _Batch, tokens_BS: Tensor) -> None:
        for row, (job, number) in enumerate(batch.rows if tokens_BS.numel() else ()):
            choice, token = job.choices[number], int(tokens_BS[row])
            try:
                if self._is_tie(choice.row, logits_V := batch.decoding.logits_BV[row]):
                    choice.ties.append(len(choice.row.tokens))
                job.deliver(number, token, self._generator, logits_V)
            except Exception as error:  # noqa: BLE001 - so may the tokenizer
                self._errors[job] = error
        keep = [
            not (job.choices[number].finish_reason or job.is_cancelled or job in self._errors)
            for job, number in batch.rows
        ]
        batch.decoding.advance(tokens_BS, torch.tensor(keep))
        batch.rows = [row for row, is_kept in zip(batch.rows, keep, strict=True) if is_kept]

    def _keep(self, batch: _Batch) -> None:
        """Keep an unfinished batch, as a part of an earlier one if it fits."""
        if not batch.rows:
            return
        for other in self._batches:
            *rest, last = [*other.jobs, *batch.jobs]
            if last.can_join(rest) and other.decoding.join(batch.decoding):
                other.rows += batch.rows
                return
        self._batches.append(batch)
