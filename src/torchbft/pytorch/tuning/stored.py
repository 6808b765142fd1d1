"""The file in which a member keeps its tuned tensors, for ``torchbft export --tuned``."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.round.saved_state import SavedFiles
from torchbft.pytorch.round.state_files import FileHeader, write_tensors
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.state import AgreedState

TUNED_FILE = "tuned.safetensors"
_KIND = "tuned"


class _TunedHeader(FileHeader):
    """Which model was tuned, and where its class prior is.

    Attributes:
        root: That of the agreed model.
        biases: The tensors that hold the class prior. None if the model has no place for it.
    """

    root: bytes
    biases: tuple[str, ...] | None = ()


class TunedTensors(NamedTuple):
    """What differs from the agreed model. ``biases`` is as in the file's header."""

    tensors: dict[str, Tensor]
    biases: tuple[str, ...] | None


def save_tuned(
    folder: Path,
    run: RunSpec,
    state: AgreedState,
    tensors: Mapping[str, Tensor],
    biases: Mapping[str, Tensor] | None,
) -> None:
    """Save what tuning has made of an agreed model. ``biases`` is from ``folded_biases``."""
    entries = {name: TensorEntry.of(x) for name, x in {**tensors, **(biases or {})}.items()}
    header = _TunedHeader(run.run_id, state.root(), None if biases is None else tuple(biases))
    write_tensors(folder / TUNED_FILE, _KIND, header, entries)


def load_tuned(folder: Path, run: RunSpec, state: AgreedState) -> TunedTensors:
    """Return what ``save_tuned`` got.

    Raises:
        ConfigError: The member has not tuned this model.
        DecodeError: The file is damaged.
    """
    files = SavedFiles(folder, _KIND, run.run_id, Ranks(), by_rank=False)
    saved = files.read(TUNED_FILE, _TunedHeader)
    if saved is None or saved.header.root != state.root():
        raise ConfigError(
            f"this member has not tuned the model after round {state.round - 1}",
            where=str(folder),
            hint="call swarm.tune() after the loop, and export without --round or --best",
            code="not-tuned",
        )
    return TunedTensors({name: saved.whole(name) for name in saved.forms}, saved.header.biases)
