"""Continue a Hugging Face ``TrainerState`` after a restart.

The member saves it between rounds. A checkpoint can be newer than that, and may have replaced the
best one, so the run's latest checkpoint is read too. Weights and optimizers never come from it.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from torchbft.integrations.callback import RUN_KEY, check_checkpoint

_BEST = ("best_metric", "best_global_step", "best_model_checkpoint")
_FIELDS = (*_BEST, "total_flos", "num_input_tokens_seen", "log_history")


def latest_checkpoint(output_dir: str, resume: Any, run_id: str) -> dict[str, Any] | None:
    """Return the state in the run's latest checkpoint, or in the one that ``resume`` names.

    Raises:
        ConfigError: ``resume`` asks for a checkpoint that is not of this run.
    """
    is_named = resume and resume is not True
    states = []
    for folder in [Path(resume)] if is_named else Path(output_dir).glob("checkpoint-*"):
        with suppress(OSError, ValueError):  # a crash left it incomplete
            states.append(json.loads((folder / TRAINER_STATE_NAME).read_bytes()))
    own = [state for state in states if state.get("stateful_callbacks", {}).get(RUN_KEY) == run_id]
    if is_named or (resume and states):
        check_checkpoint(f"resume_from_checkpoint={resume}", is_own=bool(own))
    return max(own, key=lambda each: each["global_step"], default=None)


def capture_state(trainer: Any) -> dict[str, Any]:
    """Return what a restart needs, in the form of a checkpoint's state."""
    callbacks = {name: [x.state() for x in found] for name, found in _stateful(trainer).items()}
    fields = {name: getattr(trainer.state, name) for name in (*_FIELDS, "global_step")}
    return fields | {"stateful_callbacks": callbacks}


def restore_state(trainer: Any, saved: Any, checkpoint: Any, step: int) -> int:
    """Load the newer of two states as of the agreed ``step``. Return the step that it reached."""
    if not saved or (checkpoint and saved["global_step"] < checkpoint["global_step"] <= step):
        saved = checkpoint
    if not (saved and step):
        return 0
    state = trainer.state
    vars(state).update({name: saved[name] for name in _FIELDS})
    state.log_history = [
        row
        for row in state.log_history
        if row.get("step", 0) <= step and "train_runtime" not in row
    ]
    if state.best_model_checkpoint and not Path(state.best_model_checkpoint).is_dir():
        state.best_model_checkpoint = None
    trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
    for name, callbacks in _stateful(trainer).items():
        stored = saved["stateful_callbacks"].get(name, [])
        stored = stored[-len(callbacks) :] if isinstance(stored, list) else [stored]
        for callback, exported in zip(callbacks, stored, strict=False):
            if trainer.args.restore_callback_states_from_checkpoint:
                callback.__init__(**exported.get("args", {}))
            for attribute, value in exported.get("attributes", {}).items():
                setattr(callback, attribute, value)
    return min(int(saved["global_step"]), step)


def _stateful(trainer: Any) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, ExportableState):
            found.setdefault(type(callback).__name__, []).append(callback)
    return found
