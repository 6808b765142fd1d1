"""Rank 0 of ``torchbft serve``: turns jobs into batches, and replaces the session when needed.

A batch of texts yields after a while if other jobs wait or a rank wants to return. Its unfinished
jobs go back into the queue and resume in a later batch, as they do if the session breaks up.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from torchbft.inference.decoding import Continuation
from torchbft.inference.jobs import Assurance, Choice, Job, RequestError, RequestQueue
from torchbft.inference.models import joined_tokens
from torchbft.inference.monitoring import Health
from torchbft.inference.openai_api import Offering
from torchbft.inference.rendezvous import HELLO_SECONDS, FrontRendezvous
from torchbft.inference.serving import (
    BATCH_ERRORS,
    SESSION_ERRORS,
    Batch,
    NoAnswerError,
    ServingRank,
)
from torchbft.inference.serving_log import ServingLog
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import PreconditionError, TorchbftError, UserCodeError

HEARTBEAT_SECONDS = 5.0
"""How often an idle rank 0 broadcasts; at least three times per timeout."""

TURN_TOKENS = 16
"""Tokens per text before a batch yields. Resuming reads the texts again, so long ones get more."""

MAX_INTERRUPTIONS = 2
"""A job fails once this many sessions have broken up while computing it."""

_log = logging.getLogger(__name__)


class Scheduler:
    """Answers the jobs of a queue.

    Args:
        offering: The model and the default mode.
        jobs: The queue.
        rendezvous: Forms the sessions.
        log: Receives the outliers.
    """

    def __init__(
        self, offering: Offering, jobs: RequestQueue, rendezvous: FrontRendezvous, log: ServingLog
    ) -> None:
        self._offering, self._jobs, self._rendezvous, self._log = offering, jobs, rendezvous, log
        self._excluded: dict[int, str] = {}
        self._batch: list[Job] = []
        self._has_started = False

    def health(self) -> Health:
        """Return whether requests can be answered now. Any thread may call this."""
        up = self._rendezvous.count_up()
        return Health(self._has_started and up >= self._offering.peers - self._offering.f, up)

    def run(self, on_ready: Callable[[], None] = lambda: None) -> None:
        """Serve until Ctrl-C, and then stop the other ranks.

        Args:
            on_ready: Called whenever a session has formed.

        Raises:
            HaltError: More than f ranks were caught cheating.
            ConfigError: More than f ranks have other weights.
            PreconditionError: The default mode is tensor parallelism, and does not fit the model.
        """
        deadline = float("inf")
        try:
            with suppress(KeyboardInterrupt):
                while True:
                    timeout = self._run_session(deadline, on_ready)
                    deadline = time.monotonic() + timeout
        finally:
            for job in self._batch:
                self._jobs.put(job)
            self._jobs.fail_all(RequestError(503, "shutting_down", "the server has stopped"))
            self._rendezvous.stop_all()

    def _while_waiting(self, deadline: float) -> None:
        if time.monotonic() > deadline:
            message = f"more than {self._offering.f} ranks are unavailable; retry later"
            self._jobs.fail_all(RequestError(503, "too_few_ranks", message))

    def _run_session(self, deadline: float, on_ready: Callable[[], None]) -> float:
        """Form a session and serve in it. Return its timeout. After ``deadline``, no job waits."""
        offering, group = (
            self._offering,
            self._rendezvous.next_group(partial(self._while_waiting, deadline)),
        )
        timeout = group.pace.timeout
        rank = ServingRank(offering.served, group, shards_only=offering.shards_only)
        try:
            for returned in sorted(self._excluded.keys() - rank.excluded.keys()):
                self._log.append("returned", returned)
                del self._excluded[returned]
            self._record(rank)
            _log.info("the ranks have connected; checking them with a first forward pass")
            self._warm_up(rank)
            self._has_started = True
            on_ready()
            _log.info("ready with %d of %d ranks", group.size() - len(rank.excluded), group.size())
            call_user_code(partial(self._serve, rank, min(HEARTBEAT_SECONDS, timeout / 3)))
        except SESSION_ERRORS as error:
            _log.warning("the ranks must regroup: %s", error)
            self._record(rank)
            for job in self._batch:
                job.interruptions += 1
                job.is_alone |= isinstance(error, UserCodeError)
                if job.interruptions < MAX_INTERRUPTIONS:
                    self._jobs.put(job)
                elif isinstance(error, UserCodeError):
                    job.emit(RequestError(500, "model_failed", str(error)))
                else:
                    job.emit(RequestError(503, "too_few_ranks", str(error)))
            self._batch = []
        finally:
            group.shutdown()
        return timeout

    def _warm_up(self, rank: ServingRank) -> None:
        """Load the shards, and check that the model can be sharded, before a client waits."""
        if self._offering.redundancy:
            rank.exchange(None)
        else:
            job = Job("", 0, torch.ones(2, 1, 3, dtype=torch.int64))
            if self._offering.served.generator:
                job = Job("", 0, choices=[Choice(Continuation([0, 1, 0], 1))])
            try:
                self._compute(rank, [job])
            except (PreconditionError, UserCodeError) as error:
                hint = "this model cannot be sharded; serve it with --redundancy"
                raise PreconditionError(error.what, hint=hint, code=error.code) from None
        self._record(rank)

    def _serve(self, rank: ServingRank, heartbeat: float) -> None:
        """Compute batches until the session should end."""
        due = time.monotonic() + heartbeat
        while not self._rendezvous.has_returning_rank():
            self._batch = self._jobs.take(min(HELLO_SECONDS, heartbeat))
            if not self._batch and time.monotonic() < due:
                continue
            try:
                self._compute(rank, [*self._batch])
            except BATCH_ERRORS as error:
                self._fail_batch(error)
            self._record(rank)
            unfinished, self._batch = self._batch, []
            for job in unfinished:
                if job.lengths:
                    self._jobs.put(job)
            due = time.monotonic() + heartbeat

    def _fail_batch(self, error: TorchbftError) -> None:
        """Retry the jobs one by one, since one of them may be the cause. Fail a single one."""
        for job in self._batch:
            job.is_alone = True
        if len(self._batch) == 1:
            status, code = 500, "model_failed"
            if isinstance(error, NoAnswerError):
                status, code = 503, "no_agreement"
            elif isinstance(error, PreconditionError):
                status, code = 400, "cannot_shard"
            self._batch.pop().emit(RequestError(status, code, str(error)))

    def _compute(self, rank: ServingRank, jobs: list[Job]) -> None:
        """Run one batch, or send a heartbeat if there is none."""
        if jobs and not jobs[0].redundancy and (reason := self._offering.served.sharding_error):
            rank.exchange(None)
            raise PreconditionError(f"redundancy must be at least 1: {reason}", code="cannot-shard")
        rows = [(j, n) for j in jobs for n, c in enumerate(j.choices) if not c.finish_reason]
        if rows:
            batch = Batch(jobs[0].redundancy, [job.choices[number].row for job, number in rows])
            rank.exchange(batch)
            turn = max(TURN_TOKENS, len(rows) * max(r.length for r in batch.rows) // TURN_TOKENS)
            rank.generate(batch, partial(self._on_round, rank, rows, [turn]))
            return
        parts = [job.tokens for job in jobs if job.tokens is not None]
        if not parts:
            rank.exchange(None)
            return
        rank.exchange(batch := Batch(jobs[0].redundancy, tokens=joined_tokens(parts).tolist()))
        embeddings, assurance = rank.embed(batch)
        self._record(rank, assurance)
        for job, own in zip(
            jobs, torch.split(embeddings, [p.shape[1] for p in parts]), strict=True
        ):
            job.embeddings = own
            job.assurance.add(assurance)
            self._finish(job)

    def _on_round(
        self,
        rank: ServingRank,
        rows: list[tuple[Job, int]],
        turn: list[int],
        tokens_BS: Tensor,
        assurance: Assurance,
        logits_BSV: Tensor,
    ) -> list[bool]:
        """Deliver a round's tokens. ``rows`` and the tokens left in ``turn`` are updated."""
        generator, keep = self._offering.served.generator, []
        assert generator is not None
        self._record(rank, assurance)
        for row, (job, number) in enumerate(rows):
            choice = job.choices[number]
            for step, token in enumerate(tokens_BS[row].tolist()):
                if token >= 0 and not choice.finish_reason:
                    job.deliver(
                        number, token, generator, logits_BSV[row, step] if len(logits_BSV) else None
                    )
            keep.append(not choice.finish_reason and not job.is_cancelled)
        for job in dict.fromkeys(job for job, _ in rows):
            job.assurance.add(assurance)
            if not job.lengths:
                self._finish(job)
        turn[0] -= int((tokens_BS >= 0).any(0).sum())
        if turn[0] <= 0 and (len(self._jobs) or self._rendezvous.has_returning_rank()):
            keep = [False] * len(rows)
        rows[:] = [row for row, kept in zip(rows, keep, strict=True) if kept]
        return keep

    def _finish(self, job: Job) -> None:
        self._batch = [other for other in self._batch if other is not job]
        job.emit(None)

    def _record(self, rank: ServingRank, assurance: Assurance | None = None) -> None:
        """Log the ranks that are newly excluded, and those that a vote has just outvoted."""
        excluded, jobs = self._rendezvous.exclude(rank.excluded), self._batch
        new = {number: why for number, why in excluded.items() if self._excluded.get(number) != why}
        self._excluded = excluded
        mode = "" if not jobs else "redundant" if jobs[0].redundancy else "tensor_parallel"
        if assurance and mode == "redundant":
            new |= assurance.outliers
        for number, reason in sorted(new.items()):
            requests = tuple(job.id for job in jobs)
            self._log.append("outlier", number, detail=reason, mode=mode, requests=requests)
