"""Reinforcement learning: the ledger hands out tickets, and learners check the workers' rollouts.

``torchbft.rl`` has the public names. Start with ``ledger/transition.py``. See
``docs/protocol/rollouts.md``.
"""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.features import NEEDS_TASK_HINT, SAME_MODEL_REASON, Conflict, Feature
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec, invalid_setting


def check_rollouts(run: RunSpec) -> None:
    """Raise ConfigError if a round's prompts cannot be split into a run's batches."""
    assert run.rl is not UNSET
    share = run.training.inner_steps * run.training.accumulate * run.training.batch_size
    if share % (parts := run.rl.batches_per_round):
        what = f"rl.batches_per_round must divide the {share} prompts of a round, got {parts}"
        raise invalid_setting(what, "change it or training.batch_size", code="rl-batches")


ROLLOUTS = Feature(
    "rollouts",
    "reinforcement learning ([rl])",
    lambda run: run.rl is not UNSET,
    needs=Format.has_rollouts,
    check=check_rollouts,
    conflicts=(
        Conflict("local", SAME_MODEL_REASON, code="local-unsupported"),
        Conflict("gossip", "rollouts need one agreed policy in every round", code="rl-unsupported"),
        Conflict("private_data", "learners must know the prompts", code="rl-unsupported"),
        Conflict("overlap", "generation already overlaps with training", code="rl-unsupported"),
        Conflict(
            "audits",
            "an audit names samples, and batches of rollouts are not kept for it",
            code="rl-unsupported",
            is_inherent=False,
        ),
        Conflict(
            "adaptive_steps",
            "every learner gets equally many rollouts",
            code="rl-unsupported",
            is_inherent=False,
        ),
        Conflict(
            "plain_loop",
            "workers and learners must run the same code, so rollouts need a torchbft.rl.Task",
            code="rl-needs-task",
            hint=NEEDS_TASK_HINT,
            in_drafts=False,
        ),
    ),
    parts={
        "ledger": f"{__name__}.ledger.rules:RULES",
        "role": f"{__name__}.role:RolloutRole",
        "node": f"{__name__}.node:RolloutService",
        "trainer": f"{__name__}.trainer.member:RolloutExtension",
        "verifier": f"{__name__}.verifier.log:RolloutLog",
        "simulator": f"{__name__}.simulator:SimulatedRollouts",
    },
)
