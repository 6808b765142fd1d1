"""``torchbft export``: write the agreed model as safetensors or a distributed checkpoint."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.cli.options import Best, BestMetric, Json, RoundNumber, RunDirectory
from torchbft.cli.output import print_result
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, HaltError, StorageError
from torchbft.primitives.printable import printable
from torchbft.signing.round_choice import RoundChoice

if TYPE_CHECKING:
    from torch import Tensor

    from torchbft.pytorch.export.saved_form import ModelConfig
    from torchbft.pytorch.tuning.stored import TunedTensors
    from torchbft.verify.signed_checkpoint import SignedCheckpoint
    from torchbft.verify.signed_ledger import SignedLedger

MAX_NAMED = 12
_LOAD_WITH = {
    "state_dict": "model.load_state_dict(safetensors.torch.load_file({weights!r}))",
    "transformers": "the model class's from_pretrained({folder!r})",
    "peft": "peft.PeftModel.from_pretrained(base_model, {folder!r}), after any resizing of its"
    " embeddings that the training did",
    "dcp": "torch.distributed.checkpoint.load(model.state_dict(), checkpoint_id={weights!r})",
}
_OVERRIDDEN_BY = {
    "config.json": ("adapter_config.json",),
    "tokenizer_config.json": ("chat_template.*", "additional_chat_templates/*"),
}
"""For an exported file, the other files with which transformers would change its meaning."""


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
    number: RoundNumber = None,
    best: Best = False,
    metric: BestMetric = "",
    trust_config: Annotated[
        bool,
        typer.Option("--trust-config", help="Export although the config is unsigned or missing."),
    ] = False,
    tuned: Annotated[
        bool, typer.Option("--tuned", help="Export what swarm.tune made of it. That is not signed.")
    ] = False,
    average: Annotated[
        str,
        typer.Option(metavar="NAME", help="Export the moving average with this key in keep=."),
    ] = "",
) -> None:
    """Export the trained model for PyTorch, transformers or peft.

    Exports the last, the best or a chosen round, or fails. Its root is always one that a quorum
    signed on the ledger. A round without an intact checkpoint is aggregated again from the stored
    updates, which a run with --archive always has. A run that has not finished needs --round.

    A peft model becomes adapter_model.safetensors and adapter_config.json, a transformers model
    model.safetensors and config.json, and any other model a model.safetensors for load_state_dict.
    peft and transformers models also get the tokenizer and generation settings of the training.
    Further adapters, and the transformers or peft models inside a wrapper, go into subdirectories.
    If the run has local tensors, those of one member are included. The model need not fit in
    memory.

    Whatever the ledger cannot confirm is named in a warning, and under "unchecked" with --json. If
    the member trained with TORCHBFT_ACCEPT_DIFFERENCES, set that here too.

    Example: torchbft export runs/demo --out adapter
    """
    choice = RoundChoice(number, best, metric)
    with report_if_slow("checking the ledger"):
        from torchbft.features.configuration.ledger.rules import signed_configuration
        from torchbft.features.configuration.verifier.stored_form import choose_form
        from torchbft.pytorch.export.configuration import tokenizer_header
        from torchbft.verify.exported_model import ExportedModel, check_complete
        from torchbft.verify.run_directory import member_directories, member_name
        from torchbft.verify.signed_checkpoint import read_ledger

        ledger = read_ledger(run_dir, name)
    if number is None and not ledger.is_finished:
        raise _unfinished_error(ledger, choice)
    checkpoint, grounds = choice.choose(ledger)
    _check_average(checkpoint, average, is_tuned=tuned)
    for reason in (*checkpoint.skipped, *ledger.model_warnings(checkpoint.state.round - 1)):
        print_status(f"warning: {reason}")
    folders = [checkpoint.folder] if name else member_directories(run_dir, checkpoint.run.run_id)
    layout = checkpoint.state.layout
    form = choose_form(
        folders or [checkpoint.folder], ledger.state, layout, _warn, is_trusted=trust_config
    )
    config = form.config
    local = _local_tensors(checkpoint, folders)
    own_tensors, prior_biases = _tuned_tensors(checkpoint, folders) if tuned else ({}, ())
    is_dcp = file_format == ExportFormat.DCP
    targets = _targets(out := out or run_dir / "export", config, is_dcp=is_dcp)
    weights = next(iter(targets))
    directories = {out: config} if is_dcp else {p.parent: x for p, x in targets.items() if p != out}
    texts = {p / name: data for p, x in directories.items() for name, data in _contents(x).items()}
    header = tokenizer_header(signed_configuration(ledger.state) or ())
    if not force and (existing := [p for p in (*_files(targets, is_dcp), *texts) if p.exists()]):
        hint = "choose another --out, or add --force"
        raise ConfigError("already exists", code="output-exists", where=str(existing[0]), hint=hint)
    _check_no_leftovers(texts)
    with report_if_slow(f"writing {weights}"):
        every = [part for _, part in _parts(out, config)]
        models = {
            path: ExportedModel(
                checkpoint, part, local, form.constants, every, own_tensors, average
            )
            for path, part in targets.items()
        }
        check_complete(layout, models.values())
        _check_prior(prior_biases, set(local).union(*(model.names for model in models.values())))
        for path, model in models.items():
            (path if is_dcp else path.parent).mkdir(parents=True, exist_ok=True)
            model.save_dcp(path) if is_dcp else model.save_safetensors(path, header)
        for path, content in texts.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
    root = checkpoint.state.root().hex()
    own = [*local] or checkpoint.run.training.local_patterns
    unchecked = [*form.unchecked, *(f"local tensor {name}" for name in own)]
    unchecked += (f"the best round, which rests on {ground}" for ground in grounds)
    unchecked += (f"tuned tensor {name}" for name in own_tensors)
    if form.unchecked:
        whose = f"not verified, and taken from the directory of {member_name(form.folder)}"
        _warn(f"{whose}: {_listed(form.unchecked)}")
    if local:
        print_status(f"this member's own tensors are not signed: {_listed([*local])}")
    result = {
        "format": "dcp" if is_dcp else config.library,
        "weights": str(weights),
        "files": [str(path) for path in (*_files(targets, is_dcp), *texts)],
        "tensors": len(models[weights].entries),
        "run_id": checkpoint.run.run_id.hex(),
        "round": checkpoint.state.round,
        "root": None if own_tensors else root,
        "tuned_from": root if own_tensors else None,
        "average": average or None,
        "final": checkpoint.is_final,
        "member": member_name(checkpoint.folder),
        "unchecked": unchecked,
    }
    last = checkpoint.state.round - 1
    subject = f"the moving average {average!r}" if average else "the model"
    text = f"wrote {weights}: {subject} after round {last}, signed root {root}"
    if own_tensors:
        text = f"wrote {weights}: a tuned model, which is NOT SIGNED. It began as root {root}"
    trained = {p for p, x in models.items() if not x.names.isdisjoint(layout.slices)}
    if directories or not config.files:
        text += "".join(f"\n{line}" for line in _load_hints(targets, trained, is_dcp=is_dcp))
    for other in () if average else checkpoint.state.averages:
        text += f"\nfor the run's moving average of the weights, add --average {other}"
    print_result(result, as_json=as_json, text=text)


def _load_hints(
    targets: dict[Path, ModelConfig], trained: set[Path], *, is_dcp: bool
) -> Iterator[str]:
    """Yield how to load each directory."""
    weights, config = next(iter(targets.items()))
    # sentence-transformers finds no adapter in a subdirectory.
    if "modules.json" in config.companions and any(
        x.library == "transformers" for x in targets.values()
    ):
        yield f"load it with SentenceTransformer({str(weights.parent)!r})"
        return
    for path, part in targets.items():
        usage = _LOAD_WITH["dcp" if is_dcp else part.library]
        what = "it" if path == weights else f"its part {path.parent.name!r}"
        note = " (frozen in this run)" if len(targets) > 1 and path not in trained else ""
        yield f"load {what} with {usage.format(weights=str(path), folder=str(path.parent))}{note}"


def _contents(config: ModelConfig) -> dict[str, bytes]:
    """Return a directory's files, apart from the weights."""
    return config.companions | {name: text.encode() for name, text in config.files.items()}


