"""``torchbft.rl.Task``: a policy, prompts and a reward, trained with GRPO."""

from __future__ import annotations

import logging
import math
import statistics
from abc import abstractmethod
from asyncio import CancelledError
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import date
from typing import Any, SupportsFloat

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.features.rollouts.trainer.grpo import Group, grpo_loss
from torchbft.features.rollouts.trainer.model_settings import (
    declared_context,
    end_of_turn,
    end_tokens,
)
from torchbft.features.rollouts.trainer.sampling import (
    Sampler,
    Tokens,
    complete,
    count_logits,
    forward_error,
    probe_context,
)
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.printable import printable_record
from torchbft.primitives.user_code import describe_error
from torchbft.pytorch import task as supervised
from torchbft.pytorch.data import MapStyle, is_map_style
from torchbft.pytorch.extensions.attribution import is_local
from torchbft.pytorch.pretrained import date_options

EVALUATED_PROMPTS = 64
"""How many of the training prompts are evaluated if a task holds none out."""
TEMPLATE_DATE = date(2025, 1, 1)
"""What a chat template takes for today. The members' own dates differ."""

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


class Task(supervised.Task):
    """Defines a reinforcement learning run: a causal language model, prompts and a reward.

    Set ``prompts`` and ``tokenizer``, and define ``build_model`` and ``reward``. Then run it like
    any ``torchbft.Task``. The model is a causal language model of ``transformers``, with or without
    a ``peft`` adapter, or any module that maps token ids to logits. It is always in eval mode, so
    dropout is off. Gradient checkpointing still applies if the model has it enabled.

    Attributes:
        prompts: A list or map-style dataset, the same at every member. Each item is a string, a
            list of chat messages, or a dict with either under ``"prompt"`` and whatever else
            ``reward`` needs.
        tokenizer: Has ``encode``, ``decode`` and ``eos_token_id``, as in ``transformers``.
        eval_prompts: Held-out prompts. By default the first 64 of ``prompts`` are evaluated.
        group_size: Rollouts per prompt.
        max_new_tokens: The length at which a completion without an end token stops.
        max_total_tokens: Limits a prompt and its completion together. A prompt that leaves no
            space is skipped. By default it is the model's context length.
        chat_template_kwargs: Further arguments for ``tokenizer.apply_chat_template``.
        temperature: The sampling temperature.
        clip: Importance ratios are clipped to 1 ± ``clip``.
        lr: The learning rate of the default optimizer, AdamW.
        prompts_per_pass: Prompts per forward pass when generating and checking. It affects only
            memory and speed.

    Example:
        >>> import torch, torchbft
        >>> from torchbft.pytorch.tasks.rl import Characters
        >>> class Echo(torchbft.rl.Task):
        ...     prompts, tokenizer = ["a", "b", "c"], Characters("abc")
        ...     max_new_tokens, lr = 1, 0.1
        ...
        ...     def build_model(self):
        ...         return torch.nn.Embedding(4, 4)  # the logits after each token
        ...
        ...     def reward(self, prompt, completion):
        ...         return float(completion == prompt)
        >>> loss, _ = Echo().evaluate(Echo().build_model())
        >>> 0 <= -loss <= 1
        True
    """

    prompts: MapStyle
    tokenizer: Any
    eval_prompts: MapStyle | None = None
    group_size: int = 8
    max_new_tokens: int = 64
    max_total_tokens: int | None = None
    chat_template_kwargs: Mapping[str, Any] | None = None
    temperature: float = 1.0
    clip: float = 0.2
    lr: float = 1e-5
    prompts_per_pass: int = 4

    @abstractmethod
    def reward(self, prompt: Any, completion: str) -> float | None:
        """Return the reward of a completion. It must be the same on every machine.

        Learners call it again, and reject a worker whose result differs. If it raises, or returns
        None, NaN or Inf, that rollout is left out of training or evaluation.

        Args:
            prompt: An item of ``prompts``.
            completion: The generated text, without special tokens.
        """

    def encode(self, prompt: Any) -> Sequence[int]:
        """Return the tokens of an item of ``prompts``. Messages go through the chat template."""
        content = _content(prompt)
        if isinstance(content, str):
            tokens: Sequence[int] = self.tokenizer.encode(content)
        elif _is_chat(content):
            options = {"add_generation_prompt": True, **date_options(self.tokenizer, TEMPLATE_DATE)}
            options.update(self.chat_template_kwargs or {})
            tokens = self.tokenizer.apply_chat_template(content, return_dict=False, **options)
        else:
            what = (
                f'each item must be text or messages, or have them under "prompt": {prompt!r:.60}'
            )
            raise self._error("prompts", what, "rename that key, or override encode")
        return tokens

    def build_optimizer(self, model: nn.Module) -> Optimizer:
        """Return AdamW over the trainable parameters, with ``lr`` and no weight decay."""
        trainable = [weight for weight in model.parameters() if weight.requires_grad]
        return torch.optim.AdamW(trainable, lr=self.lr, weight_decay=0.0)

    def loss(self, model: nn.Module, batch: Sequence[Group], rng: torch.Generator) -> Tensor:
        """Return the GRPO loss of some groups of verified rollouts."""
        return grpo_loss(model.eval(), batch, self.temperature, self.clip)

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        """Return minus the mean reward of one sample per held-out prompt, and None.

        Samples without a reward are left out. If none has one, the mean is NaN.
        """
        source = self.train_set if self.eval_prompts is None else self.eval_prompts
        count = min(len(source), EVALUATED_PROMPTS) if self.eval_prompts is None else len(source)
        prompts = PromptBatch(self, model.eval(), [source[index] for index in range(count)])
        rows = self.prompts_per_pass * self.group_size
        sampler = replace(prompts.sampler, group_size=1, prompts_per_pass=rows)
        completions = complete(sampler.generate(model, prompts.tokens, b"evaluate"))
        rewards = list(filter(math.isfinite, prompts.rewards(completions)))
        prompts.log_errors("the evaluation")
        return -statistics.fmean(rewards or [math.nan]), None

    @property
    def train_set(self) -> MapStyle:  # type: ignore[override]
        """The prompts, whose digest the run file pins."""
        prompts = getattr(self, "prompts", None)
        if not is_map_style(prompts) or isinstance(prompts, str) or not len(self.prompts):
            what = f"must be a non-empty list or map-style dataset, got {prompts!r:.60}"
            raise self._error("prompts", what, "set it in the class or in __init__")
        return self.prompts

    def _error(self, name: str, what: str, hint: str) -> ConfigError:
        where = f"{type(self).__name__}.{name}"
        return ConfigError(what, where=where, hint=hint, code="bad-rl-task")


