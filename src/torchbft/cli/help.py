"""The layout of ``--help``. Typer's own panels would import rich."""

from __future__ import annotations

import inspect
import re
from typing import Any

from typer.core import TyperCommand, TyperGroup

SECTIONS = {
    "Try it on this machine": {
        "demo": "Train a model on this machine while some members attack.",
        "up": "Run your script or a task as four members on this machine.",
    },
    "Set up a run": {
        "init": "Create this member's keys, and a run file if there is none.",
        "invite": "Invite members with one-time tokens, or a public one.",
        "request": "Write this member's signed request to join a run.",
        "admit": "Add members to a run file and sign it.",
        "relay": "Connect members that can only dial out, over HTTPS.",
        "install": "Install CometBFT, the consensus engine between sites.",
        "doctor": "Check that this member is ready to join a run.",
    },
    "Train": {
        "join": "Join a run, and train until it ends.",
        "status": "Show the progress of a run and which members it waits for.",
        "dashboard": "Serve a live, read-only web page about a run.",
        "keep": "Choose which rounds this member keeps, and list them.",
        "stop": "Vote to finish the run early.",
        "leave": "Stop this member's node, even if it is still starting.",
        "continue": "Start a new run from this one's last, best or any round.",
    },
    "Check and use the result": {
        "export": "Export the trained model for PyTorch, transformers or peft.",
        "report": "Write a self-contained HTML report of a run.",
        "verify": "Verify a run offline, without trusting any member.",
        "verify-evidence": "Decide offline whether an audit's evidence proves a fault.",
    },
    "Manage members and stake": {
        "members": "Add, remove, move or replace a member, or rotate a key.",
        "void": "Vote to discard a round whose result members disagree on.",
        "stake": "Apply for a seat, relay an application, or change a stake.",
        "accounts": "Show each member's credit, reputation, stake and earnings.",
        "chain": "Settle a run's stakes on an EVM chain.",
    },
    "Serve": {
        "serve": "Serve a model over HTTP, computed jointly by several ranks.",
        "verify-receipt": "Check that f + 1 members have signed a served answer.",
    },
    "Test and measure": {
        "sim": "Simulate rounds with crashes, network faults and attackers.",
        "bench": "Benchmark accuracy under attack, or aggregation speed.",
        "calibrate": "Measure the tolerance for inference, audits or rollouts.",
    },
}
"""The commands in the order in which a new user needs them. The summaries repeat their docstrings,
so that listing them imports none. A test keeps the two equal."""
COMMANDS = tuple(name for names in SECTIONS.values() for name in names)

HELP_ALL = "--help-all"
HELP_OPTIONS = ["-h", "--help", HELP_ALL]
MAIN_OPTIONS = {
    "demo": "data peers byzantine attack alpha rounds inner_steps out force seed as_json",
    "up": "each alpha attack alone steps batch_size link rounds private peers out as_json",
    "init": "name private samples task host port relay ledger steps batch_size link as_json",
    "invite": "task expires revoke train name as_json",
    "join": "host port behind_nat task data yes train name as_json",
    "status": "watch alive as_json",
    "verify": "ledger_only as_json",
    "export": "out best number tuned force name as_json",
}
"""The main commands, each with the parameters that its short ``--help`` shows."""
LONGEST_SUMMARY = 100
"""A longer first sentence of an option's help is a list of values, which is left out."""

GROUPED_COMMANDS = ("demo", "up", "init")
OPTION_GROUPS = {
    "Basic options": "name title task data private samples peers out force seed as_json help",
    "The job, from which the run is planned": (
        "steps parameters trainable step_time optimizer link members"
    ),
    "Comparisons": "each split alpha attack byzantine strength alone references",
    "Training": "rounds inner_steps batch_size accumulate preset model text weights weights_dtype"
    " local member_weight share_metrics",
    "Network": "host port relay behind_nat vote voters ledger ledger_port encrypt",
    "Speed and storage": "codec overlap adaptive_steps light_members topology disk_budget archive",
    "Defences and pay": "rule screening trust_all audit_rate exact audit_tolerances credit stake",
    "Reinforcement learning and serving": "role workers max_staleness serve",
}
"""The parameters under each heading, for the commands that have dozens."""


