"""Measure how far honest replays of a task drift across CPU settings, and how far cheats do.

This process trains the rounds. Each vector width needs a process of its own, because torch chooses
its kernels at startup; that process replays the rounds with each thread count. GPUs are hidden from
it, so a task that trains on one is compared with the CPU, if it can run there.
"""

from __future__ import annotations

import itertools
import math
import os
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import torch

from torchbft.attacks.cheats import Cheat, HalfBatch, LowPrecision
from torchbft.calibration.simd import available_widths, run_with_width
from torchbft.features.audit.bench import SoloMember, load_presented, save_presented
from torchbft.features.audit.interface import Duty
from torchbft.features.audit.trainer.replica import Replica, run_to_end
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.audit.trainer.tolerance import Dispute
from torchbft.features.audit.trainer.trial import check_replayable
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.runspec import RunSpec, dump_run, load_run
from torchbft.primitives.wording import plural
from torchbft.pytorch.devices import accelerator_types
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import Task, dry_run, load_task
from torchbft.tensors.compression.presets import with_codec_preset

CHEATS: Mapping[str, Callable[[], Cheat]] = {
    "weights rounded to bfloat16": LowPrecision,
    "one sample dropped per batch": lambda: HalfBatch(0.0),
}
"""The two cheats whose errors are smallest."""

NOISE_FLOOR = 1e-5
"""Errors below this are not probed for kinks, so no tolerance may be lower."""

MARGIN = 4.0
"""The least factor between the tolerance and the errors on either side of it."""


class RoundErrors(msgspec.Struct, frozen=True):
    """The relative errors that a replay finds in a whole update, and in its worst step."""

    update: float
    step: float


@dataclass(frozen=True)
class AuditCalibration:
    """The result of ``calibrate_audit``.

    Attributes:
        honest: For each CPU setting, the largest errors over the honest rounds.
        cheats: For each cheat, the smallest errors over its rounds.
        escalated: The share of honest replays that exceed ``round_tolerance``.
        is_separated: Whether honest errors and cheats are both ``MARGIN`` away from ``tolerance``.
        device: The type of accelerator that trained, or empty for the CPU.
    """

    tolerance: float
    round_tolerance: float
    honest: dict[str, RoundErrors]
    cheats: dict[str, RoundErrors]
    escalated: float
    is_separated: bool
    device: str = ""


def trial_run(
    task: Task, inner_steps: int, batch_size: int, codec: str = "float32", **audit: object
) -> RunSpec:
    """Return the settings of an audited run of one member."""
    training = {"inner_steps": inner_steps, "batch_size": batch_size}
    data = {"samples": len(task.train_set)}
    run = local_run(
        training=training, data=data, aggregation={"codec": codec}, audit={"rate": 1.0, **audit}
    )
    return with_codec_preset(run)


