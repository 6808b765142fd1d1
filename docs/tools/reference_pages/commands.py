"""The command line, from the commands' help texts."""

import itertools
from collections import Counter
from collections.abc import Iterator
from typing import Any

import typer.main

from reference_pages.formatting import Row, markdown, table
from torchbft.cli.main import build

COMMON_ARGUMENTS = ("`RUN.TOML`", "`DIR`", "`--name`", "`--json`", "`--rpc`", "`--keystore`")
NEW_RUN_COMMANDS = ("demo", "up", "init")
GUIDES = {
    "demo": "guides/install.md#run-the-demo",
    "invite": "tutorials/multi-machine.md",
    "join": "tutorials/multi-machine.md",
    "request": "guides/membership.md#agree-on-the-run-file",
    "admit": "guides/membership.md#agree-on-the-run-file",
    "members": "guides/membership.md",
    "status": "guides/monitoring.md",
    "dashboard": "guides/monitoring.md#the-dashboard",
    "report": "guides/monitoring.md",
    "keep": "guides/continuing.md#keep-and-export-a-round",
    "stop": "guides/continuing.md#stop-early",
    "continue": "guides/continuing.md#continue-in-a-new-run",
    "export": "guides/finetuning.md#export",
    "stake": "guides/public-runs.md#joining-by-stake",
    "accounts": "guides/public-runs.md#credit-and-stake",
    "serve": "guides/serving.md",
    "sim": "protocol/threat-model.md#checking-the-guarantees",
}
"""The commands whose explanation the reference leaves to a page, and to ``--help-all``."""


def commands_of(group: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each command with its full name, and after a group its subcommands."""
    for name, command in getattr(group, "commands", {}).items():
        yield prefix + name, command
        yield from commands_of(command, f"{prefix}{name} ")


def argument_rows(command: Any) -> Iterator[Row]:
    """Yield the label and the meaning of each visible argument."""
    for option in (each for each in command.params if not each.hidden):
        flags = [flag for flag in (*option.opts, *option.secondary_opts) if flag[0] == "-"]
        label = ", ".join(f"`{flag}`" for flag in flags or [option.metavar or option.name.upper()])
        unset = option.default is None or option.default is False or option.default == ""
        default = (
            "Required." if option.required else "" if unset else f"Default: `{option.default}`."
        )
        yield label.replace("|", "` or `"), f"{markdown(option.help or '')} {default}".strip()


def cli() -> Iterator[str]:
    """Generate ``cli.md``. Arguments that several commands share are described once."""
    commands = dict(commands_of(typer.main.get_command(build())))
    rows = {name: list(argument_rows(command)) for name, command in commands.items()}
    by_frequency = [row for row, _ in Counter(itertools.chain(*rows.values())).most_common()]
    common = [next(row for row in by_frequency if row[0] == label) for label in COMMON_ARGUMENTS]
    settings = [
        row
        for row in rows[NEW_RUN_COMMANDS[0]]
        if row not in common and all(row in rows[name] for name in NEW_RUN_COMMANDS)
    ]
    header = ("Argument", "Meaning")
    yield "# Command line"
    yield (
        "Every command takes `--json`. For the main commands, `torchbft COMMAND --help` is short,"
        " and `--help-all` is complete."
        " [Troubleshooting](../guides/troubleshooting.md#exit-codes) lists the exit codes."
    )
    yield from ("## Common arguments", table(header, common))
    yield from ("## Settings of a new run", table(header, settings))
    for name, command in commands.items():
        yield f"## `torchbft {name}`"
        summary, *details = map(markdown, (command.help or "").split("\n\n"))
        if name in GUIDES:
            summary += f" See [the guide](../{GUIDES[name]})."
            details = [each for each in details if each.startswith("Example:")]
        yield from (summary, *details)
        shared = common + settings if name in NEW_RUN_COMMANDS else common
        if own := [row for row in rows[name] if row not in shared]:
            yield table(header, own)
        others = [row[0] for row in rows[name] if row in common and row[0] != "`--json`"]
        if name in NEW_RUN_COMMANDS:
            others.append("[the settings of a new run](#settings-of-a-new-run)")
        if others:
            yield f"{'Also takes' if own else 'Takes'} {', '.join(others)}."
