"""What rank 0 computes outside the sessions: log probabilities, and answers with a receipt.

Each job is a generator of steps, and they take turns on one thread.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Any, Protocol, cast

import msgspec
import torch
from torch import Tensor

from torchbft.inference.decoding import Continuation
from torchbft.inference.jobs import Assurance, Job, RequestError, RequestQueue, TextPiece
from torchbft.inference.openai_api import ApiRequest, EmbeddingsRequest
from torchbft.inference.receipts.collection import SignatureCollection, SignatureReply
from torchbft.inference.receipts.format import SIGN_DOMAIN
from torchbft.inference.receipts.signer import LISTED, ReceiptSigner, encode_claim
from torchbft.inference.rendezvous import MAX_CLAIMS, RankIdentity
from torchbft.inference.running_batches import RunningBatches
from torchbft.inference.serving_log import ServingLog
from torchbft.inference.token_scores import TokenScore, embed_together, read_texts
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError, ReceiptError

WIDEN_SECONDS = 2.0
"""All ranks are asked to sign once the first have taken this much longer than rank 0 did."""
SLOWEST_SIGNER = 10
"""A signer may take this many times as long as rank 0, plus the timeout."""
POLL_SECONDS = 0.1

_Steps = Generator[bool]
"""Yields whether it has computed something, as opposed to waiting."""


class ClaimChannel(Protocol):
    """Rank 0's connections to the other ranks."""

    seat: RankIdentity
    on_reply: Callable[[int, bytes], None]

    def send_claim(self, rank: int, data: bytes) -> None:
        """Ask a rank for its signature."""


