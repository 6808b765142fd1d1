"""What the demo does differently for each task: its sizes, baselines, results and summary."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, cast

from torchbft.local.attackers import train_undefended
from torchbft.local.outcome import DIVERGED_LOSS, PERCENT, References, finite_loss
from torchbft.local.swarm import LocalRun
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.telemetry import Evaluated
from torchbft.report.run_view import RunView

if TYPE_CHECKING:
    from torchbft.features.rollouts.trainer.task import Task as RlTask
    from torchbft.pytorch.tasks.lora import LoraFineTuning

BASELINES = {
    "unscreened": "the rule alone, attacked",
    "undefended": "plain mean, same attack",
    "reference": "plain mean, no attack",
    "honest_only": "plain mean, honest members only",
    "alone": "one member alone",
}
"""Label of each baseline, by the prefix of its fields in ``References``."""
LORA_DEFAULTS = {"rounds": 4, "inner_steps": 5, "batch_size": 2}
"""Sized so that distilgpt2 with four members and the baselines takes minutes on two CPU cores."""
DEMO_SIZES = {"rounds": 16, "inner_steps": 4, "batch_size": 8}
SLOWDOWN = 4.0
"""Allowance for a machine that gets busier after the first evaluation was timed."""

Rows = list[tuple[str, str]]


class Preset:
    """The demo of a supervised task. It is created before the peers start.

    Attributes:
        sizes: Replace those of ``RunSettings``, so that the demo takes minutes at most.
        is_large: The baselines and the evaluation need all of torch's threads.
        extra_seconds: Added to the demo's time limit.
    """

    sizes: ClassVar[Mapping[str, int]] = {}
    is_large = False
    extra_seconds = 0.0

    def __init__(self, local: LocalRun) -> None:
        self.local = local

    def train_baselines(
        self, attack: str, attackers: Sequence[PeerId], strength: float | None
    ) -> References | None:
        """Train what the run is compared with."""
        return train_references(self.local, attack, attackers, strength)

    def results(self, references: References | None) -> dict[str, Any]:
        """Return the keys that this task adds to ``demo.json``, or replaces in it."""
        return {}

    def complete_view(self, view: RunView, result: Mapping[str, Any]) -> None:
        """Add to the report what only the demo has measured."""

    @classmethod
    def rows(cls, result: Mapping[str, Any]) -> Rows:
        """Return the summary's labels and values about the model."""
        rows = _compare(result, "accuracy:", "accuracy", _format_percent)
        if (rate := result.get("attack_success_rate", "")) != "":
            rows += [("backdoor:", f"{_format_percent(rate)}  attack success rate")]
        if cls._shows_loss(result):
            rows += _compare(result, "held-out loss:", "loss", format_loss)
        return rows

    @staticmethod
    def _shows_loss(result: Mapping[str, Any]) -> bool:
        return result["accuracy"] is None and result.get("loss") is not None


class LanguagePreset(Preset):
    """A language model, which is judged by its loss."""

    sizes: ClassVar[Mapping[str, int]] = {"batch_size": 8}

    @staticmethod
    def _shows_loss(result: Mapping[str, Any]) -> bool:
        return True


