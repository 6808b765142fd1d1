"""A member's check of an answer before it signs the receipt.

It trusts nothing from rank 0. It parses, templates and tokenizes the client's request, decodes the
claimed tokens, builds the response, and reads the text once with its own model. The texts of all
claims that are waiting share passes.

Shapes: B texts, E embedding width.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor

from torchbft.inference import openai_api as api
from torchbft.inference.chat_api import ChatRequest
from torchbft.inference.checkpoint import ModelFiles
from torchbft.inference.jobs import Choice, Job
from torchbft.inference.receipts import format as receipts
from torchbft.inference.receipts.collection import MAX_REASON, SignatureReply
from torchbft.inference.receipts.format import SIGN_DOMAIN, ModelIdentity, Receipt
from torchbft.inference.rendezvous import RankIdentity
from torchbft.inference.responses_api import ResponsesRequest
from torchbft.inference.token_scores import (
    Reading,
    TokenScore,
    WholeModel,
    embed_together,
    read_texts,
)
from torchbft.inference.user_code import call_user_code
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError, ReceiptError, TorchbftError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.printable import printable
from torchbft.primitives.rl import Rl
from torchbft.pytorch.pretrained import uses_date
from torchbft.tensors.files.tensor_file import tensor_from_bytes

MUST_LIST, LISTED, MAY_LIST = 2, 3, 4
"""A position is a tie if another token is within this many tolerances. Rank 0 lists ties by the
middle value, so that rounding cannot make a signer disagree."""
EMBEDDING_SHARE = 1 / 16
"""The tolerance for the relative error of an embedding, as a share of that for logits."""
DATE_SECONDS = (-6 * 3600, 600)
"""How far from its own clock a signer accepts the date of a chat template."""
KINDS: dict[str, type[api.ApiRequest]] = {
    "chat.completion": ChatRequest,
    "text_completion": api.CompletionRequest,
    "response": ResponsesRequest,
    "list": api.EmbeddingsRequest,
}
"""The requests by the ``object`` of their response."""

_log = logging.getLogger(__name__)


class AnswerClaim(wire.Wire, frozen=True):
    """What rank 0 asks a rank to sign.

    Attributes:
        receipt: The receipt as JSON, without signatures.
        body: The client's request.
        scores: The log probabilities of each choice.
        embeddings: The embeddings in float32, before they are shortened.
    """

    receipt: bytes
    body: bytes
    scores: list[list[TokenScore]]
    embeddings: bytes


@dataclass
class _Check:
    """A signer's progress with one claim.

    Attributes:
        digest: What it would sign.
        unread: An entry for each text that the model has yet to read.
        unembedded: The job with claimed embeddings, and how many of their values are used.
        reason: Why it rejects the claim.
    """

    digest: bytes = bytes(32)
    unread: list[Choice] = field(default_factory=list)
    unembedded: tuple[Job, int | None] | None = None
    reason: str | None = None

    @property
    def is_over(self) -> bool:
        return self.reason is not None or not (self.unread or self.unembedded)

    def attempt(self, step: Callable[[], None]) -> None:
        try:
            call_user_code(step)
        except TorchbftError as error:
            self.reason = printable(str(error))[:MAX_REASON]


@dataclass(frozen=True)
class ReceiptSigner:
    """One member's part in receipts.

    Attributes:
        offering: What it serves.
        model: Its model.
        identity: The digests of that.
        run_id: The run that lists its key.
        key: Its identity key.
        clock: Returns the Unix time.
    """

    offering: api.Offering
    model: WholeModel
    identity: ModelIdentity
    run_id: bytes
    key: SigningKey
    clock: Callable[[], float] = time.time

    @staticmethod
    def of(offering: api.Offering, files: ModelFiles, seat: RankIdentity) -> ReceiptSigner:
        """Return the signer of a rank. Without a run file, it rejects every claim."""
        assert files.identity is not None
        model = WholeModel(offering.served, shards_only=offering.shards_only)
        offering = dataclasses.replace(offering, has_keys=seat.run is not None)
        if seat.rank:  # it checks the answers of any mode
            offering = dataclasses.replace(offering, shards_only=False)
        run_id = seat.run.run_id if seat.run else b""
        return ReceiptSigner(offering, model, files.identity, run_id, seat.key)

    @property
    def tolerance(self) -> float:
        """The error that float32 rounding may cause in a difference of logits, as for rollouts."""
        return Rl().tolerance

    def describe(self, job: Job, request: api.ApiRequest) -> Receipt:
        """Return the unsigned receipt of a finished job."""
        response, served = request.response(job, self.offering), self.offering.served
        settings: object = job.choices[0].row.sampling if job.choices else {}
        sampling = msgspec.to_builtins(settings, str_keys=True)
        seed, tokenizer = sampling.pop("seed", ""), getattr(served.generator, "tokenizer", None)
        return Receipt(
            version=receipts.VERSION,
            run_id=self.run_id.hex(),
            model=self.identity,
            dtype=served.dtype,
            tolerance=self.tolerance * (1 if job.choices else EMBEDDING_SHARE),
            kind=response["object"],
            request=job.digest,
            sampling=sampling,
            seed=str(seed),
            nonce=job.nonce,
            date=str(job.day)
            * (isinstance(request, ChatRequest | ResponsesRequest) and uses_date(tokenizer)),
            output=receipts.digest_of("output", receipts.output_of(response)),
            usage=response["usage"],
            tokens=[choice.row.tokens for choice in job.choices],
            ties=[choice.ties for choice in job.choices],
            signatures={},
        )

    def replies(self, claims: Sequence[bytes]) -> Iterator[SignatureReply]:
        """Check untrusted ``AnswerClaim``s, and sign each or give a reason. Never raises."""
        checks, generator = [_Check() for _ in claims], self.offering.served.generator
        with ExitStack() as held, self.model.using(holds=False) as model:
            for check, data in zip(checks, claims, strict=True):
                check.attempt(partial(self._rebuild, check, data, held))
                if check.is_over:
                    yield self._reply(check)
            yield from self._embedding_replies([x for x in checks if x.unembedded], model)
            texts = [(check, choice) for check in checks for choice in check.unread]
            rows = [(choice.row, choice.scores_prompt) for _, choice in texts]
            for index, reading in read_texts(generator, model, rows) if generator else ():
                check, choice = texts[index]
                if not check.is_over:
                    check.attempt(partial(self._check_text, choice, reading))
                    check.unread.pop()
                    if check.is_over:
                        yield self._reply(check)

    def _embedding_replies(self, checks: list[_Check], model: Any) -> Iterator[SignatureReply]:
        encoder: Any = self.offering.served.encoder
        claimed: list[Any] = [check.unembedded for check in checks]

        def compare(job: Job, width: int | None, own_BE: Tensor | None) -> None:
            with torch.no_grad():
                own_BE = encoder.embed(model, job.tokens) if own_BE is None else own_BE
            self.check_embeddings(job, own_BE, width)

        found = embed_together(encoder, model, [job.tokens for job, _ in claimed])
        for check, (job, width), own_BE in zip(checks, claimed, found, strict=True):
            check.attempt(partial(compare, job, width, own_BE))
            yield self._reply(check)

    def _reply(self, check: _Check) -> SignatureReply:
        if check.reason is None:
            return SignatureReply(check.digest, self.key.sign(SIGN_DOMAIN, check.digest), "")
        _log.warning("not signing an answer: %s", check.reason)
        return SignatureReply(check.digest, b"", check.reason)

    @torch.no_grad()
    def _rebuild(self, check: _Check, data: bytes, held: ExitStack) -> None:
        """Check all of a claim except what needs the model."""
        claim = wire.decode(data, AnswerClaim, limit=wire.MAX_CONTROL_BYTES)
        stated = decode_json(claim.receipt, Receipt)
        check.digest = stated.digest
        _require_equal(stated.model, self.identity, "model's ")
        request, served = api.parse(claim.body, KINDS[stated.kind]), self.offering.served
        _require(request.receipt, "the request asks for no receipt")
        days = [datetime.fromtimestamp(self.clock() + x, UTC).date() for x in DATE_SECONDS]
        day = days[stated.date == str(days[1])]
        job = request.job(self.offering, claim.body, nonce=stated.nonce, day=day)
        claimed = zip(job.choices, stated.tokens, stated.ties, claim.scores, strict=True)
        for choice, tokens, ties, scores in claimed:
            choice.ties, choice.scores = ties, scores
            _replay(choice, tokens, served.generator)
        if job.tokens is not None and served.encoder is not None:
            values = tensor_from_bytes(memoryview(bytearray(claim.embeddings)), torch.float32)
            job.embeddings = values.view(job.tokens.shape[1], served.encoder.width)
        _require_equal(stated, self.describe(job, request))
        held.enter_context(self.model.using(holds=request.redundancy != 0))
        if isinstance(request, api.EmbeddingsRequest):
            check.unembedded = job, request.dimensions
        check.unread = [*job.choices]

    def _check_text(self, choice: Choice, reading: Reading) -> None:
        generator, tolerance = self.offering.served.generator, self.tolerance
        row, scores, ties = choice.row, iter(choice.scores), {*choice.ties}
        _require(choice.ties == sorted(ties & {*range(len(row.tokens))}), "the ties are malformed")
        for place, token, logits_V in reading:
            if choice.top is not None:
                is_right = next(scores).is_close(logits_V, token, choice.top, tolerance)
                _require(is_right, f"the log probabilities of token {place} are not the model's")
            if place < 0:
                continue
            before = msgspec.structs.replace(row, tokens=row.tokens[:place])
            candidates = partial(before.candidates, before.constrain(logits_V, generator))
            if candidates(MAY_LIST * tolerance) == [token]:
                _require(place not in ties, f"token {place} is not a tie")
                continue
            is_possible = token in candidates(tolerance)
            _require(is_possible, f"token {place} is not the model's")
            is_certain = candidates(MUST_LIST * tolerance) == [token]
            _require(is_certain or place in ties, f"token {place} is an unlisted tie")

    def check_embeddings(self, job: Job, own_BE: Tensor, width: int | None) -> None:
        """Raise ReceiptError unless the first ``width`` values of each are the model's."""
        tolerance = self.tolerance * EMBEDDING_SHARE
        assert job.embeddings is not None
        own_BE = own_BE[:, :width].double()
        errors_B = (job.embeddings[:, :width] - own_BE).norm(dim=1)
        is_close_B = errors_B.isfinite() & (errors_B <= tolerance * own_BE.norm(dim=1))
        _require(is_close_B.all(), "an embedding is not the model's")


