"""The OpenAI API: what all routes share, embeddings and completions.

A parameter that would change the answer is honoured or rejected.
"""

from __future__ import annotations

import base64
import math
import secrets
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Annotated, Any, ClassVar, Literal, Protocol

import msgspec
import torch
from msgspec import Meta

from torchbft.inference.decoding import MAX_NEW_TOKENS, Continuation, Sampling
from torchbft.inference.jobs import (
    MAX_PROMPT_TOKENS,
    MAX_REQUEST_TOKENS,
    MAX_ROWS,
    MAX_TEXTS,
    Choice,
    Job,
    RequestError,
    TextPiece,
    request_shape,
)
from torchbft.inference.logprobs import chat_logprobs, completion_logprobs
from torchbft.inference.models import Generator, LanguageModel, Served
from torchbft.inference.receipts.format import (
    IGNORED,
    request_digest,
    short_name,
    with_plain_numbers,
)
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import ConfigError, HaltError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.nesting import decode_json

CHECK_RISK = 1e-6
"""Bounds the probability that an error above the tolerance passes Freivalds' check."""

NEUTRAL: dict[str, list[object]] = {
    "background": [False],
    "best_of": [1],
    "echo": [False],
    "function_call": ["none", "auto"],
    "functions": [[]],
    "logprobs": [False],
    "modalities": [["text"]],
    "parallel_tool_calls": [False, True],
    "reasoning_effort": ["none"],
    "response_format": [{"type": "text"}],
    "suffix": [""],
    "tool_choice": ["none", "auto"],
    "tools": [[]],
    "top_logprobs": [0],
    "truncation": ["disabled"],
    "verbosity": ["medium"],
}
"""Parameters that a route lacks, with the values that ask for what the server does anyway."""

MAX_BODY_BYTES = 1 << 20

Json = dict[str, Any]
_Stop = Annotated[str, Meta(max_length=1024)]
TopCount = Annotated[int, Meta(ge=0, le=20)]
_Texts = str | Annotated[list[int | str | list[int]], Meta(min_length=1)]
_Penalty = Annotated[float, Meta(ge=-2, le=2)]


def invalid(code: str, message: object, param: str | None = None) -> RequestError:
    """Return an error with status 400."""
    return RequestError(400, code, str(message), param)


def _split_texts(given: Any, most: int, param: str) -> list[Any]:
    """Return a list of strings, or a list of lists of token ids."""
    if isinstance(given, str) or (kinds := {*map(type, given)}) == {int}:
        return [given]
    if len(kinds) > 1 or len(given) > most:
        message = f"{param} must be at most {most} strings, or as many lists of token ids"
        raise invalid("invalid_value", message, param)
    return [*given]


def _check_tokens(tokens: Iterable[int], vocabulary: int, param: str) -> None:
    if unknown := [token for token in tokens if not 0 <= token < vocabulary]:
        message = f"there is no token {unknown[0]}; the model's ids are 0 to {vocabulary - 1}"
        raise invalid("invalid_value", message, param)


