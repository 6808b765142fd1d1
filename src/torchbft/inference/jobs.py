"""Requests between the HTTP server and rank 0: their state, their queue, and batching."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from torchbft.inference.chat.reader import ReplyReader
from torchbft.inference.decoding import Continuation
from torchbft.inference.models import MAX_PASS_TOKENS, MAX_TEXT_TOKENS, Generator
from torchbft.inference.receipts.format import Receipt, digest_of
from torchbft.inference.token_scores import TokenScore
from torchbft.primitives.errors import HaltError, TorchbftError

MAX_TEXTS = 256
"""Texts to embed per request. At 512 tokens each, MiniLM's hidden states take 200 MB."""

MAX_ROWS = 32
"""Texts that are generated together."""

MAX_PROMPT_TOKENS = 8192
"""The number of texts to generate times the longest prompt, unless the context is longer."""

MAX_REQUEST_TOKENS = 1 << 20
"""The same, including the tokens to generate."""


CALL_ID_LETTERS = 9
"""Mistral's templates accept no other length."""


class RequestError(TorchbftError):
    """An HTTP error status with a body in OpenAI's format."""

    def __init__(self, status: int, code: str, message: str, param: str | None = None) -> None:
        super().__init__(message)
        kind = "invalid_request_error" if status < 500 else "server_error"
        kind = "rate_limit_error" if status == 429 else kind
        self.status = status
        self.body = {"error": {"message": message, "type": kind, "param": param, "code": code}}


def request_shape(texts: int, tokens: int) -> tuple[int, int, int]:
    """Return the shape of the tokens to embed. Raises HaltError if it exceeds the limits."""
    fits = 0 < tokens <= MAX_PASS_TOKENS and texts * tokens**2 <= MAX_TEXTS * MAX_TEXT_TOKENS**2
    if 0 < texts <= MAX_TEXTS and fits:
        return 2, texts, tokens
    raise HaltError(
        f"{texts} texts of {tokens} tokens exceed the limits: 1 to {MAX_PASS_TOKENS} tokens per"
        f" text, and texts * tokens^2 of at most {MAX_TEXTS} * {MAX_TEXT_TOKENS}^2",
        code="request-too-large",
    )


@dataclass
class Assurance:
    """How an answer was verified.

    Attributes:
        risk: The probability that only Byzantine ranks answered a vote.
        workers: The ranks whose results were used.
        outliers: The reason for each rank that was excluded or outvoted.
    """

    risk: float = 0.0
    workers: set[int] = field(default_factory=set)
    outliers: dict[int, str] = field(default_factory=dict)

    def add(self, other: Assurance) -> None:
        """Include that of another part of the answer."""
        self.risk += other.risk * (1 - self.risk)
        self.workers |= other.workers
        self.outliers |= other.outliers


