"""Drafts for the ``generate`` of ``transformers``, which still chooses every token itself.

Tokens are chosen on the host, whose generator gives every rank the same noise.

``generate`` asks for one token's logits at a time. ``Lookahead`` answers from a checked pass over a
drafted window (``inference/drafting.py``), for as long as ``generate`` chooses the drafted tokens.

Shapes: B texts, T tokens, W drafted tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.features.rollouts.trainer.model_settings import declared_context
from torchbft.inference.decoding import read_draft
from torchbft.inference.drafting import Window, try_draft, valid_draft
from torchbft.inference.tensor_parallel import kv_cache

SAMPLING = (
    *("do_sample", "temperature", "top_k", "top_p", "min_p", "typical_p", "repetition_penalty"),
    *("no_repeat_ngram_size", "suppress_tokens", "bad_words_ids", "eos_token_id", "pad_token_id"),
)
"""The settings that the drafter follows. Others only make its drafts worse."""

_POSITIONS = ("position_ids", "cache_position")
_INPUTS = {
    *("input_ids", "attention_mask", "use_cache", "logits_to_keep", "return_dict"),
    *_POSITIONS,
    *kv_cache.NAMES,
}
"""A pass with any other argument is not extended."""

Propose = Callable[[Tensor, Tensor, int], Tensor]
"""Maps the ids and mask (B, T) and a size W to W further ids per text. Invalid ones end a draft."""


def settings_of(model: Any, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that ``generate`` uses with these keyword arguments, apart from None."""
    configs = filter(None, (model.generation_config, arguments.get("generation_config")))
    found = {k: v for config in configs for k, v in vars(config).items() if v is not None}
    return {name: value for name, value in (found | {**arguments}).items() if value is not None}


class TextDrafter:
    """Continues texts with a cheap model's ``generate``, from the same state of the generator."""

    def __init__(self, model: Any, settings: Mapping[str, Any], seconds: float | None) -> None:
        self._model, self._cache, self._prompt_length = model, None, 0
        self._settings = {name: settings[name] for name in SAMPLING if name in settings}
        self._settings["max_time"] = seconds

    def __call__(self, ids_BT: Tensor, mask_BT: Tensor, size: int) -> Tensor:
        """See ``Propose``."""
        drafted_BW = torch.full((len(ids_BT), size), -1)
        if self._model is not None and (size := self._fitting_size(ids_BT, size)) > 0:
            with torch.random.fork_rng(devices=[]):
                new = try_draft(lambda: self._continue(ids_BT, mask_BT, size))
            if new is None:
                self._model = None
            else:
                drafted_BW[:, : new.shape[1]] = new
        return drafted_BW

    def _fitting_size(self, ids_BT: Tensor, size: int) -> int:
        """An index beyond its embeddings or positions would make a GPU unusable."""
        if ids_BT.max() >= self._model.config.get_text_config().vocab_size:
            return 0
        return int(min(size, (declared_context(self._model) or torch.inf) - ids_BT.shape[1]))

    def _continue(self, ids_BT: Tensor, mask_BT: Tensor, size: int) -> Tensor:
        model, (texts, length) = self._model, ids_BT.shape
        if self._cache is None:
            self._cache, self._prompt_length = kv_cache.keep_all(kv_cache.new_cache(model)), length
        known = min(self._cache.get_seq_length(), length - 1)
        self._cache = kv_cache.aligned(self._cache, [known] * texts, known)
        new_BW: Tensor = model.generate(
            input_ids=ids_BT,
            attention_mask=mask_BT,
            **{kv_cache.cache_argument(model): self._cache},
            **self._settings,
            max_new_tokens=size,
            num_return_sequences=1,
            return_dict_in_generate=False,
        )[:, length:]
        ends = torch.as_tensor(self._settings.get("eos_token_id", [])).view(-1)
        has_ended_B = torch.isin(ids_BT[:, self._prompt_length : -1], ends).any(1)
        return torch.where(has_ended_B[:, None], ids_BT[:, -1:], new_BW)  # more of their padding