@dataclass(frozen=True)
class Offering:
    """What a server offers.

    Attributes:
        name: The model's name.
        served: The model.
        peers: The number of ranks.
        redundancy: The default committee size, or 0 for tensor parallelism.
        shards_only: Reject requests for redundancy, for which ranks must hold the whole model.
        has_keys: A run file lists the ranks' keys, so they can sign receipts.
    """

    name: str
    served: Served
    peers: int
    redundancy: int = 0
    shards_only: bool = False
    has_keys: bool = False

    @property
    def f(self) -> int:
        """The number of Byzantine ranks that are tolerated."""
        return FaultModel(self.peers).f

    def check_name(self, name: str | None) -> None:
        """Raise RequestError unless ``name`` is the model's, with or without a path, or None."""
        if name is not None and short_name(name) != short_name(self.name):
            message = f"the model {name[:80]!r} is not served here; use {self.name!r}"
            raise RequestError(404, "model_not_found", message, "model")

    def choose_redundancy(self, asked: int | None) -> int:
        """Return a request's redundancy. Raises RequestError if it cannot be provided."""
        most = 0 if self.shards_only else 2 * self.f + 1
        if asked is not None and not 0 <= asked <= most:
            why = "--shards-only" if self.shards_only else f"2f+1 for {self.peers} peers"
            message = f"redundancy must be between 0 and {most} ({why}), got {asked}"
            raise invalid("invalid_value", message, "redundancy")
        if asked == 0 and self.f == 0:
            message = f"checked tensor parallelism needs at least 4 peers, got {self.peers}"
            raise invalid("invalid_value", message, "redundancy")
        return self.redundancy if asked is None else asked

    def extension_fields(self, job: Job) -> Json:
        """Return the fields that extend a whole response."""
        return self.assurance_fields(job) | ({"receipt": job.receipt} if job.receipt else {})

    def assurance_fields(self, job: Job) -> Json:
        """Return those fields without the receipt."""
        done, mode = job.assurance, "redundant" if job.redundancy else "tensor_parallel"
        outliers = {str(rank): reason for rank, reason in sorted(done.outliers.items())}
        risk = done.risk if job.redundancy else CHECK_RISK
        if job.is_drafted:
            mode, risk = "receipt", 0.0
        assurance = {
            "mode": mode if self.f else "unchecked",
            "redundancy": job.redundancy,
            "f": self.f,
            "risk": risk if self.f else float(done.workers != {0}),
            "workers": sorted(done.workers),
            "outliers": outliers,
        }
        if job.is_rescored and not job.receipt:
            assurance["unchecked"] = ["logprobs"]
        return {"excluded": outliers, "risk": done.risk, "assurance": assurance}


class ApiRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The parameters of all routes."""

    model: str | None = None
    redundancy: int | None = None
    receipt: bool = False
    nonce: Annotated[str, Meta(max_length=256)] = ""
    id_prefix: ClassVar[str]

    @classmethod
    def prepare(cls, fields: Json) -> None:
        """Rewrite the spellings that only some clients use. Raises RequestError."""

    def job(self, offering: Offering, body: bytes, **chosen: Any) -> Job:
        """Tokenize the request, with ``chosen`` fields of ``Job``. Raises RequestError."""
        if self.receipt and not offering.has_keys:
            message = "ranks that meet without a run file have no keys; start them with --run"
            raise invalid("receipts_unavailable", message, "receipt")
        if self.receipt and offering.served.receipt_error:
            raise invalid("receipts_unavailable", offering.served.receipt_error, "receipt")
        name = f"{self.id_prefix}-{secrets.token_hex(12)}"
        job = Job(name, offering.choose_redundancy(self.redundancy), **chosen)
        job.nonce = self.nonce or job.nonce
        if self.receipt:  # if rank 0 chose the seed, it could try many
            job.digest = request_digest(decode_json(body))
            job.seed = int(job.digest[:16], 16) >> 1
        # A vote in half precision would choose tokens that the signers reject.
        uses_session = self.redundancy is not None and offering.served.dtype == "float32"
        if self.receipt and not uses_session and not offering.shards_only:
            job.is_drafted, job.redundancy = True, 0
        offering.check_name(self.model)
        try:
            self.fill(job, offering.served)
        except (UserCodeError, ConfigError) as error:
            raise invalid(
                "invalid_input", f"cannot use the input: {error.__cause__ or error}"
            ) from None
        return job

    def fill(self, job: Job, served: Served) -> None:
        """Give a job its tokens or its choices. Raises RequestError or UserCodeError."""
        raise NotImplementedError

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        raise NotImplementedError


def parse[R: ApiRequest](body: bytes, kind: type[R]) -> R:
    """Decode a request. A null is the same as an absent parameter. Raises RequestError."""
    if len(body) > MAX_BODY_BYTES:
        raise RequestError(413, "request_too_large", f"the limit is {MAX_BODY_BYTES} bytes")
    try:
        fields = with_plain_numbers(decode_json(body, Json))
    except msgspec.DecodeError as error:
        raise invalid("invalid_value", str(error)[:400]) from None
    return parse_fields(fields | dict.fromkeys(IGNORED), kind)


def parse_fields[R: ApiRequest](fields: Json, kind: type[R]) -> R:
    """Do the same for a decoded body."""
    kind.prepare(fields)
    known = {*kind.__struct_fields__}
    for name, value in fields.items():
        allowed = [(type(neutral), neutral) for neutral in (None, *NEUTRAL.get(name, ()))]
        if name not in known and (type(value), value) not in allowed:
            message = f"{name[:80]!r} is not supported; use only {', '.join(sorted(known))}"
            raise invalid("unsupported_parameter", message, name[:80])
    try:
        given = {name: fields[name] for name in known if fields.get(name) is not None}
        return msgspec.convert(given, kind, str_keys=True)
    except msgspec.DecodeError as error:
        raise invalid("invalid_value", str(error)[:400]) from None


class EmbeddingsRequest(ApiRequest, kw_only=True):
    """``prompt_name`` extends the API. It selects a prompt of a sentence-transformers model."""

    input: _Texts
    prompt_name: str | None = None
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: Annotated[int, Meta(ge=1)] | None = None
    id_prefix: ClassVar[str] = "embd"

    def fill(self, job: Job, served: Served) -> None:
        """See ``ApiRequest.fill``."""
        assert served.encoder is not None
        if self.dimensions and self.dimensions > (width := served.encoder.width):
            message = f"dimensions must be at most {width}, got {self.dimensions}"
            raise invalid("invalid_value", message, "dimensions")
        texts = _split_texts(self.input, MAX_TEXTS, "input")
        try:
            if isinstance(texts[0], str):
                job.tokens = call_user_code(partial(served.encoder.tokens, texts, self.prompt_name))
            else:
                job.tokens = self._pad(texts, served.encoder)
            request_shape(*job.tokens.shape[1:])
        except HaltError as error:
            raise invalid("invalid_input", error, "input") from None

    def _pad(self, texts: list[list[int]], encoder: Any) -> torch.Tensor:
        if self.prompt_name or not all(0 < len(ids) <= encoder.max_tokens for ids in texts):
            message = f"a text must have 1 to {encoder.max_tokens} token ids, and no prompt_name"
            raise invalid("invalid_input", message, "input")
        _check_tokens(chain(*texts), len(encoder.tokenizer), "input")
        padded = encoder.tokenizer.pad({"input_ids": texts}, return_tensors="pt")
        return torch.stack([padded["input_ids"], padded["attention_mask"]])

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        encoder, vectors = offering.served.encoder, job.embeddings
        assert encoder is not None
        assert vectors is not None
        assert job.tokens is not None
        vectors, used = vectors[:, : self.dimensions], int(job.tokens[1].count_nonzero())
        if self.dimensions and encoder.head.normalizes:
            # Signers need bitwise identical values, so the order of summation must not matter.
            norms = [[math.sqrt(math.fsum(x * x for x in row)) or 1.0] for row in vectors.tolist()]
            vectors = (vectors / torch.tensor(norms, dtype=torch.float64)).float()
        rows: list[Any] = vectors.tolist()
        if self.encoding_format == "base64":
            rows = [base64.b64encode(row.astype("<f4")).decode() for row in vectors.numpy()]
        data = [{"object": "embedding", "index": i, "embedding": row} for i, row in enumerate(rows)]
        usage = {"prompt_tokens": used, "total_tokens": used}
        body = {"id": job.id, "object": "list", "model": offering.name, "data": data}
        return body | {"usage": usage} | offering.extension_fields(job)


class _StreamOptions(msgspec.Struct):
    include_usage: bool | None = None


def _check_lengths(generator: Generator, rows: int, prompt: int, new: int) -> None:
    if isinstance(generator, LanguageModel) and prompt + new > generator.context:
        message = f"{prompt} prompt tokens and {new} new ones exceed {generator.context}"
        raise invalid("context_length_exceeded", f"{message}, the model's context length")
    for what, count, most in (
        ("choices", rows, MAX_ROWS),
        ("new tokens per choice", new, max(generator.context, MAX_NEW_TOKENS)),
        ("prompt tokens in all choices", rows * prompt, max(generator.context, MAX_PROMPT_TOKENS)),
        ("tokens in all choices", rows * (prompt + new), MAX_REQUEST_TOKENS),
    ):
        if count > most:
            raise invalid("invalid_value", f"a request may have {most} {what}, got {count}")


class StreamWriter(Protocol):
    """Builds the events of one streamed response.

    Attributes:
        ending: What follows the last event.
    """

    ending: bytes

    def first_events(self) -> list[Json]:
        """Return the events before any text."""

    def events(self, piece: TextPiece) -> list[Json]:
        """Return the events for a piece of a choice."""

    def last_events(self) -> list[Json]:
        """Return the events for the finished job. Raises RequestError."""

    def failure(self, error: RequestError) -> Json:
        """Return the event for an error."""


class SamplingRequest(ApiRequest, kw_only=True):
    """The parameters of all routes that generate text. None stands for the model's setting."""

    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Annotated[float, Meta(ge=0, le=1)] | None = None
    top_k: Annotated[int, Meta(ge=-1, le=2**31)] | None = None
    min_p: Annotated[float, Meta(ge=0, le=1)] | None = None
    repetition_penalty: Annotated[float, Meta(ge=0.1, le=10)] | None = None
    seed: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] | None = None
    presence_penalty: _Penalty = 0.0
    frequency_penalty: _Penalty = 0.0
    stream: bool = False
    stream_options: _StreamOptions | None = None

    def writer(self, job: Job, offering: Offering) -> StreamWriter:
        """Return the writer of a streamed response."""
        raise NotImplementedError


