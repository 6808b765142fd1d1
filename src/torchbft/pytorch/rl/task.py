"""``torchbft.rl.Task``: a policy, prompts and a reward, trained with GRPO."""

from __future__ import annotations

import math
import numbers
import statistics
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch import task as supervised
from torchbft.pytorch.data import MapStyle, is_map_style
from torchbft.pytorch.rl.grpo import Group, grpo_loss
from torchbft.pytorch.rl.sampling import Sampler, Tokens, complete

EVALUATED_PROMPTS = 64
"""How many of the training prompts are evaluated if a task holds none out."""


class Task(supervised.Task):
    """Defines a reinforcement learning run: a causal language model, prompts and a reward.

    Set ``prompts`` and ``tokenizer``, and define ``build_model`` and ``reward``. Then run it like
    any ``torchbft.Task``. The model is a causal language model of ``transformers``, with or without
    a ``peft`` adapter, or any module that maps token ids to logits. It is always in eval mode, so
    dropout is off.

    Attributes:
        prompts: A list or map-style dataset, the same at every member. Each item is a string, or a
            dict with the text under ``"prompt"`` and whatever else ``reward`` needs.
        tokenizer: Has ``encode``, ``decode`` and ``eos_token_id``, as in ``transformers``.
        eval_prompts: Held-out prompts. By default the first 64 of ``prompts`` are evaluated.
        group_size: Rollouts per prompt.
        max_new_tokens: The length at which a completion without an end token stops.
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
    temperature: float = 1.0
    clip: float = 0.2
    lr: float = 1e-5
    prompts_per_pass: int = 4

    @abstractmethod
    def reward(self, prompt: Any, completion: str) -> float:
        """Return the reward of a completion. It must be the same on every machine.

        Learners call it again, and reject a worker whose result differs. It must handle any text.

        Args:
            prompt: An item of ``prompts``.
            completion: The generated text, without special tokens.
        """

    def encode(self, prompt: Any) -> Sequence[int]:
        """Return the tokens of an item of ``prompts``. Override it to apply a chat template."""
        text = prompt.get("prompt") if isinstance(prompt, Mapping) else prompt
        if not isinstance(text, str):
            what = f'each item must be a string or have one under "prompt", got {prompt!r:.60}'
            raise self._error("prompts", what, "rename that key, or override encode")
        tokens: Sequence[int] = self.tokenizer.encode(text)
        return tokens

    def build_optimizer(self, model: nn.Module) -> Optimizer:
        """Return AdamW over the trainable parameters, with ``lr`` and no weight decay."""
        trainable = [weight for weight in model.parameters() if weight.requires_grad]
        return torch.optim.AdamW(trainable, lr=self.lr, weight_decay=0.0)

    def loss(self, model: nn.Module, batch: Sequence[Group], rng: torch.Generator) -> Tensor:
        """Return the GRPO loss of some groups of verified rollouts."""
        return grpo_loss(model.eval(), batch, self.temperature, self.clip)

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        """Return minus the mean reward of one sample per held-out prompt, and None."""
        source = self.train_set if self.eval_prompts is None else self.eval_prompts
        count = min(len(source), EVALUATED_PROMPTS) if self.eval_prompts is None else len(source)
        items = [source[index] for index in range(count)]
        rows = self.prompts_per_pass * self.group_size
        sampler = replace(sampler_of(self), group_size=1, prompts_per_pass=rows)
        completions = complete(sampler.generate(model.eval(), tokens_of(self, items), b"evaluate"))
        return -statistics.fmean(rewards_of(self, items, completions)), None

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
    end = getattr(task.tokenizer, "eos_token_id", None)
    return Sampler(
        task.group_size, task.max_new_tokens, task.temperature, end, task.prompts_per_pass
    )


def tokens_of(task: Task, items: Sequence[Any]) -> list[Tokens]:
    """Return the tokens of some prompts. Raises ConfigError if one has none."""
    prompts = [tuple(map(int, task.encode(item))) for item in items]
    if () in prompts:
        what = f"has the item {items[prompts.index(())]!r:.60}, which has no tokens"
        raise task._error("prompts", what, "remove it")
    return prompts


def rewards_of(task: Task, items: Sequence[Any], completions: Sequence[Tokens]) -> list[float]:
    """Return the rewards of equally many completions per item. Raises ConfigError for a NaN."""
    size, rewards = len(completions) // len(items), list[float]()
    for row, tokens in enumerate(completions):
        text = task.tokenizer.decode(list(tokens), skip_special_tokens=True)
        reward = task.reward(items[row // size], text)
        if not isinstance(reward, numbers.Real) or not math.isfinite(reward):
            what = f"returned {reward!r:.60} for the completion {text!r:.60}"
            raise task._error("reward", what, "return a finite number for any text")
        rewards.append(float(reward))
    return rewards
