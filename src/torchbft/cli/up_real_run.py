"""The ``init`` command that follows a rehearsal, and what that run has that was not rehearsed."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, fields

import typer

from torchbft.cli.run_options import RunOptions, given_options
from torchbft.local.swarm import SwarmPlan
from torchbft.primitives.runspec import Data, RunSpec
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.runfile.runnable import DEFAULT_RULE_MEMBERS, with_large_run_rule
from torchbft.signing.changes import changed_settings

ROUND_OPTIONS = ("rounds", "inner_steps")


@dataclass(frozen=True)
class RealRun:
    """The run that ``up`` proposes.

    Attributes:
        samples: The size of the shared dataset, or 0 for private data.
        plan: The planner's part in ``settings``.
        is_advised: That plan replaces the rounds that the user chose.
    """

    settings: SwarmPlan
    samples: int = 0
    plan: PlanSummary | None = None
    is_advised: bool = False

    def command(self, context: typer.Context) -> str:
        """Return the command that creates it. ``context`` is that of ``up``."""
        words = ["torchbft", "init", "--name", "NAME", "--host", "HOST"]
        words += ["--samples", str(self.samples)] if self.samples else ["--private"]
        if self.plan is not None:
            words += self.plan.options()
        elif self.settings.peers > DEFAULT_RULE_MEMBERS:
            words += ["--members", str(self.settings.peers)]
        for name in (*(field.name for field in fields(RunOptions)), "ledger"):
            if not (self.is_advised and name in ROUND_OPTIONS):
                words += _option_words(context, name)
        for pattern in self.settings.local:
            words += ["--local", pattern]
        return shlex.join(words)

    def unrehearsed(self, context: typer.Context, rehearsed: RunSpec) -> list[str]:
        """Return the settings in which it differs from the rehearsal's run."""
        data = Data(samples=self.samples) if self.samples else Data(mode="private")
        seed = bytes.fromhex(rehearsed.seed)
        real = self.settings.draft(rehearsed.name, seed, rehearsed.members, data)
        if not given_options(context, ["rule"]):
            real = with_large_run_rule(real, len(rehearsed.members))
        found = [
            f"no {change.key}" if change.new is None else f"{change.key} = {json.dumps(change.new)}"
            for change in changed_settings(rehearsed, real)
        ]
        if not given_options(context, ["ledger"]):
            found.append("CometBFT, which init chooses for a host other than this one")
        return found


def _option_words(context: typer.Context, name: str) -> Iterator[str]:
    value = context.params[name]
    if not (option := given_options(context, [name])):
        return
    if isinstance(value, bool):
        yield option if value else option.replace("--", "--no-")
        return
    for item in value if isinstance(value, list | tuple) else [value]:
        yield from (option, str(item))
