"""Answers to requests from a model that several peers compute.

Rank 0, the *front*, takes requests (``front.py``) and hands their tokens to all ranks; each
computes its part, and checks others' (``parallel.py``). So the answer is right at the front
although f ranks lie.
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
    MAX_TEXTS,
    MAX_WRITTEN,
    Answer,
    InferenceServer,
    Job,
    Refusal,
    Texts,
)
from torchbft.inference.redundant import vote_among_ranks
from torchbft.inference.tensor_parallel.module import parallelize
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import ConfigError, HaltError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.protocols.redundancy.interface import VoteResult
from torchbft.pytorch.task import load_task
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

HEARTBEAT_SECONDS = 5.0
"""Ranks wait for the front no longer than a time-out of the group, which is 30 seconds."""

LONGEST = 512
"""Tokens of a text; what follows is cut off, as is what lies beyond the model's positions.
Attention of 256 such texts takes 3 GB in MiniLM, and no front may ask its ranks for more."""

MOST_TOKENS = 4096
"""Of one pass through the divided model: of each, a rank keeps what all sent, 200 kB in MiniLM."""

ANSWER_HEAD_BYTES = 1024
"""Of a vote's answer beside its numbers or letters."""

STOP, HEARTBEAT = [-1, 0, 0], [0, 0, 0]


@dataclass
class TextEncoder:
    """``model`` gives hidden states; their mean over tokens is the embedding of a text."""

    model: nn.Module
    tokenizer: Any
    heads: int = 0
    path: ClassVar = EMBEDDINGS

    @staticmethod
    def load(folder: Path) -> TextEncoder:
        """A model and tokenizer as ``transformers`` saves them. Raises ConfigError."""
        check_model_directory(folder)
        import transformers

        given: dict[str, Any] = {"local_files_only": True}
        model = transformers.AutoModel.from_pretrained(folder, **given).float()
        return TextEncoder(
            model.eval(), transformers.AutoTokenizer.from_pretrained(folder, **given)
        )

    def tokens(self, texts: Texts) -> Tensor:
        """Ids and mask: int64 (2, B, T). A text ends where the model's positions do."""
        positions = getattr(self.model.config, "max_position_embeddings", LONGEST)
        longest = min(LONGEST, positions, getattr(self.tokenizer, "model_max_length", LONGEST))
        given: dict[str, Any] = {"truncation": True, "max_length": longest}
        found = self.tokenizer(texts, padding=True, return_tensors="pt", **given)
        return torch.stack([found["input_ids"], found["attention_mask"]])


@dataclass
class TextGenerator:
    """``model`` gives logits (B, T, V) of the next letter of ``alphabet``, from ``context``."""

    model: nn.Module
    alphabet: str
    heads: int
    context: int
    path: ClassVar = COMPLETIONS

    @staticmethod
    def load(state: Path, name: str) -> TextGenerator:
        """An agreed model of a task with these three attributes. Raises ConfigError."""
        task: Any = load_task(name)
        if not all(hasattr(task, asked) for asked in ("alphabet", "heads", "context")):
            raise ConfigError(f"the task {name} writes no text", where="serve", hint="--task kjv")
        model = task.build_model()
        AgreedState.load(state, StateLayout.from_module(model)).load_into(model)
        return TextGenerator(model.eval(), task.alphabet, task.heads, task.context)

    def tokens(self, texts: Texts) -> Tensor:
        """The end of one text: int64 (2, 1, T), the second row ones. What is no letter is the
        first one."""
        ids = [max(0, self.alphabet.find(letter)) for letter in texts[0][-self.context :]]
        return torch.tensor([[ids], [[1] * len(ids)]])

    def write(
        self,
        model: Callable[[Tensor], Tensor],
        ids_1T: Tensor,
        length: int,
        agreed: Callable[[Tensor], Tensor] = lambda letter: letter,
        say: Callable[[str], None] = lambda letter: None,
    ) -> str:
        """The most likely letters after a text. ``agreed``: ranks whose floats differ in their last
        bits might choose others where two are as likely."""
        text = ""
        for _ in range(length):
            letter = agreed(model(ids_1T)[:, -1].argmax(-1))
            ids_1T = torch.cat([ids_1T, letter[:, None]], 1)[:, -self.context :]
            text += self.alphabet[int(letter)]
            say(text[-1])
        return text


def check_model_directory(folder: Path) -> None:
    """Raise ConfigError unless there is a model, and what loads it."""
    try:
        import transformers  # noqa: F401
    except ImportError:
        raise ConfigError(
            "transformers is not installed", where="serve", hint="pip install transformers"
        ) from None
    if not (folder / "config.json").is_file():
        raise ConfigError(f"no config.json in {folder}", where="serve")


def embed(model: Callable[..., Any], tokens: Tensor) -> Tensor:
    """Ids and mask int64 (2, B, T) to unit vectors (B, E)."""
    ids, mask = tokens
    hidden = model(input_ids=ids, attention_mask=mask).last_hidden_state
    weight = mask[..., None].to(hidden.dtype)
    return nn.functional.normalize((hidden * weight).sum(1) / weight.sum(1).clamp(min=1.0))


