"""The ranks of ``torchbft serve``, which compute batches of requests together.

Rank 0 broadcasts a batch. The ranks then run the model with verified tensor parallelism, or vote on
what drawn workers compute alone. Text is generated in *rounds*: a vote on several tokens, or a
sharded pass over rank 0's draft. After each, rank 0 broadcasts the tokens and which texts go on.
Either way it gets the correct answer although up to f other ranks are Byzantine.

Shapes: B texts, T tokens, S steps, E embedding width.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property, partial
from typing import Annotated, Any

import msgspec
import torch
from torch import Tensor

from torchbft.inference.decoding import MAX_NEW_TOKENS, Continuation, Decoding
from torchbft.inference.drafting import BatchDrafter, largest_window, valid_draft
from torchbft.inference.jobs import MAX_PROMPT_TOKENS, MAX_ROWS, Assurance, request_shape
from torchbft.inference.models import LanguageModel, Served
from torchbft.inference.redundant import vote_among_ranks
from torchbft.inference.rendezvous import SessionGroup, WorkerRendezvous
from torchbft.inference.tensor_parallel.module import GroupPeers, TensorParallelRank
from torchbft.inference.tensor_parallel.sharding import StoredLinear, count_heads
from torchbft.inference.user_code import call_user_code
from torchbft.inference.verification.tolerance import Tolerance, default
from torchbft.primitives.errors import HaltError, MisuseError, PreconditionError, UserCodeError

EMBEDDING_EPSILONS = 8
"""The relative distance of equal embeddings in half precision, in machine epsilons."""

VOTE_TOKENS = 16
"""Tokens per vote. They must take a worker less than the timeout."""

ANSWER_HEADER_BYTES = 1024
"""Allowance for the header of a serialized answer in a vote."""

MAX_BATCH_BYTES = 8 << 20
OUTVOTED = "answered something else"

_log = logging.getLogger(__name__)


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    """What the ranks compute next.

    Attributes:
        redundancy: The size of the committee, or 0 for tensor parallelism.
        rows: The texts to generate.
        tokens: Or the ids and mask (2, B, T) to embed.
    """

    redundancy: Annotated[int, msgspec.Meta(ge=0)]
    rows: Annotated[list[Continuation], msgspec.Meta(max_length=MAX_ROWS)] = []
    tokens: list[list[list[int]]] = []


class NoAnswerError(HaltError):
    """A vote gave no usable answer. The ranks are still in step."""


BATCH_ERRORS = (NoAnswerError, PreconditionError, UserCodeError)
"""Errors that all ranks get alike, and after which they continue with the next batch."""

SESSION_ERRORS = (HaltError, MisuseError, UserCodeError)
"""Errors after which the ranks may be out of step, and continue in a new session.

``MisuseError`` means too many calls behind, and ``UserCodeError`` wraps any unexpected exception.
"""

OnRound = Callable[[Tensor, Assurance, Tensor], list[bool]]
"""Takes a round's tokens (B, S), padded with -1, their assurance, and any checked logits (B, S, V).

Returns which texts go on.
"""


def decode_batch(data: bytes, context: int = 0) -> Batch:
    """Decode rank 0's batch. Raises HaltError if it is malformed or exceeds the limits."""
    try:
        batch = msgspec.msgpack.decode(data, type=Batch)
        shape = torch.tensor(batch.tokens, dtype=torch.int64).shape
    except (msgspec.DecodeError, RuntimeError, ValueError) as error:
        raise HaltError(f"rank 0 sent an invalid batch: {error}", code="bad-batch") from None
    if not batch.rows:
        request_shape(*(shape[1:] if len(shape) == 3 and shape[0] == 2 else (0, 0)))
        return batch
    new, prompts = max(context, MAX_NEW_TOKENS), max(context, MAX_PROMPT_TOKENS)
    if not all(0 < row.limit <= new for row in batch.rows):
        raise HaltError(f"rank 0 must ask for 1 to {new} tokens per text", code="bad-batch")
    if max(row.length for row in batch.rows) > prompts / len(batch.rows) + new:
        raise HaltError("rank 0 sent prompts that exceed the limits", code="request-too-large")
    return batch