class TextRequest(SamplingRequest, kw_only=True):
    """The parameters of both routes that have choices."""

    n: Annotated[int, Meta(ge=1, le=MAX_ROWS)] = 1
    stop: _Stop | Annotated[list[_Stop], Meta(max_length=64)] = []
    logit_bias: Annotated[
        dict[int, Annotated[float, Meta(ge=-100, le=100)]], Meta(max_length=1024)
    ] = {}
    objects: ClassVar[tuple[str, str]]
    """The ``object`` of a response and of a chunk."""

    @classmethod
    def prepare(cls, fields: Json) -> None:
        """See ``ApiRequest.prepare``."""
        if fields.get("best_of") == fields.get("n"):
            fields["best_of"] = None

    def _sampling(self, generator: Generator, seed: int) -> Sampling:
        given = {name: getattr(self, name) for name in Sampling.__struct_fields__}
        settings: Json = {"temperature": 1.0, "seed": seed, **generator.sampling_defaults}
        settings |= {name: value for name, value in given.items() if value is not None}
        settings["top_k"] = max(0, settings.get("top_k", 0))  # some clients send -1 for no limit
        return Sampling(**settings)

    def _add_choices(
        self,
        job: Job,
        served: Served,
        prompts: list[list[int]],
        limit: int,
        top: int | None,
        *,
        is_chat: bool,
    ) -> None:
        generator, longest = served.generator, max(map(len, prompts))
        assert generator is not None
        _check_tokens(self.logit_bias, generator.vocabulary, "logit_bias")
        _check_tokens(chain(*prompts), generator.vocabulary, "prompt")
        if not all(prompts):
            raise invalid("invalid_value", "a prompt has no tokens", "prompt")
        _check_lengths(generator, len(prompts) * self.n, longest, limit)
        sampling, used = self._sampling(generator, job.seed), Counter[object]()
        stop = [*filter(None, [self.stop] if isinstance(self.stop, str) else self.stop)]
        for prompt in (prompt for prompt in prompts for _ in range(self.n)):
            # With a seed, a prompt gets the texts that it would get in a request of its own.
            used[key := None if self.seed is None else tuple(prompt)] += 1
            row = Continuation(prompt, limit, sampling, used[key] - 1)
            job.choices.append(Choice(row, stop, not is_chat, top=top))

    def _content(self, job: Job, index: int) -> Json:
        raise NotImplementedError

    def _ending(self, choice: Choice, generator: Any) -> Json:
        choice.check_complete(generator)
        describe = completion_logprobs if choice.continues_prompt else chat_logprobs
        logprobs = None if choice.top is None else describe(choice, generator)
        return {"finish_reason": choice.finish_reason, "logprobs": logprobs}

    def _usage(self, job: Job) -> Json:
        prompt = sum(len(choice.row.prompt) for choice in job.choices[:: self.n])
        new = sum(len(choice.row.tokens) for choice in job.choices)
        return {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        choices = [
            {"index": index}
            | self._content(job, index)
            | self._ending(choice, offering.served.generator)
            for index, choice in enumerate(job.choices)
        ]
        body = {"id": job.id, "object": self.objects[0], "created": int(time.time())}
        body |= {"model": offering.name, "choices": choices, "usage": self._usage(job)}
        return body | offering.extension_fields(job)


class ChunkWriter:
    """A ``StreamWriter`` for a response with choices."""

    ending = b"data: [DONE]\n\n"

    def __init__(self, request: TextRequest, job: Job, offering: Offering) -> None:
        self._request, self._job, self._offering = request, job, offering
        self._head = {"id": job.id, "object": request.objects[1], "created": int(time.time())}
        self._head["model"] = offering.name
        self._begun: set[int] = set()

    def first_events(self) -> list[Json]:
        """See ``StreamWriter``."""
        return []

    def events(self, piece: TextPiece) -> list[Json]:
        """See ``StreamWriter``."""
        return [self._chunk(*piece)]

    def last_events(self) -> list[Json]:
        """Return each choice's finish reason, then the usage if asked. They carry the assurance."""
        job, options = self._job, self._request.stream_options
        chunks = [x for index in range(len(job.choices)) for x in self._closing_chunks(index)]
        if options and options.include_usage:
            chunks.append(self._head | {"choices": [], "usage": self._request._usage(job)})
        elif options is None and isinstance(self._request, CompletionRequest):
            chunks[-1]["usage"] = self._request._usage(job)
        chunks[-1] |= self._offering.extension_fields(job)
        return [chunk | self._offering.assurance_fields(job) for chunk in chunks]

    def failure(self, error: RequestError) -> Json:
        """See ``StreamWriter``."""
        return error.body

    def _content(self, index: int, text: str, reasoning: str, *, is_first: bool) -> Json:
        return {"text": (self._job.choices[index].echo or "") * is_first + text}

    def _chunk(self, index: int, text: str, reasoning: str = "") -> Json:
        content = self._content(index, text, reasoning, is_first=index not in self._begun)
        self._begun.add(index)
        choice = {"index": index, "finish_reason": None, "logprobs": None} | content
        return self._head | {"choices": [choice]}

    def _closing_chunks(self, index: int) -> list[Json]:
        chunk, generator = self._chunk(index, ""), self._offering.served.generator
        chunk["choices"][0] |= self._request._ending(self._job.choices[index], generator)
        return [chunk]


class CompletionRequest(TextRequest, kw_only=True):
    """The body of ``/v1/completions``."""

    prompt: _Texts
    max_tokens: Annotated[int, Meta(ge=0)] | None = None
    echo: bool = False
    logprobs: TopCount | bool = False
    id_prefix: ClassVar[str] = "cmpl"
    objects: ClassVar[tuple[str, str]] = ("text_completion", "text_completion")

    @classmethod
    def prepare(cls, fields: Json) -> None:
        """See ``ApiRequest.prepare``."""
        super().prepare(fields)
        if fields.get("prompt", "") is None:
            fields["prompt"] = ""

    def fill(self, job: Job, served: Served) -> None:
        """See ``ApiRequest.fill``."""
        generator, texts = served.generator, _split_texts(self.prompt, MAX_ROWS, "prompt")
        assert generator is not None
        prompts = [
            call_user_code(partial(generator.encode, x)) if isinstance(x, str) else x for x in texts
        ]
        limit = 16 if self.max_tokens is None else self.max_tokens
        top = None if self.logprobs is False else int(self.logprobs)
        self._add_choices(job, served, prompts, limit, top, is_chat=False)
        for index, choice in enumerate(job.choices):
            text, choice.finish_reason = texts[index // self.n], None if limit else "length"
            if self.echo:
                choice.echo = text if isinstance(text, str) else generator.decode(text)

    def _content(self, job: Job, index: int) -> Json:
        return {"text": (job.choices[index].echo or "") + job.choices[index].text}

    def writer(self, job: Job, offering: Offering) -> ChunkWriter:
        """Return the writer of a streamed response."""
        return ChunkWriter(self, job, offering)
