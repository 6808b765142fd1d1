"""The ranks of ``torchbft serve``, which answer requests together.

Rank 0 takes requests from the HTTP server and broadcasts their tokens. The ranks then either run
the model with verified tensor parallelism, or vote on whole answers. Either way, rank 0 gets the
correct answer although up to f other ranks are Byzantine.

Shapes: B texts, T tokens, E embedding width, V vocabulary.
"""

from __future__ import annotations

import os
import queue
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor, nn

from torchbft.distributed.process_group import LAST_CALL_SECONDS, get_process_group
from torchbft.inference.http import (
    COMPLETIONS,
    EMBEDDINGS,
    MAX_NEW_TOKENS,
    MAX_TEXTS,
    InferenceResult,
    InferenceServer,
    Job,
    RequestError,
    Texts,
)
from torchbft.inference.redundant import vote_among_ranks
from torchbft.inference.sentence_modules import (
    NORMALIZED_MEAN,
    POOLED,
    PROMPT,
    EmbeddingHead,
    SentenceModules,
    read_modules,
)
from torchbft.inference.tensor_parallel.module import parallelize
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import ConfigError, HaltError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.protocols.redundancy.interface import VoteResult
from torchbft.pytorch.task import load_task
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

HEARTBEAT_SECONDS = 5.0
"""How often an idle rank 0 broadcasts, to stay within the group's 30-second timeout."""

MAX_TEXT_TOKENS = 512
"""Tokens per text in a request of ``MAX_TEXTS``, and the truncation of a plain encoder.

This bounds the work that rank 0 can demand: attention over 256 such texts takes 3 GB in MiniLM.
Fewer texts may be longer, up to the same cost and ``MAX_PASS_TOKENS`` each.
"""

MAX_PASS_TOKENS = 4096
"""Tokens per tensor-parallel pass. In MiniLM, a rank keeps 200 kB of partial sums per token."""

ANSWER_HEADER_BYTES = 1024
"""Allowance for the header of a serialized answer in a vote."""

STOP, HEARTBEAT = [-1, 0, 0], [0, 0, 0]
"""Special values of the header (tokens to generate, B, T) that rank 0 broadcasts."""


@dataclass
class TextEncoder:
    """Embeds a text from a model's last hidden states.

    Attributes:
        model: A ``transformers`` encoder.
        tokenizer: Its tokenizer.
        heads: The number of attention heads, or 0 to read it from the model's config.
        modules: The settings of a sentence-transformers model. Without them, an embedding is the
            normalized mean of the hidden states.
    """

    model: nn.Module
    tokenizer: Any
    heads: int = 0
    modules: SentenceModules | None = None
    path: ClassVar = EMBEDDINGS

    @staticmethod
    def load(folder: Path) -> TextEncoder:
        """Load a directory of sentence-transformers or of ``save_pretrained``.

        Raises as ``check_model_directory`` does.
        """
        modules = check_model_directory(folder)
        import transformers
        from tokenizers import normalizers

        folder = modules.transformer if modules else folder
        model = transformers.AutoModel.from_pretrained(folder, local_files_only=True)
        tokenizer: Any = transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True)
        if modules and modules.lower_case:  # unlike str.lower, this leaves special tokens intact
            backend = tokenizer.backend_tokenizer
            rest = [] if backend.normalizer is None else [backend.normalizer]
            backend.normalizer = normalizers.Sequence([normalizers.Lowercase(), *rest])
        return TextEncoder(model.float().eval(), tokenizer, modules=modules)

    @property
    def head(self) -> EmbeddingHead:
        """Turns hidden states into embeddings."""
        return self.modules.head if self.modules else NORMALIZED_MEAN

    @property
    def max_tokens(self) -> int:
        """The length to which a text is truncated."""
        if self.modules and self.modules.max_tokens:
            return self.modules.max_tokens
        # One token too many gets a long text rejected, where truncating it would change the result.
        most = MAX_PASS_TOKENS + 1 if self.modules else MAX_TEXT_TOKENS
        positions = getattr(self.model.config, "max_position_embeddings", -1)
        limit: int = getattr(self.tokenizer, "model_max_length", most)
        return min(most, limit, positions if positions > 0 else most)

    def tokens(self, texts: Texts, prompt_name: str | None = None) -> Tensor:
        """Return ids and mask as int64 (2, B, T), with the named or default prompt prepended.

        Raises:
            ValueError: The model has no such prompt.
        """
        prompts = self.modules.prompts if self.modules else {}
        if prompt_name is not None and prompt_name not in prompts:
            raise ValueError(f"prompt_name must be one of {sorted(prompts)}, got {prompt_name!r}")
        prompt = self.modules.default_prompt if self.modules else ""
        prompt = prompt if prompt_name is None else prompts[prompt_name]
        ids_BT, mask_BT = self._encode([prompt + text for text in texts])
        if prompt and self.modules and not self.modules.pools_prompt:
            (prompt_T,), _ = self._encode([prompt])
            length = len(prompt_T) - (int(prompt_T[-1]) in self.tokenizer.all_special_ids)
            mask_BT = mask_BT * torch.where(mask_BT.cumsum(1) <= length, PROMPT, POOLED)
        return torch.stack([ids_BT, mask_BT])

    def _encode(self, texts: Texts) -> tuple[Tensor, Tensor]:
        options = {"truncation": True, "max_length": self.max_tokens}
        encoded = self.tokenizer(texts, padding=True, return_tensors="pt", **options)
        return encoded["input_ids"], encoded["attention_mask"]