class ServingRank:
    """One rank in one session.

    Args:
        served: The model.
        group: The session's process group.
        shards_only: Never hold the whole model. In a vote, read one layer at a time instead.
    """

    def __init__(self, served: Served, group: SessionGroup, *, shards_only: bool = False) -> None:
        self._served, self.group, self._shards_only = served, group, shards_only
        self._stored = [
            module for module in served.model.modules() if isinstance(module, StoredLinear)
        ]
        self._excluded = group.session.excluded

    @cached_property
    def _parallel(self) -> TensorParallelRank:
        self._release_whole_model()
        peers = GroupPeers(self.group, {})
        parallel = TensorParallelRank(self._served.model, peers, heads=self._served.heads)
        parallel.excluded = self._excluded
        return parallel

    @property
    def excluded(self) -> dict[int, str]:
        """The reason for each rank that tensor parallelism excludes, or that missed a call."""
        return self.group.missed | self._excluded

    def _release_whole_model(self) -> None:
        for layer in self._stored if time.monotonic() > self._served.held_until else ():
            layer.held = None

    def exchange(self, batch: Batch | None) -> Batch | None:
        """Return rank 0's batch, or None if it has no work. Other ranks pass None."""
        data = msgspec.msgpack.encode(batch) if batch else b""
        size = int(self.group.from_rank_0(torch.tensor([len(data)])))
        if not 0 <= size <= MAX_BATCH_BYTES:
            raise HaltError(f"rank 0 sent a batch of {size} bytes", code="request-too-large")
        if size:
            own = torch.frombuffer(bytearray(data or size), dtype=torch.uint8)
            context = getattr(self._served.generator, "context", 0)
            return decode_batch(self.group.from_rank_0(own).numpy().tobytes(), context)
        if "_parallel" in vars(self):
            self._release_whole_model()
        return None

    def embed(self, batch: Batch) -> tuple[Tensor, Assurance]:
        """Return the embeddings (B, E) of a batch."""
        encoder, tokens = self._served.encoder, torch.tensor(batch.tokens)
        if encoder is None:
            raise PreconditionError("this model does not embed texts", code="bad-batch")
        compute, shape = partial(encoder.embed, tokens=tokens), (tokens.shape[1], encoder.width)
        if not batch.redundancy:
            return self._sharded(compute)
        size = 4 * shape[0] * shape[1]
        rounding = EMBEDDING_EPSILONS * torch.finfo(getattr(torch, self._served.dtype)).eps
        distance = Tolerance("relative_l2", max(default("relative_l2").epsilon, rounding))
        answer, assurance = self._vote(compute, batch.redundancy, distance, size)
        if not isinstance(answer, Tensor) or (answer.shape, answer.dtype) != (shape, torch.float32):
            raise self._malformed(assurance)
        return answer, assurance

    def generate(self, batch: Batch, on_round: OnRound | None = None) -> None:
        """Generate until rank 0, which passes ``on_round``, has ended all texts of the batch."""
        if self._served.generator is None:
            raise PreconditionError("this model does not generate text", code="bad-batch")
        is_sharded, workers = not batch.redundancy, set[int]()
        decoding = Decoding(self._served.generator, batch.rows, keeps_all=is_sharded)
        drafter = BatchDrafter(
            self._served.drafter if is_sharded else None, batch.rows, self.group.pace.timeout
        )
        while decoding.rows:
            if is_sharded:
                tokens_BS, assurance = self._sharded(self._sharded_round(decoding, drafter))
            else:
                tokens_BS, assurance = self._vote_on_tokens(decoding, batch.redundancy, workers)
                workers = assurance.workers
            keep_B = torch.tensor(
                on_round(tokens_BS, assurance, decoding.corrected_BSV)
                if on_round
                else len(tokens_BS) * [0]
            )
            agreed = self.group.from_rank_0(torch.cat([tokens_BS, keep_B.long()[:, None]], 1))
            for state in (decoding, drafter):
                state.advance(agreed[:, :-1], agreed[:, -1])

    def _sharded_round(self, decoding: Decoding, drafter: BatchDrafter) -> Callable[[Any], Tensor]:
        """Get rank 0's draft, and return what the ranks compute with it."""
        if not isinstance(generator := self._served.generator, LanguageModel):
            return partial(decoding.draft, steps=1)
        own_BW, most = drafter.propose(decoding.rows), largest_window(len(decoding.rows))
        own_BW = torch.nn.functional.pad(own_BW, (0, most - own_BW.shape[1]), value=-1)
        proposed_BW = valid_draft(self.group.from_rank_0(own_BW), generator.vocabulary)
        return partial(decoding.correct, proposed_BW=proposed_BW, chooses=self.group.rank() == 0)

    def _sharded(self, compute: Callable[[Any], Tensor]) -> tuple[Tensor, Assurance]:
        with torch.no_grad():
            result = call_user_code(partial(compute, self._parallel))
        live = [rank for rank in range(self.group.size()) if rank not in self._excluded]
        heads = self._served.heads or count_heads(self._served.model)
        return result, Assurance(0.0, {*live[:heads]}, dict(self._excluded))

    def _vote_on_tokens(
        self, decoding: Decoding, k: int, workers: set[int]
    ) -> tuple[Tensor, Assurance]:
        """Vote on one round. Its predecessor's workers are asked first, since they have a cache."""
        steps = VOTE_TOKENS if all(row.tokens for row in decoding.rows) else 1  # a quick start
        draft, size = partial(decoding.draft, steps=steps), 8 * VOTE_TOKENS * MAX_ROWS
        answer, assurance = self._vote(draft, k, "exact", size, workers)
        if not decoding.is_valid(answer, steps):
            raise self._malformed(assurance)
        if assurance.workers == workers:
            assurance.risk = 0.0  # their draw has been counted
        return answer, assurance

    def _vote(
        self,
        compute: Callable[[Any], Tensor],
        k: int,
        distance: str | Tolerance,
        size: int,
        first: Collection[int] = (),
    ) -> tuple[Any, Assurance]:
        names = self.group.members.names
        last = {*range(len(names))} - {*first} if first else self._excluded

        @torch.no_grad()
        def work() -> Tensor:
            for layer in () if self._shards_only else self._stored:
                layer.hold()
            return compute(self._served.model)

        try:
            vote = vote_among_ranks(
                work,
                b"",  # the broadcasts have fixed the request
                self.group,
                distance=distance,
                k=k,
                room=ANSWER_HEADER_BYTES + size,
                last=[names[rank] for rank in last],
            )
        except HaltError as error:
            raise NoAnswerError(error.what) if error.code == "no-agreement" else error from None
        outliers = dict.fromkeys(vote.outliers, OUTVOTED) | dict(vote.failed)
        by_rank = {names.index(name): reason for name, reason in outliers.items()}
        return vote.answer, Assurance(vote.risk, {*map(names.index, vote.agreeing)}, by_rank)

    def _malformed(self, assurance: Assurance) -> NoAnswerError:
        """Only a committee of at most f ranks can agree on such an answer. Ask them last."""
        self.group.outliers |= {self.group.members.names[rank] for rank in assurance.workers}
        return NoAnswerError(f"ranks {sorted(assurance.workers)} gave a malformed answer")

    def follow(self) -> None:
        """Compute rank 0's batches. Raises HaltError when the session is over."""
        while True:
            if batch := self.exchange(None):
                with suppress(*BATCH_ERRORS):
                    self.generate(batch) if batch.rows else self.embed(batch)


def follow(served: Served, rendezvous: WorkerRendezvous, *, shards_only: bool = False) -> None:
    """Run a rank other than 0, in one session after another, until rank 0 stops.

    Raises:
        ConfigError: Rank 0 has other weights.
        HaltError: Rank 0 has gone, and there is no run file by which to recognize it again.
    """
    while group := rendezvous.next_group():
        if rendezvous.seat.names:
            _log.info("serving as rank %d of %d", group.rank(), group.size())
        try:
            call_user_code(ServingRank(served, group, shards_only=shards_only).follow)
        except SESSION_ERRORS as error:
            if error.code != "session-ended":
                _log.warning("rank %d has left the session: %s", group.rank(), error)
        finally:
            group.shutdown()