def sampler_of(task: Task) -> Sampler:
    """Return a task's sampler. Raises ConfigError if one of its settings is invalid."""
    for name, least in (("group_size", 2), ("max_new_tokens", 1), ("prompts_per_pass", 1)):
        if not isinstance(value := getattr(task, name), int) or value < least:
            what = f"must be an integer of at least {least}, got {value!r}"
            raise task._error(name, what, f"the default is {getattr(Task, name)}")
    for name in ("temperature", "clip"):
        if not isinstance(value := getattr(task, name), int | float) or not 0 < value < math.inf:
            what = f"must be a positive number, got {value!r}"
            raise task._error(name, what, f"the default is {getattr(Task, name)}")
    if not hasattr(getattr(task, "tokenizer", None), "decode"):
        raise task._error("tokenizer", "is not a tokenizer", "set it in the class or in __init__")
    if task.eval_prompts is not None and not len(task.eval_prompts):
        raise task._error("eval_prompts", "is empty", "None evaluates the first training prompts")
    if (total := task.max_total_tokens) is not None and (not isinstance(total, int) or total < 2):
        what = f"must be an integer of at least 2, got {total!r}"
        raise task._error("max_total_tokens", what, "None uses the model's context length")
    end = getattr(task.tokenizer, "eos_token_id", None)
    ends = frozenset(() if end is None else [end])
    return Sampler(
        task.group_size, task.max_new_tokens, task.temperature, ends, task.prompts_per_pass
    )