@dataclass
class TextGenerator:
    """Generates text with a character-level language model.

    Attributes:
        model: Maps ids (B, T) to the logits (B, T, V) of the next character.
        alphabet: The character of each id.
        heads: The number of attention heads.
        context: The number of characters that the model sees.
    """

    model: nn.Module
    alphabet: str
    heads: int
    context: int
    path: ClassVar = COMPLETIONS

    @staticmethod
    def load(state: Path, name: str) -> TextGenerator:
        """Load a checkpoint of the task ``name``.

        Raises:
            ConfigError: The task lacks ``alphabet``, ``heads`` or ``context``.
        """
        task: Any = load_task(name)
        if not all(hasattr(task, attribute) for attribute in ("alphabet", "heads", "context")):
            raise ConfigError(
                f"the task {name} cannot generate text",
                where="serve",
                hint="use --task kjv",
                code="not-a-text-task",
            )
        model = task.build_model()
        AgreedState.load(state, StateLayout.from_module(model)).load_into(model)
        return TextGenerator(model.eval(), task.alphabet, task.heads, task.context)

    def tokens(self, texts: Texts) -> Tensor:
        """Return ids and mask (2, 1, T) of the first text's end. Unknown characters get id 0."""
        ids = [max(0, self.alphabet.find(character)) for character in texts[0][-self.context :]]
        return torch.tensor([[ids], [[1] * len(ids)]])

    def generate(
        self,
        model: Callable[[Tensor], Tensor],
        ids_1T: Tensor,
        length: int,
        agree: Callable[[Tensor], Tensor] = lambda token: token,
        emit: Callable[[str], None] = lambda character: None,
    ) -> str:
        """Continue a prompt by greedy decoding.

        Args:
            model: The model, or its tensor-parallel version.
            ids_1T: The prompt.
            length: The number of characters to generate.
            agree: Makes all ranks use the same token, since rounding may break ties differently.
            emit: Receives each character as it is generated.
        """
        text = ""
        for _ in range(length):
            token = agree(model(ids_1T)[:, -1].argmax(-1))
            ids_1T = torch.cat([ids_1T, token[:, None]], 1)[:, -self.context :]
            text += self.alphabet[int(token)]
            emit(text[-1])
        return text


def check_model_directory(folder: Path) -> SentenceModules | None:
    """Check that ``folder`` can be served, and return its sentence-transformers modules if any.

    Raises:
        ConfigError: ``transformers`` is not installed, or the model is missing or not supported.
    """
    try:
        import transformers  # noqa: F401
    except ImportError:
        raise ConfigError(
            "transformers is not installed",
            hint="pip install transformers",
            code="missing-dependency",
        ) from None
    modules = read_modules(folder)
    transformer = modules.transformer if modules else folder
    if not (transformer / "config.json").is_file():
        raise ConfigError(f"no config.json in {transformer}", where="serve", code="unusable-model")
    return modules