def embed_in_parts(model: Callable[..., Any], tokens: Tensor) -> Tensor:
    """The same, with ``MOST_TOKENS`` in a pass, or one text."""
    texts = max(1, MOST_TOKENS // tokens.shape[2])
    return torch.cat([embed(model, part) for part in torch.split(tokens, texts, 1)])


def bounded(length: int, texts: int, tokens: int) -> tuple[int, int, int]:
    """The shape of what the front announces. Raises HaltError if that is more than a rank does."""
    if 0 <= length <= MAX_WRITTEN and 0 < texts <= MAX_TEXTS and 0 < tokens <= LONGEST:
        return 2, texts, tokens
    raise HaltError(f"the front asks for {texts} texts of {tokens} tokens", where="serve")


class ServingRank:
    """One rank of those that serve. ``redundancy``: ranks compute whole answers, and so many of
    them vote on each (``voting.vote_among_ranks``); 0: all compute one together."""

    def __init__(self, served: TextEncoder | TextGenerator, redundancy: int = 0) -> None:
        self._served, self._redundancy = served, redundancy
        most = 2 * FaultModel(dist.get_world_size()).f + 1
        if not 0 <= redundancy <= most:
            raise ConfigError(f"a redundancy of {redundancy}", hint=f"at most 2f+1 = {most}")
        self._model = parallelize(served.model, heads=served.heads)
        one = torch.ones(2, 1, 1, dtype=torch.int64)
        self._width = (
            1 if isinstance(served, TextGenerator) else int(embed(served.model, one).shape[-1])
        )

    def follow(self) -> None:
        """What all ranks but the front do, until it stops. Raises HaltError if it is gone, or asks
        for more than a rank will do."""
        while (asked := self._told(torch.tensor(HEARTBEAT)).tolist()) != STOP:
            if asked == HEARTBEAT:
                continue
            length, texts, tokens = asked
            shape = bounded(length, texts, tokens)
            try:
                with suppress(UserCodeError):  # see ``lead``
                    self._answer(self._told(torch.zeros(shape, dtype=torch.int64)), length)
            except HaltError:
                if not self._redundancy:  # a vote may fail, and the next one be decided
                    raise

    def lead(self, asked: queue.Queue[Job | None]) -> None:
        """What the front does: answer until it is given None.

        Where the model breaks down at a request, it does so on all ranks, and they go on with the
        next one. A rank on which it did alone halts there: the others are at another call.
        """
        while True:
            try:
                job = asked.get(timeout=HEARTBEAT_SECONDS)
            except queue.Empty:
                self._told(torch.tensor(HEARTBEAT))
                continue
            except KeyboardInterrupt:
                job = None
            if job is None:
                with suppress(HaltError, TimeoutError):  # whoever ended us may have ended them
                    said = dist.broadcast(torch.tensor(STOP), 0, async_op=True)
                    assert said is not None
                    said.wait(timedelta(seconds=LAST_CALL_SECONDS))
                return
            try:
                tokens = call_user_code(partial(self._served.tokens, job.texts))
                bounded(job.length, *tokens.shape[1:])
            except (UserCodeError, HaltError) as error:
                job.answer.set_exception(Refusal(400, f"the input cannot be read: {error}"))
                continue
            self._told(torch.tensor([job.length, *tokens.shape[1:]]))
            try:
                job.answer.set_result(self._answer(self._told(tokens), job.length, job.pieces.put))
            except UserCodeError as error:
                job.answer.set_exception(Refusal(500, f"the model cannot answer this: {error}"))
            except HaltError as error:
                job.answer.set_exception(error)
                if not self._redundancy:
                    raise

    def _told(self, tensor: Tensor) -> Tensor:
        """The front's word."""
        dist.broadcast(tensor, 0)
        return tensor

    def _answer(
        self, tokens: Tensor, length: int, say: Callable[[str], None] = lambda piece: None
    ) -> Answer:
        """Of all ranks together, or by a vote."""
        read = int(tokens[1].sum())
        if self._redundancy:
            vote = self._voted(tokens, length)
            if length:
                say(vote.answer)
            names = get_process_group().members.names
            excluded = dict.fromkeys(vote.outliers, "answered something else") | dict(vote.failed)
            told = {names.index(name): why for name, why in excluded.items()}
            return Answer(vote.answer, read, told, vote.risk)
        found: Tensor | str
        if isinstance(self._served, TextGenerator):
            written = partial(self._served.write, self._model, tokens[0], length, self._told, say)
            found = call_user_code(written)
        else:
            found = call_user_code(partial(embed_in_parts, self._model, tokens))
        return Answer(found, read, self._model.excluded)

    def _voted(self, tokens: Tensor, length: int) -> VoteResult:
        """Ranks that are drawn answer alone, and commit to it before they see another's."""
        room = ANSWER_HEAD_BYTES + 4 * max(length, tokens.shape[1] * self._width)
        return vote_among_ranks(
            lambda: self._alone(tokens, length),
            tokens.numpy().tobytes() + length.to_bytes(8, "big"),
            distance="exact" if length else "relative_l2",
            k=self._redundancy,
            room=room,
        )

    @torch.no_grad()
    def _alone(self, tokens: Tensor, length: int) -> Tensor | str:
        if isinstance(self._served, TextGenerator):
            return self._served.write(self._served.model, tokens[0], length)
        return embed(self._served.model, tokens)


def serve_rank(
    served: TextEncoder | TextGenerator,
    rank: int,
    peers: int,
    place: str,
    redundancy: int = 0,
    front: InferenceServer | None = None,
) -> None:
    """Serve as one rank, until the front gets an interrupt or a None. ``place``: HOST:PORT where
    the ranks meet; rank 0 opens it, and has the ``front``."""
    torch.set_num_threads(max(1, (os.cpu_count() or 1) // peers))
    dist.init_process_group("torchbft", f"tcp://{place}", rank=rank, world_size=peers)
    try:
        ranks = ServingRank(served, redundancy)
        if front is None:
            ranks.follow()
        else:
            ranks.lead(front.asked)
    finally:
        dist.destroy_process_group()
