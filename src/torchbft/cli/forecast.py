"""Find the size of a model, for the forecast of ``report.resources``."""

from __future__ import annotations

from pathlib import Path

from torchbft.cli.quantities import parse_count
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import Round
from torchbft.primitives.runspec import RunSpec
from torchbft.report.resources import FLOAT32_BYTES, ModelSize
from torchbft.storage.checkpoints import checkpoint_name


def size_from_options(parameters: str, trainable: str) -> ModelSize | None:
    """Return the size of a float32 model that the options give, or None without either.

    Raises:
        ConfigError: A value is not a count, or more parameters train than the model has.
    """
    if not parameters and not trainable:
        return None
    trained = parse_count(trainable, "--trainable") if trainable else 0
    total = parse_count(parameters, "--parameters") if parameters else trained
    if trained > total:
        raise ConfigError(
            f"--trainable {trainable} exceeds --parameters {parameters}",
            code="conflicting-options",
            hint="--parameters counts the whole model, frozen parameters included",
        )
    return ModelSize(trained or total, FLOAT32_BYTES * total, "the command line")


def size_from_directory(directory: Path) -> ModelSize | None:
    """Return the size in a member's newest checkpoint or start file, or None if it has neither.

    Raises:
        TorchbftError: The file cannot be read or is damaged.
    """
    from torchbft.storage.peer_keys import WEIGHTS_FILE
    from torchbft.tensors.files.state_file import START_FILE
    from torchbft.tensors.state import AgreedState

    checkpoints = directory.glob("checkpoints/round-*.safetensors")
    rounds = [int(n) for path in checkpoints if (n := path.stem.removeprefix("round-")).isdecimal()]
    path = directory / (START_FILE if (directory / START_FILE).exists() else WEIGHTS_FILE)
    if rounds:
        path = directory / "checkpoints" / checkpoint_name(Round(max(rounds)))
    if not path.exists():
        return None
    layout = AgreedState.load(path, trusted=True).layout  # mapped, not copied
    total = sum(spec.size * spec.torch_dtype.itemsize for spec in layout.all_tensors)
    return ModelSize(layout.parameter_count, total, str(path))


def size_from_task(run: RunSpec, task: str) -> ModelSize:
    """Build a task's model and return its size. Raises ConfigError if it is not the run's task."""
    from torchbft.pytorch.task import build_model, load_task

    model = build_model(load_task(task, run.task.digest), run)
    sends_frozen = not run.format.has_partial_updates
    trained = sum(p.numel() for p in model.parameters() if p.requires_grad or sends_frozen)
    total = sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers()))
    return ModelSize(trained, total, f"the task {task}")


def stored_bytes(directory: Path) -> int:
    """Return the bytes of states and payloads that a member's directory holds already."""
    patterns = ("*.safetensors", "*.safetensors/*", "checkpoints/*", "payloads/*/*")
    total = 0
    for path in (path for pattern in patterns for path in directory.glob(pattern)):
        try:
            total += path.stat().st_size
        except OSError:  # a running node removed it
            continue
    return total
