"""Establish that an export is served with the tokenizer and chat template of its training."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from safetensors import safe_open

from torchbft.primitives import configuration
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.nesting import decode_json
from torchbft.pytorch.export.configuration import TOKENIZER_HEADER, tokenizer_settings


def check_trained_tokenizer(weights: Path, load: Callable[[], Any], *, is_guess: bool) -> None:
    """Compare a tokenizer with what the header of an export's weights records of the signed one.

    Args:
        weights: A safetensors file, which need not be an export's.
        load: Returns the tokenizer to serve it with.
        is_guess: It is that of the base model, and the user has not chosen it.

    Raises:
        ConfigError: It differs, or it has a chat template that nothing vouches for.
    """
    with safe_open(weights, "pt") as file:
        header = file.metadata() or {}
    signed = decode_json(header.get(TOKENIZER_HEADER, "{}"), dict[str, str])
    if not signed and is_guess and "torchbft_run_id" in header and load().chat_template:
        raise ConfigError(
            "the export does not say with which chat template it was trained",
            where=str(weights.parent),
            hint="name the tokenizer of the training with --tokenizer. If the members passed"
            " tokenizer= to join, or used the Trainer, exporting again is enough",
            code="unknown-template",
        )
    settings = tokenizer_settings(load()) if signed else {}
    own = {name: value for name, value in settings.items() if not configuration.is_accepted(name)}
    entries = configuration.entries_of(signed)
    if differences := configuration.describe_differences(own, entries, "in the training"):
        raise ConfigError(
            f"the tokenizer is not that of the training: {differences}",
            where=str(weights.parent),
            hint=f"name that one with --tokenizer. {configuration.ACCEPT_HINT}",
            code="tokenizer-differs",
        )