@dataclass
class Choice:
    """Turns the tokens of one text into what the client receives.

    Attributes:
        row: The text's prompt, settings and tokens.
        stop: Strings that end it, and are not part of it.
        continues_prompt: The text directly follows its prompt, unlike a chat reply.
        text: What has been released. It never includes a part of a character or stop string.
        finish_reason: ``"stop"``, ``"tool_calls"`` or ``"length"`` once it has ended.
        echo: The text of the prompt, if the response repeats it.
        top: How many of the most likely tokens to report, or None for no log probabilities.
        scores: The log probabilities.
        ties: For a receipt, the positions at which rounding could give another token.
        reader: Separates the text from reasoning and tool calls, if the reply can have any.
        is_json: The text must follow a schema.
    """

    row: Continuation
    stop: Sequence[str] = ()
    continues_prompt: bool = True
    text: str = ""
    finish_reason: str | None = None
    echo: str | None = None
    top: int | None = None
    scores: list[TokenScore] = field(default_factory=list)
    ties: list[int] = field(default_factory=list)
    reader: ReplyReader | None = None
    is_json: bool = False

    @property
    def reasoning(self) -> str:
        """The reasoning so far."""
        return self.reader.reasoning if self.reader else ""

    @property
    def calls(self) -> list[tuple[str, str]]:
        """The name of each function that it calls, and the arguments as JSON."""
        return self.reader.calls if self.reader else []

    @property
    def scores_prompt(self) -> bool:
        """Whether ``scores`` begins with the second token of the prompt."""
        return self.echo is not None and self.top is not None

    def accept(self, token: int, generator: Generator) -> str:
        """Append a token, and return the text that this releases."""
        row, is_end = self.row, token in generator.end_tokens
        row.tokens.append(token)
        decode = partial(generator.decode, after=row.prompt if self.continues_prompt else ())
        is_last = is_end or len(row.tokens) >= row.limit
        if self.reader:  # stop strings apply to the answer, where special tokens are spelled out
            self.reader.read([] if is_end else [token], is_last=is_last)
            if is_end:
                self.reader.recover_answer(decode(row.tokens[:-1], special=True))
            forms = self.reader.answer, ""
        else:
            text = decode(row.tokens[:-1] if is_end else row.tokens)
            forms = text, decode(row.tokens, special=True) if self.stop else ""
        text = forms[0]
        cuts = [[form.index(stop) for stop in self.stop if stop in form] for form in forms]
        if any(cuts) or is_end or (self.reader and self.reader.is_full):
            self.finish_reason = "tool_calls" if self.calls else "stop"
        elif is_last:
            self.finish_reason = "length"
        elif generator.is_open(token):
            return ""
        else:
            text = text.rstrip("\ufffd")
            cuts = [self._open_stops(form.rstrip("\ufffd")) for form in forms]
        text = text[: min(cuts[0], default=None)]
        if cuts[1]:
            head = self._without_special(forms[1][: min(cuts[1])], decode)
            while not head.startswith(text):
                text = text[:-1]
        piece = text[len(self.text) :]
        self.text += piece
        return piece

    def check_complete(self, generator: Any) -> None:
        """Raise RequestError if the text has ended outside its grammar, or without its call."""
        row = self.row
        if not (row.grammar and row.tokens[-1] in generator.end_tokens):
            if self.is_json and self.finish_reason == "stop":
                message = "a stop string has cut the JSON answer; omit stop"
                raise RequestError(400, "invalid_value", message, "stop")
            return
        if not generator.constraints.is_complete(row.grammar, row.tokens[:-1]):
            message = "the answer could not be kept within the schema; simplify that"
            raise RequestError(500, "schema_not_met", message)
        if self.reader and self.reader.lacks_call:
            raise RequestError(500, "schema_not_met", "the model's tool call is malformed; retry")

    def _open_stops(self, text: str) -> list[int]:
        """Return where a stop string may have begun."""
        starts = range(max(0, len(text) - max(map(len, self.stop), default=0)), len(text))
        return [at for at in starts if any(stop.startswith(text[at:]) for stop in self.stop)]

    def _without_special(self, head: str, decode: Callable[..., str]) -> str:
        """Remove the special tokens from a start of the text."""
        tokens = [*self.row.tokens]
        while not head.startswith(whole := decode(tokens, special=True)):
            tokens.pop()
        return decode(tokens) + head[len(whole) :]


class TextPiece(NamedTuple):
    """New text and new reasoning of the choice with this number."""

    number: int
    text: str
    reasoning: str = ""


