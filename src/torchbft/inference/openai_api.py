"""The requests and responses of the OpenAI API. A parameter is honoured or rejected."""

from __future__ import annotations

import base64
import secrets
import time
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, ClassVar, Literal, TypeVar

import msgspec
from msgspec import Meta
from torch import nn

from torchbft.inference.decoding import MAX_NEW_TOKENS, Continuation, Sampling
from torchbft.inference.jobs import (
    MAX_PROMPT_TOKENS,
    MAX_ROWS,
    MAX_TEXTS,
    Choice,
    Job,
    RequestError,
    request_shape,
)
from torchbft.inference.models import LanguageModel, Served
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import HaltError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.nesting import decode_json

CHECK_RISK = 1e-6
"""Bounds the probability that an error above the tolerance passes Freivalds' check."""

NEUTRAL: dict[str, list[object]] = {
    "best_of": [1],
    "echo": [False],
    "logprobs": [False],
    "modalities": [["text"]],
    "response_format": [{"type": "text"}],
    "store": [False],
    "suffix": [""],
    "tool_choice": ["none"],
    "tools": [[]],
}
"""Parameters that are not implemented, with the values that ask for what the server does anyway."""

Json = dict[str, Any]
_Text = Annotated[str, Meta(min_length=1)]
_Stop = Annotated[str, Meta(min_length=1, max_length=256)]
_NewTokens = Annotated[int, Meta(ge=1, le=MAX_NEW_TOKENS)]
_Penalty = Annotated[float, Meta(ge=-2, le=2)]
_R = TypeVar("_R", bound="ApiRequest")


def _invalid(code: str, message: object, param: str | None = None) -> RequestError:
    return RequestError(400, code, str(message), param)


@dataclass(frozen=True)
class Offering:
    """What a server offers.

    Attributes:
        name: The model's name.
        served: The model.
        peers: The number of ranks.
        redundancy: The default committee size, or 0 for tensor parallelism.
        shards_only: Reject requests for redundancy, for which ranks must hold the whole model.
        is_local: The model was given as a path, not as a hub name.
    """

    name: str
    served: Served
    peers: int
    redundancy: int = 0
    shards_only: bool = False
    is_local: bool = False

    @property
    def f(self) -> int:
        """The number of Byzantine ranks that are tolerated."""
        return FaultModel(self.peers).f

    def check_name(self, name: str | None) -> None:
        """Raise RequestError unless ``name`` is the model's, with or without a path, or None."""
        if name is not None and name.rstrip("/").split("/")[-1] != self.name.split("/")[-1]:
            message = f"the model {name[:80]!r} is not served here; use {self.name!r}"
            raise RequestError(404, "model_not_found", message, "model")

    def choose_redundancy(self, asked: int | None) -> int:
        """Return a request's redundancy. Raises RequestError if it cannot be provided."""
        most = 0 if self.shards_only else 2 * self.f + 1
        if asked is not None and not 0 <= asked <= most:
            why = "--shards-only" if self.shards_only else f"2f+1 for {self.peers} peers"
            message = f"redundancy must be between 0 and {most} ({why}), got {asked}"
            raise _invalid("invalid_value", message, "redundancy")
        if asked == 0 and self.f == 0:
            message = f"checked tensor parallelism needs at least 4 peers, got {self.peers}"
            raise _invalid("invalid_value", message, "redundancy")
        return self.redundancy if asked is None else asked

    def assurance_fields(self, job: Job) -> Json:
        """Return the fields that extend every response."""
        done, mode = job.assurance, "redundant" if job.redundancy else "tensor_parallel"
        outliers = {str(rank): reason for rank, reason in sorted(done.outliers.items())}
        risk = done.risk if job.redundancy else CHECK_RISK
        assurance = {
            "mode": mode if self.f else "unchecked",
            "redundancy": job.redundancy,
            "f": self.f,
            "risk": risk if self.f else float(done.workers != {0}),
            "workers": sorted(done.workers),
            "outliers": outliers,
        }
        fields = {"excluded": outliers, "risk": done.risk, "assurance": assurance}
        return fields | ({"warning": job.warning} if job.warning else {})