def _content(item: Any) -> Any:
    return item.get("prompt") if isinstance(item, Mapping) else item


def _is_chat(content: Any) -> bool:
    return isinstance(content, list | tuple) and all(isinstance(x, Mapping) for x in content)


class PromptBatch:
    """The usable prompts among some items. Every member skips the same ones.

    Args:
        task: The task.
        model: The policy.
        items: Items of ``prompts`` or ``eval_prompts``.
        follows_model: Use the model's generation settings and context length.

    Attributes:
        sampler: Samples for these prompts.
        tokens: The tokens of each usable prompt.
        vocabulary: The number of tokens that can be sampled.
        errors: Why prompts were skipped, and why completions got no reward.
    """

    def __init__(
        self, task: Task, model: nn.Module, items: Sequence[Any], *, follows_model: bool = True
    ) -> None:
        self._task, self.sampler, self.errors = task, sampler_of(task), list[BaseException]()
        encoded = [(item, tokens) for item in items if (tokens := self._encode(item))]
        self.vocabulary = count_logits(model)
        if follows_model and encoded:
            ends = self.sampler.end_tokens | end_tokens(model)
            if _is_chat(_content(task.train_set[0])):
                ends |= end_of_turn(task.tokenizer)
            wanted = max(len(tokens) for _, tokens in encoded) + task.max_new_tokens
            total = task.max_total_tokens or declared_context(model) or probe_context(model, wanted)
            self.sampler = replace(
                self.sampler, end_tokens=ends, max_total_tokens=total, uses_processors=True
            )
        self._items, self.tokens = list[Any](), list[Tokens]()
        for item, tokens in encoded:
            is_unusual = not 0 <= min(tokens) <= max(tokens) < self.vocabulary
            if is_unusual and (error := forward_error(model, tokens)):
                self.errors.append(error)
            elif self.sampler.limit(tokens) > 0:
                self._items.append(item)
                self.tokens.append(tokens)
            else:
                most = self.sampler.max_total_tokens - 1
                what = f"the item {item!r:.60} has {len(tokens)} tokens, but only {most} fit"
                self.errors.append(task._error("prompts", what, "shorten or remove it"))

    def rewards(self, completions: Sequence[Tokens]) -> list[float]:
        """Return the rewards of equally many completions per prompt, with NaN for a failure."""
        size = len(completions) // max(len(self._items), 1)
        return [self._reward(self._items[row // size], x) for row, x in enumerate(completions)]

    def log_errors(self, where: str) -> None:
        """Log one warning for all ``errors``, if there are any."""
        if self.errors:
            count, first = len(self.errors), describe_error(self.errors[0])
            _log.warning("skipped %d of the samples in %s; the first: %.500s", count, where, first)

    def _encode(self, item: Any) -> Tokens:
        try:
            tokens = _token_ids(self._task.encode(item))
        except Exception as error:
            if is_local(error):  # the other members would not skip this prompt
                raise
            self.errors.append(error)
            return ()
        if not tokens:
            what = f"has the item {item!r:.60}, which has no tokens"
            self.errors.append(self._task._error("prompts", what, "remove it"))
        return tokens

    def _reward(self, item: Any, tokens: Tokens) -> float:
        try:
            text = self._task.tokenizer.decode(list(tokens), skip_special_tokens=True)
            reward = self._task.reward(item, text)
            if isinstance(reward, SupportsFloat) and math.isfinite(reward):
                return float(reward)
        except (Exception, SystemExit, CancelledError) as error:  # noqa: BLE001
            self.errors.append(error)
        else:
            what = f"returned {reward!r:.60} for the completion {text!r:.60}"
            self.errors.append(self._task._error("reward", what, "return a finite number"))
        return math.nan


def _token_ids(encoded: Any) -> Tokens:
    """Accept what a tokenizer returns: a list or a tensor of one row, also under ``input_ids``."""
    ids = encoded["input_ids"] if isinstance(encoded, Mapping) else encoded
    ids = ids.tolist() if hasattr(ids, "tolist") else [*ids]
    return tuple(map(int, ids[0] if len(ids) == 1 and isinstance(ids[0], list) else ids))
