"""Choose the tensors of a signed state that an export holds, and write them in constant memory."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor

from torchbft.primitives.errors import (
    INPUT_ERRORS,
    ConfigError,
    DecodeError,
    MisuseError,
    StorageError,
)
from torchbft.primitives.filemap import map_file
from torchbft.primitives.nesting import decode_json
from torchbft.pytorch.export.model_config import PLAIN
from torchbft.pytorch.export.saved_form import ModelConfig
from torchbft.storage.fsync import replace_file
from torchbft.tensors.files import tensor_file
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.layout import StateLayout, is_local_name, without_wrappers
from torchbft.tensors.state import values_digest
from torchbft.verify.signed_checkpoint import SignedCheckpoint

_PROMPT_ENCODERS = {
    "CARTRIDGE": "CartridgeEncoder",
    "CPT": "CPTEmbedding",
    "PREFIX_TUNING": "PrefixEncoder",
    "P_TUNING": "PromptEncoder",
}
_OTHER_CONFIG = (
    "use another member's config (--name), or delete model_config.json in peers/*/ and add"
    " --trust-config"
)


class ExportedModel:
    """Views of a signed state's tensors, under the keys that a library expects.

    Args:
        checkpoint: The state.
        config: With that of a peft model, only the adapter is exported, under peft's keys.
            Otherwise the keys are those of the model's ``state_dict``, tied names included.
        local: One member's local tensors.
        constants: The constants that the config names.
        adapters: The configs of all adapters, whose tensors are not base weights.
        tuned: Tensors that take the place of agreed or local ones. The file then has no root.
        average: The name of one of the state's moving averages, to take the model's place.

    Attributes:
        entries: The tensors by key, in the model's dtypes.
        names: The agreed tensors that they hold.

    Raises:
        DecodeError: The config names a tensor that the model lacks.
        StorageError: A frozen tensor is missing or damaged.
    """

    def __init__(
        self,
        checkpoint: SignedCheckpoint,
        config: ModelConfig | None,
        local: Mapping[str, Tensor],
        constants: Mapping[str, Tensor] = {},
        adapters: Iterable[ModelConfig] = (),
        tuned: Mapping[str, Tensor] = {},
        average: str = "",
    ) -> None:
        self._average = average
        self._values = checkpoint.state.averaged(average) if average else checkpoint.state
        self._is_tuned = bool(tuned)
        self._checkpoint, self._root = checkpoint, checkpoint.state.root()
        self._config = config = config or PLAIN
        _check_local(local, checkpoint.state.layout)
        sources = _sources(checkpoint.state.layout, local, config, adapters)
        self.names = set(sources.values()) - local.keys()
        found = {name: TensorEntry.of(tensor) for name, tensor in local.items()}
        found |= {name: self._entry(name) for name in sorted(self.names)}
        found |= _tuned_entries(tuned, found)
        self.entries = {key: found[name] for key, name in sources.items()}
        _require(config.constants.values(), constants)
        for key, name in config.constants.items():
            self.entries[key] = TensorEntry.of(constants[name])
            self.names.discard(sources.get(key, ""))
        if config.prompt_encoder:
            self.entries["prompt_embeddings"] = TensorEntry.of(self._encode_prompt())

    def _encode_prompt(self) -> Tensor:
        """Replace the prompt encoder by its output, which is what peft loads."""
        prefix, weights = self._config.prompt_encoder.removeprefix(self._config.module), {}
        for key in [key for key in self.entries if key.startswith(prefix)]:
            entry = self.entries.pop(key)
            weights[key.removeprefix(prefix)] = next(iter(entry.parts)).view(entry.shape)
        try:
            import peft

            settings = decode_json(self._config.files["adapter_config.json"])
            config = peft.PeftConfig.from_peft_type(**settings | {"inference_mode": False})
            config.token_dim = settings["token_dim"]  # CPTConfig resets it
            kind, size = settings["peft_type"], config.num_virtual_tokens
            with torch.device("meta"):
                words = [torch.nn.Embedding(1, config.token_dim)] if kind == "CPT" else []
                encoder = getattr(peft, _PROMPT_ENCODERS[kind])(config, *words)
            encoder.load_state_dict(weights, assign=True)
            size *= config.num_transformer_submodules if kind == "P_TUNING" else 1
            prompt: Tensor = encoder.eval()(torch.arange(size)[None])
        except (ImportError, RuntimeError, *INPUT_ERRORS) as error:
            what = f"peft cannot compute the prompt: {error}"
            hint = "install peft" if isinstance(error, ImportError) else _OTHER_CONFIG
            raise DecodeError(what, code="adapter-mismatch", hint=hint) from None
        return prompt[0].detach()

    def _entry(self, name: str) -> TensorEntry:
        state = self._values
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
        for name in self.names - state.layout.slices.keys():
            self._entry(name)
        if replace(state).root() != self._root:
            raise StorageError(
                "the checkpoint changed while it was being exported",
                code="checkpoint-changed",
                where=str(self._checkpoint.folder),
                hint="wait until nothing is copying files into this directory, and export again",
            )

    def _check_written(self, path: Path) -> None:
        written = tensor_file.decode(map_file(path))[0]
        for key, entry in self.entries.items():
            found, dtype = written.get(key), entry.dtype
            if (
                found is None
                or (found.shape, found.dtype) != (entry.shape, dtype)
                or values_digest(found, dtype) != values_digest(entry.parts, dtype)
            ):
                what, hint = f"{key!r} was not written as agreed", "check the disk, and try again"
                raise StorageError(what, code="export-differs", where=str(path), hint=hint)

    def save_safetensors(self, path: Path, header: Mapping[str, str] = {}) -> None:
        """Write one safetensors file atomically, and read it back. Raises ``StorageError``."""
        metadata = {
            **{
                key: x for key, x in self._config.metadata.items() if not key.startswith("torchbft")
            },
            **header,
            "format": "pt",
            "torchbft_run_id": self._checkpoint.run.run_id.hex(),
            "torchbft_tuned_from" if self._is_tuned else "torchbft_root": self._root.hex(),
        }
        if self._average:
            metadata["torchbft_average"] = self._average

        def fill(temporary: Path) -> None:
            with temporary.open("wb") as file:
                file.writelines(tensor_file.encode(self.entries, metadata))
            try:
                self._check_unchanged()
                self._check_written(temporary)
            except StorageError, DecodeError:
                temporary.unlink()
                raise

        replace_file(path, fill)

    def save_dcp(self, directory: Path) -> None:
        """Write a ``torch.distributed.checkpoint`` into a directory. Raises ``StorageError``."""
        from torchbft.storage.distributed_checkpoint import save_checkpoint  # slow to import

        save_checkpoint(directory, self.entries, self._check_unchanged)


def check_complete(layout: StateLayout, models: Iterable[ExportedModel]) -> None:
    """Raise ConfigError unless the files of an export hold every tensor that is not frozen."""
    if dropped := sorted(set(layout.slices).difference(*(model.names for model in models))):
        raise ConfigError(
            f"the export would lack {len(dropped)} trained tensors, such as {dropped[0]!r}",
            code="export-incomplete",
            hint=f"several adapters need a directory as --out. Otherwise {_OTHER_CONFIG}",
        )


def _tuned_entries(
    tuned: Mapping[str, Tensor], agreed: Mapping[str, TensorEntry]
) -> dict[str, TensorEntry]:
    """Return the tuned tensors among those of one file, in the same dtypes."""
    entries = {}
    for name in tuned.keys() & agreed.keys():
        if tuple(tuned[name].shape) != tuple(agreed[name].shape):
            what = f"the tuned tensor {name!r:.200} has another shape than the model's"
            raise DecodeError(what, code="tuned-mismatch", hint="tune again, or omit --tuned")
        entries[name] = TensorEntry.of(tuned[name].to(agreed[name].dtype))
    return entries


def _check_local(names: Iterable[str], layout: StateLayout) -> None:
    """Nobody signs local tensors, so none may take the place of an agreed one."""
    agreed = {*map(without_wrappers, (*layout.specs, *dict(layout.aliases)))}
    for name in names:
        if without_wrappers(name) in agreed:
            what = f"the saved local tensors include {name!r:.200}, which the members share"
            raise DecodeError(what, code="local-mismatch", hint="pick another member with --name")


def _sources(
    layout: StateLayout, local: Iterable[str], config: ModelConfig, adapters: Iterable[ModelConfig]
) -> dict[str, str]:
    """Return the stored name of the tensor for each key of a weights file."""
    pairs = (*((name, name) for name in (*layout.specs, *local)), *layout.aliases)
    stored = {without_wrappers(name): kept for name, kept in pairs}  # version 2 kept some wrappers
    keys = {
        without_wrappers(key): without_wrappers(name)
        for key, name in (config.adapter_keys | config.renamed).items()
        if name in stored or not is_local_name(name, layout.local)
    }
    _require(keys.values(), stored)
    others = {name for name in stored if name.startswith(config.module)} - {*keys.values()}
    if config.library == "peft":  # it also loads base weights that were trained beside an adapter
        omitted: set[str | None] = {spec.name for spec in layout.frozen}
        omitted |= {
            stored.get(name) for adapter in adapters for name in adapter.adapter_keys.values()
        }
        others = {
            name
            for name in others
            if stored[name] not in omitted or name.startswith(config.prompt_encoder or ())
        }
    keys = {config.key_prefix + name.removeprefix(config.module): name for name in others} | keys
    return {key: stored[name] for key, name in sorted(keys.items())}


def _require(names: Iterable[str], known: Collection[str]) -> None:
    if unknown := sorted(set(names).difference(known)):
        what = f"the stored config names {unknown[0]!r:.200}, which the agreed model lacks"
        raise DecodeError(what, code="adapter-mismatch", hint=_OTHER_CONFIG)