class ApiRequest(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The parameters of all routes. ``user`` is a label that by definition changes no answer."""

    model: str | None = None
    redundancy: int | None = None
    user: str = ""
    id_prefix: ClassVar[str]

    def job(self, offering: Offering) -> Job:
        """Tokenize the request. Raises RequestError if it is invalid."""
        name = f"{self.id_prefix}-{secrets.token_hex(12)}"
        job = Job(name, offering.choose_redundancy(self.redundancy))
        try:
            offering.check_name(self.model)
        except RequestError as error:
            if not (offering.is_local and self._accepts_any_model(offering.served)):
                raise
            job.warning = f"{error}, which gave this answer"
        try:
            self._fill(job, offering.served)
        except UserCodeError as error:
            raise _invalid("invalid_input", f"cannot tokenize the input: {error}") from None
        return job

    def _accepts_any_model(self, served: Served) -> bool:
        """Return whether release 0.1.0 served this request, whatever ``model`` it named."""
        return False

    def _fill(self, job: Job, served: Served) -> None:
        raise NotImplementedError

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        raise NotImplementedError


def parse(body: bytes, kind: type[_R]) -> _R:
    """Decode a request. A null is the same as an absent parameter. Raises RequestError."""
    try:
        fields = decode_json(body, Json)
        known = {field.name for field in msgspec.structs.fields(kind)}
        for name, value in fields.items():
            allowed = [(type(each), each) for each in (None, *NEUTRAL.get(name, ()))]
            if name not in known and (type(value), value) not in allowed:
                message = f"{name[:80]!r} is not supported; use only {', '.join(sorted(known))}"
                raise _invalid("unsupported_parameter", message, name[:80])
        given = {name: fields[name] for name in known if fields.get(name) is not None}
        return msgspec.convert(given, kind, str_keys=True)
    except msgspec.DecodeError as error:
        raise _invalid("invalid_value", str(error)[:400]) from None


class EmbeddingsRequest(ApiRequest, kw_only=True):
    """``prompt_name`` extends the API. It selects a prompt of a sentence-transformers model."""

    input: str | Annotated[list[str], Meta(min_length=1, max_length=MAX_TEXTS)]
    prompt_name: str | None = None
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: Annotated[int, Meta(ge=1)] | None = None
    id_prefix: ClassVar[str] = "embd"

    def _accepts_any_model(self, served: Served) -> bool:
        return True

    def _fill(self, job: Job, served: Served) -> None:
        assert served.encoder is not None
        if self.dimensions and self.dimensions > (width := served.encoder.width):
            message = f"dimensions must be at most {width}, got {self.dimensions}"
            raise _invalid("invalid_value", message, "dimensions")
        texts = [self.input] if isinstance(self.input, str) else self.input
        job.tokens = call_user_code(partial(served.encoder.tokens, texts, self.prompt_name))
        try:
            request_shape(*job.tokens.shape[1:])
        except HaltError as error:
            raise _invalid("invalid_input", error, "input") from None

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        encoder, vectors = offering.served.encoder, job.embeddings
        assert encoder is not None
        assert vectors is not None
        assert job.tokens is not None
        vectors, used = vectors[:, : self.dimensions], int(job.tokens[1].count_nonzero())
        if self.dimensions and encoder.head.normalizes:
            vectors = nn.functional.normalize(vectors)
        rows: list[Any] = vectors.tolist()
        if self.encoding_format == "base64":
            rows = [base64.b64encode(row.astype("<f4")).decode() for row in vectors.numpy()]
        data = [{"object": "embedding", "index": i, "embedding": row} for i, row in enumerate(rows)]
        usage = {"prompt_tokens": used, "total_tokens": used}
        body = {"id": job.id, "object": "list", "model": offering.name, "data": data}
        return body | {"usage": usage} | offering.assurance_fields(job)


class _StreamOptions(msgspec.Struct, forbid_unknown_fields=True):
    include_usage: bool = False


class TextRequest(ApiRequest, kw_only=True):
    """The parameters of both routes that generate text."""

    max_tokens: _NewTokens | None = None
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Annotated[float, Meta(ge=0, le=1)] = 1.0
    seed: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] | None = None
    n: Annotated[int, Meta(ge=1, le=MAX_ROWS)] = 1
    stop: _Stop | Annotated[list[_Stop], Meta(max_length=4)] = []
    presence_penalty: _Penalty = 0.0
    frequency_penalty: _Penalty = 0.0
    logit_bias: Annotated[
        dict[int, Annotated[float, Meta(ge=-100, le=100)]], Meta(max_length=1024)
    ] = {}
    stream: bool = False
    stream_options: _StreamOptions | None = None
    objects: ClassVar[tuple[str, str]]
    """The ``object`` of a response and of a chunk."""

    def _add_choices(
        self, job: Job, served: Served, prompts: list[list[int]], limit: int, *, is_chat: bool
    ) -> None:
        generator, longest = served.generator, max(map(len, prompts))
        assert generator is not None
        if self.stream_options and not self.stream:
            raise _invalid("invalid_value", "stream_options needs stream", "stream_options")
        if unknown := [token for token in self.logit_bias if not 0 <= token < generator.vocabulary]:
            raise _invalid("invalid_value", f"there is no token {unknown[0]}", "logit_bias")
        if not all(prompts):
            raise _invalid("invalid_input", "a prompt has no tokens", "prompt")
        if isinstance(generator, LanguageModel) and longest + limit > generator.context:
            message = f"{longest} prompt tokens and {limit} new ones exceed {generator.context}"
            raise _invalid("context_length_exceeded", f"{message}, the model's context length")
        if (rows := len(prompts) * self.n) > MAX_ROWS or rows * longest > MAX_PROMPT_TOKENS:
            message = f"{rows} choices of {longest} prompt tokens exceed the limits of {MAX_ROWS}"
            raise _invalid("invalid_value", f"{message} choices and {MAX_PROMPT_TOKENS} tokens")
        samples = self.top_p < 1 or self.n > 1
        sampling = Sampling(
            float(samples) if self.temperature is None else self.temperature,
            self.top_p,
            secrets.randbits(63) if self.seed is None else self.seed,
            self.presence_penalty,
            self.frequency_penalty,
            self.logit_bias,
        )
        stop = [self.stop] if isinstance(self.stop, str) else self.stop
        job.choices = [
            Choice(Continuation(prompt, limit, sampling, variant), stop, not is_chat)
            for prompt in prompts
            for variant in range(self.n)
        ]

    def _content(self, text: str, *, is_chunk: bool, is_first: bool) -> Json:
        raise NotImplementedError

    def _usage(self, job: Job) -> Json:
        prompt = sum(len(choice.row.prompt) for choice in job.choices[:: self.n])
        new = sum(len(choice.row.tokens) for choice in job.choices)
        return {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}

    def response(self, job: Job, offering: Offering) -> Json:
        """Return the response for a finished job."""
        choices = [
            {"index": index, "finish_reason": choice.finish_reason}
            | self._content(choice.text, is_chunk=False, is_first=True)
            for index, choice in enumerate(job.choices)
        ]
        body = {"id": job.id, "object": self.objects[0], "created": int(time.time())}
        body |= {"model": offering.name, "choices": choices, "usage": self._usage(job)}
        return body | offering.assurance_fields(job)


class ChunkWriter:
    """Builds the chunks of one streamed response."""

    def __init__(self, request: TextRequest, job: Job, offering: Offering) -> None:
        self._request, self._job, self._offering = request, job, offering
        self._head = {"id": job.id, "object": request.objects[1], "created": int(time.time())}
        self._head["model"] = offering.name
        self._begun: set[int] = set()

    def chunk(self, index: int, text: str, finish_reason: str | None = None) -> Json:
        """Return the chunk for a piece of a choice."""
        content = self._request._content(text, is_chunk=True, is_first=index not in self._begun)
        self._begun.add(index)
        return self._head | {
            "choices": [{"index": index, "finish_reason": finish_reason} | content]
        }

    def last_chunks(self) -> list[Json]:
        """Return each choice's finish reason, then the usage if asked. They carry the assurance."""
        job, options = self._job, self._request.stream_options
        chunks = [self.chunk(i, "", choice.finish_reason) for i, choice in enumerate(job.choices)]
        if options and options.include_usage:
            chunks.append(self._head | {"choices": [], "usage": self._request._usage(job)})
        elif options is None and isinstance(self._request, CompletionRequest):
            chunks[-1]["usage"] = self._request._usage(job)
        return [chunk | self._offering.assurance_fields(job) for chunk in chunks]


class CompletionRequest(TextRequest, kw_only=True):
    """The body of ``/v1/completions``."""

    prompt: _Text | Annotated[list[_Text], Meta(min_length=1, max_length=MAX_ROWS)]
    id_prefix: ClassVar[str] = "cmpl"
    objects: ClassVar[tuple[str, str]] = ("text_completion", "text_completion")

    def _accepts_any_model(self, served: Served) -> bool:
        return not isinstance(served.generator, LanguageModel)

    def _fill(self, job: Job, served: Served) -> None:
        assert served.generator is not None
        texts = [self.prompt] if isinstance(self.prompt, str) else self.prompt
        prompts = [call_user_code(partial(served.generator.encode, text)) for text in texts]
        self._add_choices(job, served, prompts, self.max_tokens or 16, is_chat=False)

    def _content(self, text: str, *, is_chunk: bool, is_first: bool) -> Json:
        return {"text": text, "logprobs": None}


class _TextPart(msgspec.Struct, forbid_unknown_fields=True):
    type: Literal["text"]
    text: str


class _ChatMessage(msgspec.Struct, forbid_unknown_fields=True):
    """Clients send a reply back with the last five fields, which must be empty."""

    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[_TextPart]
    refusal: None = None
    audio: None = None
    function_call: None = None
    annotations: tuple[()] | None = None
    tool_calls: tuple[()] | None = None

    def for_template(self) -> dict[str, str]:
        """Return the message as chat templates take it."""
        parts = self.content
        text = parts if isinstance(parts, str) else "\n".join(part.text for part in parts)
        return {"role": "system" if self.role == "developer" else self.role, "content": text}


class ChatRequest(TextRequest, kw_only=True):
    """The body of ``/v1/chat/completions``."""

    messages: Annotated[list[_ChatMessage], Meta(min_length=1)]
    max_completion_tokens: _NewTokens | None = None
    id_prefix: ClassVar[str] = "chatcmpl"
    objects: ClassVar[tuple[str, str]] = ("chat.completion", "chat.completion.chunk")

    def _fill(self, job: Job, served: Served) -> None:
        generator = served.generator
        if not isinstance(generator, LanguageModel) or not generator.tokenizer.chat_template:
            raise _invalid(
                "no_chat_template", "the model has no chat template; use /v1/completions"
            )
        if len(limits := {self.max_tokens, self.max_completion_tokens} - {None}) > 1:
            message = "max_tokens and max_completion_tokens differ; pass only one"
            raise _invalid("invalid_value", message, "max_tokens")
        messages = [message.for_template() for message in self.messages]
        prompt = call_user_code(partial(generator.encode_chat, messages))
        rest = max(1, min(MAX_NEW_TOKENS, generator.context - len(prompt)))
        self._add_choices(job, served, [prompt], next(iter(limits), 0) or rest, is_chat=True)

    def _content(self, text: str, *, is_chunk: bool, is_first: bool) -> Json:
        message = {"role": "assistant", "content": text} if is_first else {"content": text}
        return {"delta" if is_chunk else "message": message, "logprobs": None}