class FineTuningPreset(LanguagePreset):
    """A pretrained model. The time of its first evaluation sets the run's time limits."""

    sizes = LORA_DEFAULTS
    is_large = True

    def __init__(self, local: LocalRun) -> None:
        from torchbft.pytorch.data import round_samples
        from torchbft.pytorch.task import build_model, evaluate

        super().__init__(local)
        self._task = task = cast("LoraFineTuning", local.task)
        print_status(f"evaluating {task.model_name} on held-out text…")
        model = build_model(task, local.run)
        started = time.monotonic()
        self._loss_before, _ = evaluate(task, model)
        evaluation = SLOWDOWN * len(local.names) * (time.monotonic() - started)  # on one core
        # Forward and backward together cost at most three forward passes.
        training = 3 * evaluation * round_samples(local.run) / len(task.held_out)
        self._trainable = sum(
            parameter.nbytes for parameter in model.parameters() if parameter.requires_grad
        )
        local.evaluation_seconds = evaluation
        self.extra_seconds = local.plan.rounds * (training + evaluation)

    def results(self, references: References | None) -> dict[str, Any]:
        """Evaluate the signed checkpoint, which ``export`` writes. Without one, loss is None."""
        from torchbft.pytorch.task import build_model, evaluate
        from torchbft.verify.signed_checkpoint import signed_checkpoint

        results: dict[str, Any] = {
            "model": self._task.model_name,
            "text": str(self._task.text_path),
            "trainable_bytes": self._trainable,
            "loss_before": finite_loss(self._loss_before),
        }
        try:
            state = signed_checkpoint(self.local.plan.out).state
        except TorchbftError as error:
            print_status(f"warning: {error}")
            return results | {"loss": None}
        model = build_model(self._task, self.local.run)
        state.load_into(model)
        loss, accuracy = evaluate(self._task, model)
        percent = PERCENT * (accuracy or 0.0)
        gap = references.reference_accuracy - percent if references else None
        return results | {"loss": finite_loss(loss), "accuracy": percent, "gap": gap}

    def complete_view(self, view: RunView, result: Mapping[str, Any]) -> None:
        """Add the final model's loss."""
        add_final_evaluation(view, result)

    @classmethod
    def rows(cls, result: Mapping[str, Any]) -> Rows:
        """Show the loss before and after, and the size of an update."""
        payload, trainable = result["payload_bytes"], result["trainable_bytes"]
        size = f"{payload:,} bytes per peer and round ({trainable:,} bytes trainable)"
        return [
            *super().rows(result),
            ("", f"{format_loss(result['loss_before'])}  before fine-tuning"),
            ("update size:", size),
            ("get the adapter:", f"torchbft export {result['folder']}"),
        ]


class RolloutPreset(Preset):
    """Reinforcement learning, which is judged by its reward."""

    sizes = DEMO_SIZES
    _reference: float | None = None
    _alone: float | None = None

    def train_baselines(
        self, attack: str, attackers: Sequence[PeerId], strength: float | None
    ) -> None:
        """Train the baselines of reinforcement learning."""
        from torchbft.features.rollouts.bench import simulate_rl, train_rl_alone

        task = cast("RlTask", self.local.task)
        print_status("training baseline: synchronous, plain mean, no attack…")
        self._reference = simulate_rl(task, self.local.run).reward
        print_status("training baseline: one learner alone…")
        self._alone = train_rl_alone(task, self.local.run)

    def results(self, references: References | None) -> dict[str, Any]:
        """Report rewards, and what became of the rollouts."""
        from torchbft.pytorch.task import build_model, evaluate

        loss, _ = evaluate(self.local.task, build_model(self.local.task, self.local.run))
        baselines = {"reference_reward": self._reference, "alone_reward": self._alone}
        return {"reward_before": -loss + 0.0, **baselines}

    @classmethod
    def rows(cls, result: Mapping[str, Any]) -> Rows:
        """Show the rewards."""
        labels = {
            "reward": "torchbft",
            "reward_before": "before training",
            "reference_reward": "synchronous, plain mean, no attack",
            "alone_reward": "one learner alone",
        }
        known = [f"{result[k]:.3f}  {x}" for k, x in labels.items() if result.get(k) is not None]
        rows = [("" if index else "reward:", text) for index, text in enumerate(known)]
        return [*rows, ("rollouts:", result["rollout_result"])]


PRESETS = {"kjv": LanguagePreset, "lora": FineTuningPreset, "rl": RolloutPreset}
"""By the name of a built-in task. The others have ``Preset``."""


def preset_of_run(local: LocalRun) -> type[Preset]:
    """Return a run's preset. A user's task gets that of the built-in task that it resembles."""
    from torchbft.pytorch.tasks.lora import LoraFineTuning

    if isinstance(local.task, LoraFineTuning):
        return FineTuningPreset
    return RolloutPreset if local.run.rl else PRESETS.get(local.plan.task, Preset)