def embed(
    model: Callable[..., Any], tokens: Tensor, head: EmbeddingHead = NORMALIZED_MEAN
) -> Tensor:
    """Map ids and mask (2, B, T) to embeddings (B, E)."""
    ids_BT, mask_BT = tokens
    output = model(input_ids=ids_BT, attention_mask=mask_BT.clamp(max=1))
    embeddings_BE: Tensor = head(output.last_hidden_state, mask_BT)
    return embeddings_BE


def embed_in_parts(
    model: Callable[..., Any], tokens: Tensor, head: EmbeddingHead = NORMALIZED_MEAN
) -> Tensor:
    """Like ``embed``, with at most ``MAX_PASS_TOKENS`` tokens, or else one text, per pass."""
    texts = max(1, MAX_PASS_TOKENS // tokens.shape[2])
    return torch.cat([embed(model, part, head) for part in torch.split(tokens, texts, 1)])


def request_shape(length: int, texts: int, tokens: int) -> tuple[int, int, int]:
    """Return the shape of a request's tokens. Raises HaltError if it exceeds the limits."""
    fits = 0 < tokens <= MAX_PASS_TOKENS and texts * tokens**2 <= MAX_TEXTS * MAX_TEXT_TOKENS**2
    if 0 <= length <= MAX_NEW_TOKENS and 0 < texts <= MAX_TEXTS and fits:
        return 2, texts, tokens
    raise HaltError(
        f"{texts} texts of {tokens} tokens, with {length} to generate, exceed the limits:"
        f" at most {MAX_PASS_TOKENS} tokens per text, and texts * tokens^2 of at most"
        f" {MAX_TEXTS} * {MAX_TEXT_TOKENS}^2",
        code="request-too-large",
    )


class ServingRank:
    """One rank of a server, in the default process group.

    Args:
        served: The model.
        redundancy: The size of the committee that votes on whole answers, or 0 for tensor
            parallelism.

    Raises:
        ConfigError: ``redundancy`` is negative or above 2f+1.
    """

    def __init__(self, served: TextEncoder | TextGenerator, redundancy: int = 0) -> None:
        self._served, self._redundancy = served, redundancy
        limit = 2 * FaultModel(peers := dist.get_world_size()).f + 1
        if not 0 <= redundancy <= limit:
            raise ConfigError(
                f"--redundancy must be between 0 and {limit} (2f+1 for {peers} peers),"
                f" got {redundancy}",
                code="bad-redundancy",
            )
        self._model = parallelize(served.model, heads=served.heads)
        self._width = 1
        if isinstance(served, TextEncoder):
            probe = torch.ones(2, 1, 1, dtype=torch.int64)
            self._width = embed(served.model, probe, served.head).shape[-1]

    def follow(self) -> None:
        """Run a rank other than 0, until rank 0 stops.

        Raises:
            HaltError: Rank 0 is unreachable or exceeds the limits, or too many ranks failed.
        """
        while (header := self._broadcast(torch.tensor(HEARTBEAT)).tolist()) != STOP:
            if header == HEARTBEAT:
                continue
            length, texts, tokens = header
            shape = request_shape(length, texts, tokens)
            try:
                with suppress(UserCodeError):  # see ``lead``
                    self._answer(self._broadcast(torch.zeros(shape, dtype=torch.int64)), length)
            except HaltError:
                if not self._redundancy:  # after a failed vote, the next can succeed
                    raise

    def lead(self, jobs: queue.Queue[Job | None]) -> None:
        """Run rank 0: answer ``jobs`` until the queue yields None or the process is interrupted.

        If the model raises an exception on a request, it does so on all ranks, and they continue
        with the next one. A rank that is alone in failing halts, since it is then out of step.
        """
        while (job := self._next_job(jobs)) is not None:
            self._serve(job)
        with suppress(HaltError, TimeoutError):  # the others may have been stopped too
            work = dist.broadcast(torch.tensor(STOP), 0, async_op=True)
            assert work is not None
            work.wait(timedelta(seconds=LAST_CALL_SECONDS))

    def _next_job(self, jobs: queue.Queue[Job | None]) -> Job | None:
        """Wait for a job, and send heartbeats meanwhile. Return None to stop."""
        while True:
            try:
                return jobs.get(timeout=HEARTBEAT_SECONDS)
            except queue.Empty:
                self._broadcast(torch.tensor(HEARTBEAT))
            except KeyboardInterrupt:
                return None

    def _serve(self, job: Job) -> None:
        """Broadcast a job to the other ranks, and set its result or error."""
        try:
            tokens = call_user_code(partial(self._tokenize, job))
            request_shape(job.length, *tokens.shape[1:])
        except (UserCodeError, HaltError) as error:
            job.answer.set_exception(RequestError(400, f"cannot tokenize the input: {error}"))
            return
        self._broadcast(torch.tensor([job.length, *tokens.shape[1:]]))
        try:
            job.answer.set_result(self._answer(self._broadcast(tokens), job.length, job.pieces.put))
        except UserCodeError as error:
            job.answer.set_exception(RequestError(500, f"the model failed on this input: {error}"))
        except HaltError as error:
            job.answer.set_exception(error)
            if not self._redundancy:
                raise

    def _tokenize(self, job: Job) -> Tensor:
        if isinstance(self._served, TextEncoder):
            return self._served.tokens(job.texts, job.prompt_name)
        return self._served.tokens(job.texts)

    def _broadcast(self, tensor: Tensor) -> Tensor:
        """Overwrite ``tensor`` with rank 0's, and return it."""
        dist.broadcast(tensor, 0)
        return tensor

    def _answer(
        self, tokens: Tensor, length: int, emit: Callable[[str], None] = lambda piece: None
    ) -> InferenceResult:
        """Compute one answer, by a vote or with tensor parallelism."""
        input_tokens = int(tokens[1].count_nonzero())
        if self._redundancy:
            vote = self._vote(tokens, length)
            if length:
                emit(vote.answer)
            names = get_process_group().members.names
            excluded = dict.fromkeys(vote.outliers, "answered something else") | dict(vote.failed)
            by_rank = {names.index(name): reason for name, reason in excluded.items()}
            return InferenceResult(vote.answer, input_tokens, by_rank, vote.risk)
        model, served = self._model, self._served
        output: Tensor | str
        if isinstance(served, TextEncoder):
            output = call_user_code(partial(embed_in_parts, model, tokens, served.head))
        else:
            generate = partial(served.generate, model, tokens[0], length, self._broadcast, emit)
            output = call_user_code(generate)
        return InferenceResult(output, input_tokens, model.excluded)

    def _vote(self, tokens: Tensor, length: int) -> VoteResult:
        """Vote on answers that the drawn ranks compute independently."""
        answer_bytes = ANSWER_HEADER_BYTES + 4 * max(length, tokens.shape[1] * self._width)
        return vote_among_ranks(
            lambda: self._answer_locally(tokens, length),
            tokens.numpy().tobytes() + length.to_bytes(8, "big"),
            distance="exact" if length else "relative_l2",
            k=self._redundancy,
            room=answer_bytes,
        )

    @torch.no_grad()
    def _answer_locally(self, tokens: Tensor, length: int) -> Tensor | str:
        if isinstance(self._served, TextGenerator):
            return self._served.generate(self._served.model, tokens[0], length)
        return embed(self._served.model, tokens, self._served.head)


def serve_rank(
    served: TextEncoder | TextGenerator,
    rank: int,
    peers: int,
    address: str,
    redundancy: int = 0,
    server: InferenceServer | None = None,
) -> None:
    """Serve as one rank, until rank 0 is interrupted or its queue yields None.

    Args:
        served: The model.
        rank: This process's rank.
        peers: The number of ranks.
        address: HOST:PORT of the rendezvous store, which rank 0 opens.
        redundancy: As for ``ServingRank``.
        server: The HTTP server on rank 0, and None on the others.
    """
    torch.set_num_threads(max(1, (os.cpu_count() or 1) // peers))
    dist.init_process_group("torchbft", f"tcp://{address}", rank=rank, world_size=peers)
    try:
        ranks = ServingRank(served, redundancy)
        if server is None:
            ranks.follow()
        else:
            ranks.lead(server.jobs)
    finally:
        dist.destroy_process_group()