class Lookahead:
    """The ``forward`` of a model during one ``generate``.

    Args:
        checked: The verified ``forward``.
        model: The model, for its limits.
        propose: Gives every rank the same draft, which needs no trust.
        settings: Those of ``generate``.
    """

    def __init__(
        self, checked: Callable[..., Any], model: Any, propose: Propose, settings: Mapping[str, Any]
    ) -> None:
        self._checked, self._propose, self._settings = checked, propose, settings
        self._vocabulary = model.config.get_text_config().vocab_size
        self._end = declared_context(model) or torch.inf
        self._window = Window()
        self._keys: Tensor | None = None
        """The cache's first tensor after the last call. If it is another, the text is too."""
        self._ids_BT = self._drafted_BW = torch.empty(0, dtype=torch.int64)
        self._output: Any = None
        self._ahead: Any = None
        self._used = 0

    def __call__(self, *args: Any, **inputs: Any) -> Any:
        """Return the output for the last token."""
        cache: Any = next((inputs[name] for name in kv_cache.NAMES if name in inputs), None)
        if args or not self._follows(inputs, cache):
            return self._checked(*args, **inputs)
        ids_BT = inputs["input_ids"].cpu()
        expected = self._drafted_BW[..., self._used : self._used + 1]
        self._ids_BT = torch.cat([self._ids_BT, ids_BT], -1)
        if torch.equal(ids_BT, expected):
            self._used += 1
        else:
            if self._drafted_BW.numel():
                self._window.update(self._used, expected.shape[1])
            self._read_ahead(inputs, cache)
            self._ahead, self._used = kv_cache.fork(cache), 0
        texts, length = self._ids_BT.shape
        cache.layers = kv_cache.aligned(self._ahead, [length] * texts, length).layers
        self._keys = cache.layers[0].keys
        logits = self._output.logits[:, self._used - self._drafted_BW.shape[1] - 1, None]
        return type(self._output)(**{**self._output, "logits": logits})

    def _follows(self, inputs: Mapping[str, Any], cache: Any) -> bool:
        """Return whether a pass begins the texts, or continues them with nothing but tokens.

        The first pass also gets a cache that can be cut, and fixes where the texts must end.
        """
        given = {name for name, value in inputs.items() if value is not None and value is not False}
        mask, kept = inputs.get("attention_mask"), inputs.get("logits_to_keep", 1)
        if cache is None or "input_ids" not in given or not given <= _INPUTS or kept != 1:
            return False
        if mask is not None and not (isinstance(mask, Tensor) and mask.ndim == 2):
            return False
        if self._keys is not None:
            return cache.layers[0].keys is self._keys and inputs["input_ids"].shape[1] == 1
        if cache.get_seq_length() or not kv_cache.is_whole(kv_cache.keep_all(cache)):
            return False
        new = self._settings.get("max_new_tokens")
        end = inputs["input_ids"].shape[1] + new if new else self._settings.get("max_length")
        self._end = min(self._end, end or torch.inf)
        return True

    def _read_ahead(self, inputs: dict[str, Any], cache: Any) -> None:
        texts, length = self._ids_BT.shape
        size = int(min(self._window.size(texts), self._end - length - 1))
        mask_BT, drafted_BW = inputs.get("attention_mask"), self._ids_BT[:, :0]
        if size > 0:
            mask = torch.ones_like(self._ids_BT) if mask_BT is None else mask_BT.cpu()
            drafted_BW = self._propose(self._ids_BT, mask, size)
        before = kv_cache.fork(cache)

        def read(drafted_BW: Tensor) -> Tensor:
            cache.layers, self._drafted_BW = kv_cache.fork(before).layers, drafted_BW
            self._output = self._checked(**self._extended(inputs, drafted_BW))
            logits_BSV: Tensor = self._output.logits
            return logits_BSV

        read_draft(read, valid_draft(drafted_BW, self._vocabulary))

    @staticmethod
    def _extended(inputs: dict[str, Any], drafted_BW: Tensor) -> dict[str, Any]:
        size, device, mask_BT = (
            drafted_BW.shape[1],
            inputs["input_ids"].device,
            inputs.get("attention_mask"),
        )
        longer = {"input_ids": torch.cat([inputs["input_ids"], drafted_BW.to(device)], 1)}
        if mask_BT is not None:
            longer["attention_mask"] = nn.functional.pad(mask_BT, (0, size), value=1)
        for name in (name for name in _POSITIONS if inputs.get(name) is not None):
            later = inputs[name][..., -1:] + 1 + torch.arange(size, device=device)
            longer[name] = torch.cat([inputs[name], later], -1)
        kept = {"logits_to_keep": size + 1} if "logits_to_keep" in inputs else {}
        return inputs | longer | kept
