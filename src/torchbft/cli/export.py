"""``torchbft export``: write the agreed model as named safetensors."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import print_result, print_status
from torchbft.primitives.console import report_if_slow
from torchbft.primitives.errors import ConfigError, DecodeError, MisuseError, StorageError

if TYPE_CHECKING:
    from torch import Tensor

    from torchbft.pytorch.model_config import ModelConfig
    from torchbft.tensors.state import AgreedState
    from torchbft.verify.signed_checkpoint import SignedCheckpoint

_LOAD_WITH = {
    "state_dict": "model.load_state_dict(safetensors.torch.load_file({weights!r}))",
    "transformers": "the model class's from_pretrained({folder!r})",
    "peft": "peft.PeftModel.from_pretrained(base_model, {folder!r})",
}


def export(
    run_dir: RunDirectory = Path(),
    out: Annotated[
        Path | None,
        typer.Option(
            help="Output directory, or a .safetensors file for only the weights."
            " Default: DIR/export."
        ),
    ] = None,
    name: Annotated[str, typer.Option(help="Use only this member's checkpoints and config.")] = "",
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
    as_json: Json = False,
) -> None:
    """Export the trained model for PyTorch, transformers or peft.

    Exports the newest checkpoint whose root a quorum signed on the ledger. A peft model becomes
    adapter_model.safetensors and adapter_config.json, a transformers model model.safetensors and
    config.json, and any other model a model.safetensors for load_state_dict. If the run has local
    tensors, those of one member are included.

    Example: torchbft export runs/demo --out adapter
    """
    with report_if_slow("checking the ledger and the checkpoint"):
        from torchbft.verify.run_directory import member_directories, member_name
        from torchbft.verify.signed_checkpoint import signed_checkpoint

        checkpoint = signed_checkpoint(run_dir, name)
    for reason in checkpoint.skipped:
        print_status(f"warning: {reason}")
    folders = [checkpoint.folder] if name else member_directories(run_dir, checkpoint.run.run_id)
    config = _common_config(folders)
    local = _local_tensors(checkpoint, folders)
    kind = config.library if config else "state_dict"
    weights, texts = _targets(out or run_dir / "export", config)
    if not force and (existing := [path for path in (weights, *texts) if path.exists()]):
        hint = "choose another --out, or add --force"
        raise ConfigError("already exists", code="output-exists", where=str(existing[0]), hint=hint)
    with report_if_slow(f"writing {weights}"):
        try:
            tensors = _tensors(checkpoint.state, config, local)
        except MisuseError as error:
            raise StorageError(
                error.what,
                code="missing-frozen-tensors",
                where=str(checkpoint.folder),
                hint="its start.safetensors is missing or damaged; pick another member with --name",
            ) from error
        root = checkpoint.state.root().hex()
        _write(weights, tensors, texts, {"run_id": checkpoint.run.run_id.hex(), "root": root})
    if not checkpoint.is_final:
        print_status("warning: this is not the final model of a finished run")
    result = {
        "format": kind,
        "weights": str(weights),
        "files": [str(path) for path in (weights, *texts)],
        "tensors": len(tensors),
        "run_id": checkpoint.run.run_id.hex(),
        "round": checkpoint.state.round,
        "root": root,
        "final": checkpoint.is_final,
        "member": member_name(checkpoint.folder),
    }
    text = f"wrote {weights}: the model after round {checkpoint.state.round}, signed root {root}"
    if texts or config is None:
        usage = _LOAD_WITH[kind].format(weights=str(weights), folder=str(weights.parent))
        text += f"\nload it with {usage}"
    print_result(result, as_json=as_json, text=text)


def _local_tensors(checkpoint: SignedCheckpoint, folders: list[Path]) -> dict[str, Tensor]:
    """Return the local tensors of the only member in ``folders``, if the run declares any."""
    from torchbft.pytorch.round.local_tensors import saved_local_tensors

    if not (patterns := ", ".join(checkpoint.run.training.local_patterns)):
        return {}
    if len(folders) > 1:
        what = f"each member has its own {patterns[:200]}"
        raise ConfigError(what, code="local-needs-member", hint="choose one with --name")
    if found := saved_local_tensors(folders[0], checkpoint.run, checkpoint.state.inner_step):
        return found
    print_status(f"warning: {folders[0]} has no saved {patterns[:200]}, so the export lacks them")
    return {}


def _common_config(directories: list[Path]) -> ModelConfig | None:
    """Return the config that most members stored. Unlike the weights, it is not signed."""
    from torchbft.pytorch.model_config import load_model_config

    configs = []
    for directory in directories:
        try:
            if (config := load_model_config(directory)) is not None:
                configs.append(config)
        except DecodeError as error:
            print_status(f"warning: {error}")
    if any(config != configs[0] for config in configs):
        print_status(
            "warning: the members' model configs differ; using the most common (--name picks one)"
        )
    return max(configs, key=configs.count, default=None)


def _targets(out: Path, config: ModelConfig | None) -> tuple[Path, dict[Path, str]]:
    """Return the path of the weights, and the content of each config file by its path."""
    if out.suffix == ".safetensors" and not out.is_dir():
        return out, {}
    if out.exists() and not out.is_dir():
        hint = "--out must be a directory or a .safetensors file"
        raise ConfigError("not a directory", code="bad-path", where=str(out), hint=hint)
    if config is None:
        return out / "model.safetensors", {}
    weights = "adapter_model.safetensors" if config.library == "peft" else "model.safetensors"
    return out / weights, {out / name: content for name, content in config.files.items()}


def _tensors(
    state: AgreedState, config: ModelConfig | None, local: dict[str, Tensor] | None = None
) -> dict[str, Tensor]:
    """Return the tensors to write, under the keys that the library expects."""
    local = local or {}
    if config is None or config.library != "peft":
        return state.state_dict() | local
    tensors = state.state_dict(frozen=False) | local
    adapter = set(config.adapter_keys.values())
    # Base weights that were trained beside the adapter are part of the result; peft loads them.
    others = {config.key_prefix + name: name for name in tensors.keys() - adapter}
    if not adapter <= tensors.keys():  # only then is the frozen base model read
        tensors = state.state_dict() | local
    if unknown := sorted(adapter - tensors.keys()):
        raise DecodeError(
            f"the stored adapter config names {unknown[0]!r}, which the agreed model lacks",
            code="adapter-mismatch",
            hint="use another member's config (--name), or delete model_config.json in peers/*/",
        )
    return {key: tensors[name] for key, name in (others | config.adapter_keys).items()}


def _write(
    weights: Path, tensors: Mapping[str, Tensor], texts: Mapping[Path, str], origin: dict[str, str]
) -> None:
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    from torchbft.storage.fsync import replace_file

    # safetensors rejects shared memory, and a strict load needs every name of a tied weight.
    storages: set[int] = set()
    separate = {}
    for key, tensor in tensors.items():
        address = tensor.untyped_storage().data_ptr()
        separate[key] = (tensor.clone() if address in storages else tensor).contiguous()
        storages.add(address)
    metadata = {"format": "pt", **{f"torchbft_{key}": value for key, value in origin.items()}}

    def fill(path: Path) -> None:
        path.touch()
        mode = path.stat().st_mode  # from the umask; save_file would leave the file owner-only
        save_file(separate, path, metadata)
        path.chmod(mode)

    weights.parent.mkdir(parents=True, exist_ok=True)
    try:
        replace_file(weights, fill)
    except SafetensorError as error:
        what, hint = f"cannot write the file: {error}", "check free space and permissions"
        raise StorageError(what, code="disk-error", where=str(weights), hint=hint) from error
    for path, content in texts.items():
        path.write_text(content, encoding="utf-8")