def encode_claim(receipt: Receipt, job: Job, body: bytes) -> bytes:
    """Return the message that asks for a signature. Raises DecodeError if it is too large."""
    vectors = b"" if job.embeddings is None else job.embeddings.numpy().tobytes()
    scores = [choice.scores for choice in job.choices]
    data = wire.encode(AnswerClaim(msgspec.json.encode(receipt), body, scores, vectors))
    if len(data) >= wire.MAX_CONTROL_BYTES:
        what = f"the request and its answer take {len(data):,} bytes, but a receipt covers only"
        raise DecodeError(f"{what} {wire.MAX_CONTROL_BYTES:,}; send fewer texts", code="oversized")
    return data


def _replay(choice: Choice, tokens: list[int], generator: Any) -> None:
    for token in tokens:
        _require(not choice.finish_reason, "a text continues after its end")
        _require(0 <= token < generator.vocabulary, "a token is not in the vocabulary")
        choice.accept(token, generator)
    _require(choice.finish_reason, "a text stops before its end")


def _require(condition: object, what: str) -> None:
    if not condition:
        raise ReceiptError(what, code="answer-rejected")


def _require_equal(stated: msgspec.Struct, own: msgspec.Struct, prefix: str = "") -> None:
    for name in own.__struct_fields__:
        _require(getattr(stated, name) == getattr(own, name), f"its own {prefix}{name} differs")