def _check_no_leftovers(written: Collection[Path]) -> None:
    """Raise ConfigError if a file of an earlier model would be loaded together with this export."""
    for path in written:
        for pattern in _OVERRIDDEN_BY.get(path.name, ()):
            if leftovers := set(path.parent.glob(pattern)).difference(written):
                raise ConfigError(
                    "is not part of this export, but from_pretrained would apply it",
                    code="output-exists",
                    where=str(min(leftovers)),
                    hint="move that file away, or choose another --out",
                )


def _unfinished_error(ledger: SignedLedger, choice: RoundChoice) -> HaltError:
    """Return the error for the last or the best model of a run that may have later rounds."""
    which = "best" if choice.is_given else "last"
    number = choice.best_round(ledger) if choice.is_given else max(ledger.rounds)
    done = len(ledger.rounds) * ledger.run.rounds_per_ledger_round
    return HaltError(
        f"the run has not finished in these logs: {done} of {ledger.run.training.rounds} rounds"
        " have counted",
        hint=f"let it finish, or pass --round {number} for the {which} model so far",
        code="run-unfinished",
    )


def _check_average(checkpoint: SignedCheckpoint, name: str, *, is_tuned: bool) -> None:
    """Raise ConfigError unless the state has the average that was asked for, if any was."""
    state = checkpoint.state
    if name and is_tuned:
        what = "a tuned model has no moving average"
        raise ConfigError(what, code="no-such-average", hint="pass --average or --tuned, not both")
    if name and name not in state.averages:
        hint = f"let the members of a new run pass keep={{{name!r}: ema}} to join"
        raise ConfigError(
            f"the state after round {state.round - 1} has no moving average named {name!r}",
            code="no-such-average",
            hint=f"choose one of: {', '.join(state.averages)}" if state.averages else hint,
        )


