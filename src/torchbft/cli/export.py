"""``torchbft export``: write the agreed model as safetensors or a distributed checkpoint."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import print_result, print_status
from torchbft.primitives.console import report_if_slow
from torchbft.primitives.errors import ConfigError, DecodeError

if TYPE_CHECKING:
    from torch import Tensor

    from torchbft.pytorch.model_config import ModelConfig
    from torchbft.verify.signed_checkpoint import SignedCheckpoint

_LOAD_WITH = {
    "state_dict": "model.load_state_dict(safetensors.torch.load_file({weights!r}))",
    "transformers": "the model class's from_pretrained({folder!r})",
    "peft": "peft.PeftModel.from_pretrained(base_model, {folder!r})",
    "dcp": "torch.distributed.checkpoint.load(model.state_dict(), checkpoint_id={weights!r})",
}


class ExportFormat(StrEnum):
    """The file format of the weights."""

    SAFETENSORS = "safetensors"
    DCP = "dcp"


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
    file_format: Annotated[
        ExportFormat,
        typer.Option("--format", help="dcp writes a torch.distributed.checkpoint, as for FSDP2."),
    ] = ExportFormat.SAFETENSORS,
) -> None:
    """Export the trained model for PyTorch, transformers or peft.

    Exports the newest checkpoint whose root a quorum signed on the ledger. A peft model becomes
    adapter_model.safetensors and adapter_config.json, a transformers model model.safetensors and
    config.json, and any other model a model.safetensors for load_state_dict. If the run has local
    tensors, those of one member are included. The model need not fit in memory.

    Example: torchbft export runs/demo --out adapter
    """
    with report_if_slow("checking the ledger and the checkpoint"):
        from torchbft.verify.exported_model import ExportedModel
        from torchbft.verify.run_directory import member_directories, member_name
        from torchbft.verify.signed_checkpoint import signed_checkpoint

        checkpoint = signed_checkpoint(run_dir, name)
    for reason in checkpoint.skipped:
        print_status(f"warning: {reason}")
    folders = [checkpoint.folder] if name else member_directories(run_dir, checkpoint.run.run_id)
    config = _common_config(folders)
    local = _local_tensors(checkpoint, folders)
    is_dcp = file_format == ExportFormat.DCP
    kind = "dcp" if is_dcp else config.library if config else "state_dict"
    weights, texts = _targets(out or run_dir / "export", config, is_dcp=is_dcp)
    if not force and (existing := [p for p in (*_files(weights, is_dcp), *texts) if p.exists()]):
        hint = "choose another --out, or add --force"
        raise ConfigError("already exists", code="output-exists", where=str(existing[0]), hint=hint)
    with report_if_slow(f"writing {weights}"):
        model = ExportedModel(checkpoint, None if is_dcp else config, local)
        (weights if is_dcp else weights.parent).mkdir(parents=True, exist_ok=True)
        (model.save_dcp if is_dcp else model.save_safetensors)(weights)
        for path, content in texts.items():
            path.write_text(content, encoding="utf-8")
    root = checkpoint.state.root().hex()
    if not checkpoint.is_final:
        print_status("warning: this is not the final model of a finished run")
    result = {
        "format": kind,
        "weights": str(weights),
        "files": [str(path) for path in (*_files(weights, is_dcp), *texts)],
        "tensors": len(model.entries),
        "run_id": checkpoint.run.run_id.hex(),
        "round": checkpoint.state.round,
        "root": root,
        "final": checkpoint.is_final,
        "member": member_name(checkpoint.folder),
    }
    last = checkpoint.state.round - 1
    text = f"wrote {weights}: the model after round {last}, signed root {root}"
    if texts or config is None or is_dcp:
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


def _targets(
    out: Path, config: ModelConfig | None, *, is_dcp: bool
) -> tuple[Path, dict[Path, str]]:
    """Return the path of the weights, and the content of each config file by its path."""
    is_weights_file = out.suffix == ".safetensors" and not out.is_dir()
    if is_weights_file and not is_dcp:
        return out, {}
    if is_weights_file or (out.exists() and not out.is_dir()):
        other = "with --format dcp" if is_dcp else "or a .safetensors file"
        hint = f"--out must be a directory {other}"
        raise ConfigError("not a directory", code="bad-path", where=str(out), hint=hint)
    texts = {out / name: content for name, content in config.files.items()} if config else {}
    if is_dcp:
        return out, texts
    is_adapter = config is not None and config.library == "peft"
    return out / ("adapter_model.safetensors" if is_adapter else "model.safetensors"), texts


def _files(weights: Path, is_dcp: bool) -> list[Path]:
    """Return the files that hold the weights."""
    if not is_dcp:
        return [weights]
    from torchbft.storage.distributed_checkpoint import checkpoint_files

    return checkpoint_files(weights)