class FrontWorker:
    """Completes the jobs that need more than a session gives.

    Args:
        signer: Rank 0's model and key.
        jobs: The queue of the sessions.
        channel: Reaches the other signers.
        log: Receives the ranks that do not sign.
        timeout: The server's timeout in seconds.
    """

    def __init__(
        self,
        signer: ReceiptSigner,
        jobs: RequestQueue,
        channel: ClaimChannel,
        log: ServingLog,
        timeout: float,
    ) -> None:
        self._signer, self._jobs, self._channel, self._log = signer, jobs, channel, log
        self._served: Any = signer.offering.served
        self._timeout, self._order = timeout, [*range(1, signer.offering.peers)]
        self._waiting: queue.SimpleQueue[tuple[Job, _Steps]] = queue.SimpleQueue()
        self._batches = RunningBatches(cast(Any, self._served.generator), self._is_tie)
        self._unembedded: list[Job] = []
        self._collections: dict[Job, SignatureCollection] = {}
        self._lock, self._wake, self._is_closed = threading.RLock(), threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="front-worker", daemon=True)
        channel.on_reply = self._on_reply

    def start(self) -> None:
        """Begin to compute, once the other ranks are there. Further calls do nothing."""
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """Stop after the current step, and fail the remaining jobs."""
        self._is_closed = True
        self._wake.set()
        self.start()
        self._thread.join()

    def submit(self, job: Job, request: ApiRequest, body: bytes) -> None:
        """Route a new job through the sessions, this worker or both."""
        emit = job.emit

        def take_over(event: TextPiece | RequestError | None) -> None:
            if event is None:
                job.emit = emit
                self._waiting.put((job, self._complete(job, request, body)))
                self._wake.set()
            else:
                emit(event)

        if job.is_drafted or not job.lengths:
            take_over(None)
            return
        if request.receipt or job.has_scores:
            job.emit = take_over
        self._jobs.put(job)

    @torch.no_grad()
    def _run(self) -> None:
        active: dict[Job, _Steps] = {}
        while not self._is_closed or active or not self._waiting.empty():
            self._wake.clear()
            while len(active) < MAX_CLAIMS // 2 and not self._waiting.empty():
                active.update([self._waiting.get()])
            progress = {job: self._step(job, steps) for job, steps in active.items()}
            for job in (job for job, result in progress.items() if result is None):
                active.pop(job).close()
            if self._is_closed:
                continue
            has_generated = self._batches.step()
            if not has_generated and {*progress.values()} <= {False}:
                self._wake.wait(POLL_SECONDS if active else None)

    def _step(self, job: Job, steps: _Steps) -> bool | None:
        """Return None once the job has ended."""
        try:
            if self._is_closed:
                raise RequestError(503, "shutting_down", "the server has stopped")
            return None if job.is_cancelled else next(steps, None)
        except RequestError as error:
            job.emit(error)
        except DecodeError as error:
            job.emit(RequestError(400, "invalid_input", str(error)))
        except ReceiptError as error:
            job.emit(RequestError(503, "no_receipt", f"rank 0 did not sign: {error.what}"))
        except Exception as error:  # noqa: BLE001 - the model may raise anything
            job.emit(RequestError(500, "model_failed", f"{type(error).__name__}: {error}"))
        return None

    def _complete(self, job: Job, request: ApiRequest, body: bytes) -> _Steps:
        began = time.monotonic()
        with self._signer.model.using(holds=job.is_drafted or job.redundancy > 0) as model:
            if job.is_drafted and job.tokens is not None:
                yield from self._embed(job, model)
            elif job.is_drafted and job.lengths:
                yield from self._batches.generate(job, model)
            elif isinstance(request, EmbeddingsRequest):
                own_BE = self._served.encoder.embed(model, job.tokens)
                self._signer.check_embeddings(job, own_BE, request.dimensions)
            if job.lacks_scores or (request.receipt and not job.is_drafted):
                yield from self._score(job, model, signs=request.receipt)
        job.assurance.workers.add(0)
        if request.receipt:
            yield from self._collect(job, request, body, time.monotonic() - began)
        job.emit(None)

    def _embed(self, job: Job, model: Any) -> _Steps:
        """Embed a job together with those that have arrived by its next turn."""
        self._unembedded.append(job)
        yield True
        jobs, self._unembedded = self._unembedded, []
        parts = [other.tokens for other in jobs if other.tokens is not None]
        for other, own_BE in zip(
            jobs, embed_together(self._served.encoder, model, parts), strict=True
        ):
            other.embeddings = own_BE
        if job.embeddings is None:
            job.embeddings = self._served.encoder.embed(model, job.tokens)

    def _is_tie(self, before: Continuation, logits_V: Tensor) -> bool:
        logits_V = before.constrain(logits_V, self._served.generator)
        return len(before.candidates(logits_V, LISTED * self._signer.tolerance)) > 1

    def _score(self, job: Job, model: Any, *, signs: bool) -> Iterator[bool]:
        """Read each text. Check it before signing, since a Byzantine committee may have made it."""
        texts = [(choice.row, choice.scores_prompt) for choice in job.choices]
        for index, reading in read_texts(self._served.generator, model, texts):
            choice = job.choices[index]
            row, choice.ties, choice.scores, job.is_rescored = choice.row, [], [], True
            for place, token, logits_V in reading:
                if choice.top is not None:
                    choice.scores.append(TokenScore.of(logits_V, token, choice.top))
                before = msgspec.structs.replace(row, tokens=row.tokens[:place])
                if signs and place >= 0:
                    allowed_V = before.constrain(logits_V, self._served.generator)
                    if token not in before.candidates(allowed_V, self._signer.tolerance):
                        what = f"token {place} is not the model's"
                        raise ReceiptError(what, code="answer-rejected")
                    if self._is_tie(before, logits_V):
                        choice.ties.append(place)
                if not place % 64:
                    yield True

    def _on_reply(self, rank: int, data: bytes) -> None:
        with suppress(DecodeError), self._lock:
            reply = wire.decode(data, SignatureReply)
            for collection in self._collections.values():
                collection.on_reply(rank, reply)
            self._wake.set()

    def _collect(self, job: Job, request: ApiRequest, body: bytes, seconds: float) -> _Steps:
        receipt, seat = self._signer.describe(job, request), self._channel.seat
        claim, now = encode_claim(receipt, job, body), time.monotonic()
        deadlines = now + WIDEN_SECONDS + seconds, now + self._timeout + SLOWEST_SIGNER * seconds
        found = SignatureCollection(receipt.digest, seat.publics, self._order, *deadlines)
        with self._lock:
            self._collections[job] = found
        try:
            while not found.is_complete and not found.has_failed(now := time.monotonic()):
                for rank in found.next_ranks(now):
                    self._channel.send_claim(rank, claim)
                yield False
        finally:
            with self._lock:
                del self._collections[job]
        self._order = sorted(self._order, key=lambda rank: rank not in found.signatures)
        if not found.is_complete:
            reasons = (
                f"rank {x} {found.rejections.get(x, 'did not reply')}"
                for x in self._order
                if x not in found.signatures
            )
            raise RequestError(503, "no_receipt", "; ".join(reasons))
        for rank, reason in found.rejections.items():
            self._log.append("outlier", rank, detail=reason, mode="receipt", requests=(job.id,))
        signed = {0: seat.key.sign(SIGN_DOMAIN, found.digest)} | found.signatures
        by_name = {
            seat.member_name(rank): signed_part.hex() for rank, signed_part in signed.items()
        }
        job.receipt = msgspec.structs.replace(receipt, signatures=by_name)
        job.assurance.add(Assurance(0.0, {*signed}, found.rejections))
