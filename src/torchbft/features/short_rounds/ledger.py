"""Read how many steps a short update has, so that every member weighs it alike.

A run with short rounds has no audits, so a reveal has no transcript. Its ``trace_root`` holds the
number of steps instead, or zero for all. The commitment thus binds that number: its author cannot
choose it after seeing another update, and no leader can separate it from the update.
"""

from __future__ import annotations

from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Count, Wire
from torchbft.protocols.round.ledger.assignment import sample_count
from torchbft.protocols.round.ledger.rules import FeatureRules
from torchbft.protocols.round.ledger.state import GenesisConfig, RoundState, feature


class ShortRoundSettings(Wire, frozen=True, tag="short_rounds"):
    """The run file's ``inner_steps``, and the samples of one optimizer step."""

    steps: Count
    step_samples: Count


def encode_steps(steps: int) -> bytes:
    """Return the ``trace_root`` of an update with so many steps."""
    return steps.to_bytes(32, "big")


def settings_of(genesis: GenesisConfig) -> ShortRoundSettings:
    """Return the settings of a run that has short rounds."""
    settings = feature(genesis, ShortRoundSettings)
    assert settings is not None, "the run has short rounds"
    return settings


def steps_of(genesis: GenesisConfig, known: RoundState) -> dict[str, int]:
    """Return each contributor's steps in a round, or nothing unless one of them stopped short."""
    settings = settings_of(genesis)
    due = {member.name: settings.steps for member in known.contributors}
    due |= {name: sample_count(own) // settings.step_samples for name, own in known.assignments}
    taken = {item.author: int.from_bytes(item.trace_root, "big") for item in known.revealed}
    short = {name: steps for name, steps in taken.items() if 0 < steps < due[name]}
    return due | short if short else {}


def _from_run(run: RunSpec) -> list[ShortRoundSettings]:
    training = run.training
    return [ShortRoundSettings(training.inner_steps, training.accumulate * training.batch_size)]


RULES = FeatureRules(
    settings=(ShortRoundSettings,), from_run=_from_run, follows_secrets=False, steps=steps_of
)