class _HelpAllMixin:
    """Notes which of the two help options was given, since click treats them as one."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse as usual."""
        ctx.meta[HELP_ALL] = HELP_ALL in args
        return super().parse_args(ctx, args)  # type: ignore[misc,no-any-return]

    def get_help_option(self, ctx: Any) -> Any:
        """Return the one option that handles ``--help`` and ``--help-all``."""
        option = super().get_help_option(ctx)  # type: ignore[misc]
        option.help = f"Show this message. {HELP_ALL} shows everything."
        return option


class SectionedGroup(_HelpAllMixin, TyperGroup):
    """Lists the main commands, or all commands by task."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write ``SECTIONS``, or their main commands."""
        if not ctx.meta.get(HELP_ALL):
            summaries = {name: text for x in SECTIONS.values() for name, text in x.items()}
            with formatter.section("Main commands"):
                formatter.write_dl([(name, summaries[name]) for name in MAIN_OPTIONS])
            formatter.write_paragraph()
            formatter.write_text(f"torchbft {HELP_ALL} lists all {len(COMMANDS)} commands.")
            return
        width = max(map(len, COMMANDS))
        for title, summaries in SECTIONS.items():
            rows = [(name.ljust(width), text) for name, text in summaries.items()]
            with formatter.section(title):
                formatter.write_dl(rows)


class Command(TyperCommand):
    """A command whose usage line shows its arguments as they are named."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Leave out hidden arguments, and give an optional one a single pair of brackets.

        Versions of typer differ in whether they put brackets around a ``metavar``.
        """
        pieces = ["[OPTIONS]"]
        for parameter in self.params:
            if getattr(parameter, "hidden", False):
                continue
            name = parameter.metavar
            usage = parameter.get_usage_pieces(ctx)
            if usage and name and not parameter.required:
                usage = [name if name.startswith("[") else f"[{name}]"]
            pieces += usage
        return pieces


class MainCommand(_HelpAllMixin, Command):
    """Has a short ``--help``, and with ``--help-all`` lists dozens of options under headings."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the summary, the first example and ``MAIN_OPTIONS``, unless all is asked for."""
        if ctx.meta.get(HELP_ALL):
            super().format_help(ctx, formatter)
            return
        self.format_usage(ctx, formatter)
        summary, *details = inspect.cleandoc(self.help or "").split("\n\n")
        example = next(text for text in details if text.startswith("Example:"))
        with formatter.indentation():
            for text in (summary, example):
                formatter.write_paragraph()
                formatter.write_text(text)
        options = {option.name: option for option in self.params}
        with formatter.section("Main options"):
            names = MAIN_OPTIONS[str(self.name)].split()
            formatter.write_dl([_short_record(options[name], ctx) for name in names])
        formatter.write_paragraph()
        formatter.write_text(f"torchbft {self.name} {HELP_ALL} has the details and all options.")

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, and then the options, by ``OPTION_GROUPS`` if there are dozens."""
        if self.name not in GROUPED_COMMANDS:
            super().format_options(ctx, formatter)
            return
        parameters = {parameter.name: parameter for parameter in self.get_params(ctx)}
        groups = {
            title: [parameters.pop(name) for name in names.split() if name in parameters]
            for title, names in OPTION_GROUPS.items()
        }
        for title, group in {"Arguments": list(parameters.values()), **groups}.items():
            if rows := [row for parameter in group if (row := parameter.get_help_record(ctx))]:
                with formatter.section(title):
                    formatter.write_dl(rows)


def _short_record(option: Any, ctx: Any) -> tuple[str, str]:
    """Return an option's label, and the first sentence of its help with any default."""
    label, _ = option.get_help_record(ctx)
    sentence = re.split(r"(?<=\.) (?=[A-Z])", option.help)[0]
    if len(sentence) > LONGEST_SUMMARY:
        sentence = sentence.partition(":")[0].rstrip(".") + "."
    if option.default and not option.is_flag:
        sentence += f" Default: {option.default}."
    return re.sub(" range| RANGE", "", label), sentence