def _local_tensors(checkpoint: SignedCheckpoint, folders: list[Path]) -> dict[str, Tensor]:
    """Return the local tensors of the only member in ``folders``, if the run declares any."""
    from torchbft.pytorch.round.local_tensors import local_tensors_of

    if not (patterns := ", ".join(checkpoint.run.training.local_patterns)):
        return {}
    if len(folders) > 1:
        what = f"each member has its own {patterns[:200]}"
        raise ConfigError(what, code="local-needs-member", hint="choose one with --name")
    state = checkpoint.state
    if found := local_tensors_of(folders[0], checkpoint.run, state.round - 1, state.inner_step):
        return found
    raise StorageError(
        f"has not kept its {patterns[:200]} of round {state.round - 1}, and the model needs them",
        where=str(folders[0]),
        hint="choose a round that torchbft keep lists, or restore its local-*.safetensors",
        code="local-not-kept",
    )


def _tuned_tensors(checkpoint: SignedCheckpoint, folders: list[Path]) -> TunedTensors:
    """Return those of the only member in ``folders``."""
    from torchbft.pytorch.tuning.stored import load_tuned

    if len(folders) > 1:
        what = "each member has its own tuned model"
        raise ConfigError(what, code="local-needs-member", hint="choose one with --name")
    folder = folders[0] if folders else checkpoint.folder
    found = load_tuned(folder, checkpoint.run, checkpoint.state)
    with_prior = ", with this site's class prior" if found.biases else ""
    if found.tensors.keys() <= {*(found.biases or ())}:
        print_status(f"tuning found nothing better, so this is the agreed model{with_prior}")
    return found


def _check_prior(biases: tuple[str, ...] | None, exported: set[str]) -> None:
    """Raise ConfigError if a tuned model's export would predict without its class prior."""
    if biases is None or not exported.issuperset(biases):
        raise ConfigError(
            "the tuned model has a class prior, but the export has no output bias to hold it",
            code="no-output-bias",
            hint="save own.model in your script, and add prior.shift to its logits after loading",
        )
    if biases:
        print_status("the output bias holds the class prior, and so reveals the class shares")


def _listed(names: Sequence[str]) -> str:
    more = f"; and {len(names) - MAX_NAMED} more (see --json)" if len(names) > MAX_NAMED else ""
    return printable("; ".join(name[:200] for name in names[:MAX_NAMED])) + more


def _warn(text: str) -> None:
    print_status(f"warning: {text}")


def _targets(out: Path, config: ModelConfig, *, is_dcp: bool) -> dict[Path, ModelConfig]:
    """Return what to write to each path of weights, the main one first."""
    from torchbft.pytorch.export.model_config import PLAIN

    is_weights_file = out.suffix == ".safetensors" and not out.is_dir()
    if is_weights_file and not is_dcp:
        return {out: config}
    if is_weights_file or (out.exists() and not out.is_dir()):
        other = "with --format dcp" if is_dcp else "or a .safetensors file"
        hint = f"--out must be a directory {other}"
        raise ConfigError("not a directory", code="bad-path", where=str(out), hint=hint)
    if is_dcp:
        return {out: PLAIN if config.library == "peft" else config}
    return dict(_parts(out, config))


def _parts(directory: Path, config: ModelConfig) -> Iterator[tuple[Path, ModelConfig]]:
    from torchbft.pytorch.export.model_config import all_parts

    for place, part in all_parts(config, directory):
        stem = "adapter_model" if part.library == "peft" else "model"
        yield place / f"{stem}.safetensors", part


def _files(targets: dict[Path, ModelConfig], is_dcp: bool) -> list[Path]:
    """Return the files that hold the weights."""
    if not is_dcp:
        return [*targets]
    from torchbft.storage.distributed_checkpoint import checkpoint_files

    return checkpoint_files(*targets)
