"""Choose the tensors of a signed state that an export holds, and write them in constant memory."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from torchbft.primitives.errors import DecodeError, MisuseError, StorageError
from torchbft.pytorch.model_config import ModelConfig
from torchbft.storage.fsync import replace_file
from torchbft.tensors import tensor_file
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.tensor_file import TensorEntry
from torchbft.verify.signed_checkpoint import SignedCheckpoint


class ExportedModel:
    """Views of a signed state's tensors, under the keys that a library expects.

    Args:
        checkpoint: The state.
        config: With that of a peft model, only the adapter is exported, under peft's keys.
            Otherwise the keys are those of the model's ``state_dict``, tied names included.
        local: One member's local tensors.

    Attributes:
        entries: The tensors by key, in the model's dtypes.

    Raises:
        DecodeError: The config names a tensor that the model lacks.
        StorageError: A frozen tensor is missing or damaged.
    """

    def __init__(
        self, checkpoint: SignedCheckpoint, config: ModelConfig | None, local: Mapping[str, Tensor]
    ) -> None:
        self._checkpoint, self._root = checkpoint, checkpoint.state.root()
        layout = checkpoint.state.layout
        sources = {name: name for name in layout.specs} | dict(layout.aliases)
        sources |= {name: name for name in local}
        if config is not None and config.library == "peft":
            sources = _adapter_sources(sources, layout, config)
        self._names = set(sources.values()) - local.keys()
        found = {name: TensorEntry.of(tensor) for name, tensor in local.items()}
        found |= {name: self._entry(name) for name in sorted(self._names)}
        self.entries = {key: found[name] for key, name in sources.items()}

    def _entry(self, name: str) -> TensorEntry:
        state = self._checkpoint.state
        spec = state.layout.specs[name]
        try:
            return TensorEntry(spec.torch_dtype, spec.shape, (state.value(name),))
        except MisuseError as error:
            raise StorageError(
                error.what,
                code="missing-frozen-tensors",
                where=str(self._checkpoint.folder),
                hint="its start.safetensors is missing or damaged; pick another member with --name",
            ) from error

    def _check_unchanged(self) -> None:
        """Hash the mapped files again: another process may have written to them meanwhile."""
        state = self._checkpoint.state
        for name in self._names - state.layout.slices.keys():
            self._entry(name)
        if replace(state).root() != self._root:
            raise StorageError(
                "the checkpoint changed while it was being exported",
                code="checkpoint-changed",
                where=str(self._checkpoint.folder),
                hint="wait until nothing is copying files into this directory, and export again",
            )

    def save_safetensors(self, path: Path) -> None:
        """Write one safetensors file atomically. Raises ``StorageError``."""
        metadata = {
            "format": "pt",
            "torchbft_run_id": self._checkpoint.run.run_id.hex(),
            "torchbft_root": self._root.hex(),
        }

        def fill(temporary: Path) -> None:
            with temporary.open("wb") as file:
                file.writelines(tensor_file.encode(self.entries, metadata))
            try:
                self._check_unchanged()
            except StorageError:
                temporary.unlink()
                raise

        replace_file(path, fill)

    def save_dcp(self, directory: Path) -> None:
        """Write a ``torch.distributed.checkpoint`` into a directory. Raises ``StorageError``."""
        from torchbft.storage.distributed_checkpoint import save_checkpoint  # slow to import

        save_checkpoint(directory, self.entries, self._check_unchanged)


def _adapter_sources(
    sources: Mapping[str, str], layout: StateLayout, config: ModelConfig
) -> dict[str, str]:
    """Convert a map from the model's keys to stored names into one from peft's keys."""
    adapter, frozen = set(config.adapter_keys.values()), {spec.name for spec in layout.frozen}
    if unknown := sorted(adapter - sources.keys()):
        raise DecodeError(
            f"the stored adapter config names {unknown[0]!r}, which the agreed model lacks",
            code="adapter-mismatch",
            hint="use another member's config (--name), or delete model_config.json in peers/*/",
        )
    # Base weights that were trained beside the adapter are part of the result; peft loads them.
    others = (key for key, name in sources.items() if key not in adapter and name not in frozen)
    keys = {config.key_prefix + key: key for key in others} | config.adapter_keys
    return {key: sources[own] for key, own in keys.items()}