def record_rounds(
    task: Task, run: RunSpec, folder: Path, rounds: int, cheat: Cheat | None = None
) -> None:
    """Train some rounds, and store them with their openings for ``measure_rounds``."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "run.toml").write_text(dump_run(run))
    member = SoloMember(task, run, folder, cheat)
    save_presented(folder, [member.present(member.train()) for _ in range(rounds)])


def measure_rounds(task: Task, folder: Path, probe_above: float = NOISE_FLOOR) -> list[RoundErrors]:
    """Replay the recorded rounds of a directory, as a whole and step by step."""
    run, found = load_run(folder / "run.toml"), []
    auditor = MemberAudits(task, run, "auditor", folder)
    for presented in load_presented(folder):
        claim, replica = presented.claim, auditor.replica
        state = auditor.agreed_state(claim.start_root)
        subject, opening = auditor.read(presented.task(Duty.LOCATE), state)
        own = run_to_end(replica.replay(subject))
        update = replica.drift(map_file(folder / claim.payload_root.hex()), own).whole
        dispute, steps = Dispute(replica, subject, opening), range(1, claim.steps + 2)
        raw = {step: run_to_end(dispute.step_error(step, math.inf)) for step in steps}
        worst = 0.0
        for step in sorted(steps, key=lambda s: -raw[s]):  # probing can only lower an error
            if raw[step] > worst:
                worst = max(worst, run_to_end(dispute.step_error(step, probe_above)))
        found.append(RoundErrors(min(update, 1e9), min(worst, 1e9)))  # JSON has no infinity
    return found


def measure_elsewhere(
    width: str, jobs: Mapping[Path, str], probe_above: float = NOISE_FLOOR
) -> dict[str, dict[str, list[RoundErrors]]]:
    """Run ``measure_rounds`` with a vector width, for directories and their tasks.

    Returns:
        The errors by directory and by CPU setting.

    Raises:
        ConfigError: The process failed.
    """
    with tempfile.TemporaryDirectory() as scratch:
        out = Path(scratch) / "errors.json"
        pairs = [str(item) for job in jobs.items() for item in job]
        arguments = [out, width, probe_above, *pairs]
        run_with_width(width, __name__, arguments, what="the replays", hides_gpus=True)
        return msgspec.json.decode(out.read_bytes(), type=dict[str, dict[str, list[RoundErrors]]])


def calibrate_audit(
    spec: str, rounds: int, inner_steps: int, batch_size: int, progress: Callable[[str], None]
) -> AuditCalibration:
    """Measure the thresholds of the tolerance tier for a task.

    Args:
        spec: A built-in task, or ``file.py:Class``.
        rounds: The honest rounds to train and replay.
        inner_steps: The steps per round.
        batch_size: The samples per batch.
        progress: Called with a line before each part of the work.

    Raises:
        ConfigError: The task is broken or cannot be replayed.
    """
    task = load_task(spec)
    run = trial_run(task, inner_steps, batch_size)
    check_replayable(replica := Replica(task, run), run)
    device = max(accelerator_types(replica.work.model), default="")
    del replica
    if device and (drawn := dry_run(task, run)):
        raise _no_second_device(device, f"it draws random numbers on {min(drawn)}")
    if device not in ("", "cuda"):
        raise _no_second_device(device, "that device cannot be hidden from the task")
    honest: dict[str, list[RoundErrors]] = {}
    cheats: dict[str, RoundErrors] = {}
    widths = available_widths()
    stages = itertools.count(1)

    def begin(stage: str) -> None:
        progress(f"stage {next(stages)} of {1 + len(widths) + len(CHEATS)}: {stage}")

    with tempfile.TemporaryDirectory() as scratch:
        begin(f"training {rounds} rounds")
        record_rounds(task, run, folder := Path(scratch) / "honest", rounds)
        for width in widths:
            begin(f"replaying them with ATEN_CPU_CAPABILITY={width}")
            try:
                honest |= measure_elsewhere(width, {folder: spec})[str(folder)]
            except ConfigError as error:
                raise _no_second_device(device, error.what) if device else error from None
        for index, (name, cheat) in enumerate(CHEATS.items()):
            begin(f"cheating with {name}")
            record_rounds(task, run, folder := Path(scratch) / str(index), min(rounds, 2), cheat())
            if (errors := _extreme(min, measure_rounds(task, folder))).step:  # it changed something
                cheats[name] = errors
    return replace(_thresholds(honest, cheats), device=device)


def _no_second_device(device: str, reason: str) -> ConfigError:
    """Replays on the same device have no error, and would suggest a tolerance that is too tight."""
    return ConfigError(
        f"the task trains on {device}, and cannot be compared with the CPU: {reason}",
        hint="for this measurement, let it use the CPU if torch.cuda.is_available() is false, and"
        " turn dropout off; or compare the members' output of torchbft doctor --device",
        code="measurement-failed",
    )


def _extreme(choose: Callable[[list[float]], float], errors: list[RoundErrors]) -> RoundErrors:
    return RoundErrors(choose([e.update for e in errors]), choose([e.step for e in errors]))


def _thresholds(
    honest: Mapping[str, list[RoundErrors]], cheats: dict[str, RoundErrors]
) -> AuditCalibration:
    """Place the tolerance halfway on a log scale, but always clear of the honest errors."""
    replays = [errors for found in honest.values() for errors in found]
    noise = max(NOISE_FLOOR, *(errors.step for errors in replays))
    subtlest = _extreme(min, [RoundErrors(0.01, 0.01), *cheats.values()])
    tolerance = min(max(math.sqrt(noise * subtlest.step), MARGIN * noise), 0.5)
    round_tolerance = float(f"{subtlest.update / (2 * MARGIN):.1e}")
    return AuditCalibration(
        float(f"{tolerance:.1e}"),
        round_tolerance,
        {setting: _extreme(max, found) for setting, found in honest.items()},
        cheats,
        sum(errors.update > round_tolerance for errors in replays) / len(replays),
        MARGIN * tolerance <= subtlest.step,
    )


def _measure_with_each_thread_count(out: str, width: str, probe_above: str, *pairs: str) -> None:
    found: dict[str, dict[str, list[RoundErrors]]] = {}
    for folder, spec in zip(pairs[::2], pairs[1::2], strict=True):
        task = load_task(spec)
        for threads in sorted({1, 2, min(os.cpu_count() or 1, 16)}):
            torch.set_num_threads(threads)
            setting = f"{width}, {plural(threads, 'thread')}"
            errors = measure_rounds(task, Path(folder), float(probe_above))
            found.setdefault(folder, {})[setting] = errors
    Path(out).write_bytes(msgspec.json.encode(found))


if __name__ == "__main__":
    _measure_with_each_thread_count(*sys.argv[1:])