@dataclass(eq=False)
class Job:
    """A request to embed ``tokens`` or to generate ``choices``.

    Attributes:
        id: The id in its response and in the log of outliers.
        redundancy: The size of the committee, or 0 for tensor parallelism.
        tokens: The ids and mask (2, B, T) to embed.
        choices: The texts to generate.
        emit: Receives pieces of text, and then None or an error. Rank 0's thread calls it.
        embeddings: The result (B, E).
        assurance: How the result was verified.
        is_alone: It must not share a batch, since one that it was in has failed.
        is_cancelled: The client has gone.
        interruptions: How often the group of ranks broke up while computing it.
        is_drafted: Rank 0 computes it alone, and the signers of its receipt check it.
        is_rescored: Any log probabilities come from a pass that rank 0 has run alone.
        digest: The digest of its request, if that asks for a receipt.
        seed: Used unless the request has one.
        nonce: Likewise.
        day: What a chat template takes for today.
        receipt: Its receipt, once that is signed.
    """

    id: str
    redundancy: int
    tokens: Tensor | None = None
    choices: list[Choice] = field(default_factory=list)
    emit: Callable[[TextPiece | RequestError | None], Any] = lambda event: None
    embeddings: Tensor | None = None
    assurance: Assurance = field(default_factory=Assurance)
    is_alone: bool = False
    is_cancelled: bool = False
    interruptions: int = 0
    is_drafted: bool = False
    is_rescored: bool = False
    digest: str = ""
    seed: int = field(default_factory=lambda: secrets.randbits(63))
    nonce: str = field(default_factory=lambda: secrets.token_hex(16))
    day: date = field(default_factory=lambda: datetime.now(UTC).date())
    receipt: Receipt | None = None

    @property
    def has_scores(self) -> bool:
        """Whether the response has log probabilities."""
        return any(choice.top is not None for choice in self.choices)

    @property
    def lacks_scores(self) -> bool:
        """Whether rank 0 must read the finished texts for their log probabilities."""
        scored = (choice for choice in self.choices if choice.top is not None)
        return any(x.scores_prompt or len(x.scores) < len(x.row.tokens) for x in scored)

    @property
    def lengths(self) -> list[int]:
        """The number of tokens in each text that remains to be computed."""
        if self.is_cancelled or self.embeddings is not None:
            return []
        if self.tokens is not None:
            return [self.tokens.shape[2]] * self.tokens.shape[1]
        return [choice.row.length for choice in self.choices if not choice.finish_reason]

    def deliver(
        self, number: int, token: int, generator: Generator, logits_V: Tensor | None = None
    ) -> None:
        """Append a token to a choice, and emit what that releases. Its logits give its score."""
        choice = self.choices[number]
        if logits_V is not None and choice.top is not None and not choice.scores_prompt:
            choice.scores.append(TokenScore.of(logits_V, token, choice.top))
        known = len(choice.reasoning)
        piece = TextPiece(number, choice.accept(token, generator), choice.reasoning[known:])
        if piece.text or piece.reasoning:
            self.emit(piece)

    def tool_calls(self, number: int) -> list[dict[str, Any]]:
        """Return a choice's calls in the form of the API. A signer derives the same ids."""
        return [
            {
                "id": digest_of("call", [self.digest, self.nonce, number, place])[:CALL_ID_LETTERS],
                "type": "function",
                "function": {"name": name, "arguments": arguments},
            }
            for place, (name, arguments) in enumerate(self.choices[number].calls)
        ]

    def can_join(self, batch: Sequence[Job]) -> bool:
        """Return whether this job can be computed together with others."""
        first, lengths = batch[0], [length for job in (*batch, self) for length in job.lengths]
        if self.is_alone or first.is_alone or self.redundancy != first.redundancy:
            return False
        rows = MAX_ROWS if self.tokens is None else MAX_TEXTS
        fits = len(lengths) <= rows and len(lengths) * max(lengths, default=0) <= MAX_PASS_TOKENS
        return fits and (self.tokens is None) == (first.tokens is None)


class RequestQueue:
    """Jobs in order of arrival. The HTTP server bounds their number. Thread-safe."""

    def __init__(self) -> None:
        self._jobs: list[Job] = []
        self._changed = threading.Condition()

    def __len__(self) -> int:
        return len(self._jobs)

    def put(self, job: Job) -> None:
        """Append a job."""
        with self._changed:
            self._jobs.append(job)
            self._changed.notify()

    def cancel(self, job: Job) -> None:
        """Remove a job, or end its computation after the current step."""
        with self._changed:
            job.is_cancelled = True
            self._jobs = [other for other in self._jobs if other is not job]

    def take(self, seconds: float) -> list[Job]:
        """Remove the oldest job and those that fit its batch. Wait at most ``seconds`` for one."""
        with self._changed:
            self._changed.wait_for(lambda: self._jobs, seconds)
            batch: list[Job] = []
            for job in self._jobs:
                if not batch or job.can_join(batch):
                    batch.append(job)
            self._jobs = [job for job in self._jobs if job not in batch]
            return batch

    def fail_all(self, error: RequestError) -> None:
        """End all waiting jobs with an error."""
        with self._changed:
            jobs, self._jobs = self._jobs, []
        for job in jobs:
            job.emit(error)