def preset_of_result(result: Mapping[str, Any]) -> type[Preset]:
    """Return the preset that can summarize a ``demo.json``."""
    if "loss_before" in result:
        return FineTuningPreset
    if "rollout_result" in result:
        return RolloutPreset
    return LanguagePreset if result.get("task") == "kjv" else Preset


def train_references(
    local: LocalRun, attack: str, attackers: Sequence[PeerId], strength: float | None
) -> References:
    """Train the baselines in this process, on the run's own samples in the same order."""
    from torchbft.bench.alone import train_alone
    from torchbft.bench.baselines import assigned_samples, simulate

    run = local.run
    assigned = assigned_samples(run, local.plan.out)
    if run.training.is_overlapped or run.training.is_adaptive:
        print_status("note: the baselines have no overlap, and all their members take equal steps")

    def train(baseline: str, **options: Any) -> tuple[float, float]:
        print_status(f"training baseline: {BASELINES[baseline]}…")
        options |= {"shards": local.shards, "assigned": assigned, "evaluate_every": 0}
        result = simulate(local.task, run, **options)
        return PERCENT * (result.accuracy or 0.0), finite_loss(result.losses[-1])

    clean = train("reference")
    honest = train("honest_only", peers=local.without(attackers)) if attackers else clean
    attacked = train_undefended(local, attack, attackers, strength, partial(train, "undefended"))
    accuracy, loss = attacked or (None, None)
    unscreened = None
    if run.screening and not run.is_gossip:  # the baselines do not gossip
        train_rule = partial(train, "unscreened")
        unscreened = train_undefended(
            local, attack, attackers, strength, train_rule, with_rule=True
        )
    unscreened_accuracy, unscreened_loss = unscreened or (None, None)
    print_status(f"training baseline: {BASELINES['alone']}…")
    peer = (local.without(attackers) or local.names)[0]
    shard = None if local.shards is None else local.shards[peer]
    own = [index for by_member in assigned for index in by_member.get(peer, ())]
    alone_loss, alone_accuracy = train_alone(local.task, run, peer, shard, own)
    return References(
        reference_accuracy=clean[0],
        honest_only_accuracy=honest[0],
        undefended_accuracy=accuracy,
        reference_loss=clean[1],
        honest_only_loss=honest[1],
        undefended_loss=loss,
        alone_accuracy=None if alone_accuracy is None else PERCENT * alone_accuracy,
        alone_loss=finite_loss(alone_loss),
        unscreened_accuracy=unscreened_accuracy,
        unscreened_loss=unscreened_loss,
    )


def add_final_evaluation(view: RunView, result: Mapping[str, Any]) -> None:
    """Give the demo's own evaluation to each member that holds the final model but recorded none.

    On a slow machine a node can exit before its trainer has evaluated the last round.
    """
    if result.get("loss") is None or not result["root"]:
        return
    loss, accuracy = result["loss"], result["accuracy"] / 100.0
    for peer in view.peers.values():
        for number, ended in peer.rounds.items():
            if ended.root == result["root"] and number not in peer.evaluations:
                peer.add(Evaluated(at=ended.at, round=number, loss=loss, accuracy=accuracy))


def format_loss(loss: float | None) -> str:
    """Format a result of ``finite_loss``, or a missing loss, for the demo's summary."""
    return "–" if loss is None else "diverged" if loss == DIVERGED_LOSS else f"{loss:7.3f}"


def _format_percent(value: float | None) -> str:
    return "–" if value is None else f"{value:5.1f} %"


def _compare(
    result: Mapping[str, Any], label: str, metric: str, show: Callable[[Any], str]
) -> Rows:
    values = {name: result.get(f"{prefix}_{metric}") for prefix, name in BASELINES.items()}
    others = [("", f"{show(v)}  {name}") for name, v in values.items() if v is not None]
    return [(label, f"{show(result[metric])}  torchbft"), *others]
