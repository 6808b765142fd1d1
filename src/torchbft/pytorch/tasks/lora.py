"""Fine-tune a pretrained causal language model on a text file with LoRA (Hu et al. 2021).

The default text, ``genesis.txt``, is the Book of Genesis in the King James Version (1611, public
domain), one verse per line, taken from Debian's ``bible-kjv-text`` package.

Shape suffixes: N windows, B batch, T tokens of a window, V vocabulary.
"""

from __future__ import annotations

import copy
import importlib.util
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.data import Batch
from torchbft.pytorch.pretrained import load_causal_model, load_tokenizer, resolve_model
from torchbft.pytorch.task import Task
from torchbft.pytorch.tasks import DEFAULT_LANGUAGE_MODEL
from torchbft.pytorch.textfile import read_text

DEFAULT_TEXT = Path(__file__).with_name("genesis.txt")
CONTEXT = 64
"""Tokens per window."""
HOLD_OUT_EVERY = 8
MAX_HELD_OUT = 24
"""One window in eight is held out, up to this many, spread evenly over the text."""
EVALUATION_BATCH = 4
TOKENIZER_CHUNK = 100_000
"""Characters per call: a tokenizer needs over a hundred bytes of memory for each."""
RANK, ALPHA = 8, 16
LEARNING_RATE = 2e-3


class LoraFineTuning(Task):
    """Next-token prediction with a LoRA adapter on every linear layer but the output layer.

    The base model is loaded once. All models from ``build_model`` share its frozen weights, and so
    do forked trainers. Dropout is off.

    Args:
        model: Hub name or ``save_pretrained`` directory of a causal language model.
        text: The text file to train on. Part of it is held out for ``evaluate``.

    Raises:
        ConfigError: ``transformers`` or ``peft`` is missing, or the model or text is unusable.
    """

    def __init__(self, model: str = DEFAULT_LANGUAGE_MODEL, text: Path = DEFAULT_TEXT) -> None:
        if missing := [n for n in ("transformers", "peft") if not importlib.util.find_spec(n)]:
            raise ConfigError(
                f"needs {' and '.join(missing)}, which cannot be imported",
                where="task lora",
                hint="in a checkout of torchbft: pip install '.[huggingface]'",
            )
        self.model_name, self.text_path = resolve_model(model), Path(text)
        content = read_text(self.text_path)
        windows_NT = _windows(load_tokenizer(self.model_name), content, self.text_path)
        self._base = load_causal_model(self.model_name)
        _check_fit(self._base, windows_NT, self.model_name)
        count = min(len(windows_NT) // HOLD_OUT_EVERY, MAX_HELD_OUT)
        is_held_out_N = torch.zeros(len(windows_NT), dtype=torch.bool)
        is_held_out_N[(torch.arange(count) + 1) * len(windows_NT) // count - 1] = True
        self.train_set = _shifted(windows_NT[~is_held_out_N])
        self.held_out = _shifted(windows_NT[is_held_out_N])

    def build_model(self) -> nn.Module:
        import peft
        from transformers.pytorch_utils import Conv1D

        base = copy.deepcopy(self._base, {id(weight): weight for weight in self._base.parameters()})
        config = peft.LoraConfig(
            task_type="CAUSAL_LM",
            r=RANK,
            lora_alpha=ALPHA,
            target_modules="all-linear",
            fan_in_fan_out=any(isinstance(module, Conv1D) for module in base.modules()),
        )
        model: nn.Module = peft.get_peft_model(base, config)
        return model

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        adapter = [weight for weight in model.parameters() if weight.requires_grad]
        return torch.optim.AdamW(adapter, lr=LEARNING_RATE, weight_decay=0.0)

    def loss(self, model: nn.Module, batch: Batch, rng: torch.Generator) -> Tensor:
        inputs_BT, targets_BT = batch
        return functional.cross_entropy(_logits(model, inputs_BT), targets_BT.flatten())

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        inputs_NT, targets_NT = self.held_out.tensors
        loss, correct = 0.0, 0
        for start in range(0, len(inputs_NT), EVALUATION_BATCH):
            rows = slice(start, start + EVALUATION_BATCH)
            logits, targets = _logits(model, inputs_NT[rows]), targets_NT[rows].flatten()
            loss += float(functional.cross_entropy(logits, targets, reduction="sum"))
            correct += int((logits.argmax(dim=1) == targets).sum())
        return loss / targets_NT.numel(), correct / targets_NT.numel()


def _logits(model: nn.Module, inputs_BT: Tensor) -> Tensor:
    logits_BTV: Tensor = model(input_ids=inputs_BT, use_cache=False).logits
    return logits_BTV.flatten(0, 1)


def _windows(tokenizer: Any, text: str, path: Path) -> Tensor:
    """Cut the text into windows of ``CONTEXT + 1`` tokens that overlap by one."""
    tokens: list[int] = []
    for start in range(0, len(text), TOKENIZER_CHUNK):
        chunk = text[start : start + TOKENIZER_CHUNK]
        tokens += tokenizer(chunk, add_special_tokens=False, verbose=False)["input_ids"]
    if len(tokens) < (needed := HOLD_OUT_EVERY * CONTEXT + 1):
        raise ConfigError(
            f"has {len(tokens)} tokens, but training and evaluation need at least {needed}",
            where=str(path),
            hint="use a longer text; 100 KB or more works well",
        )
    return torch.tensor(tokens).unfold(0, CONTEXT + 1, CONTEXT)


def _shifted(windows_NT: Tensor) -> TensorDataset:
    """Pairs of inputs and the tokens that follow them."""
    return TensorDataset(windows_NT[:, :-1].contiguous(), windows_NT[:, 1:].contiguous())


def _check_fit(model: Any, windows_NT: Tensor, name: str) -> None:
    vocabulary, largest = len(model.get_input_embeddings().weight), int(windows_NT.max())
    if largest >= vocabulary:
        raise ConfigError(
            f"its tokenizer gives token {largest}, but it has only {vocabulary} embeddings",
            where=f"model {name!r}",
            hint="save the model with the tokenizer that it was trained with",
        )
    positions = getattr(model.config, "max_position_embeddings", None) or CONTEXT
    if 0 < positions < CONTEXT:
        raise ConfigError(
            f"has a context of {positions} tokens, but a window has {CONTEXT}",
            where=f"model {name!r}",
            hint="choose a model with a longer context",
        )
