"""Generate the API, CLI, run file, compatibility and error references from the code.

It also generates the tables of version differences. ``make docs`` runs this script, and a test
fails if a committed page is out of date.
"""

import ast
import importlib
import inspect
import itertools
import json
import os
import re
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import typer.main
from msgspec import inspect as schema

import torchbft
from torchbft.cli.main import ALIASES, build
from torchbft.primitives import formats, runspec
from torchbft.primitives.features import features

PAGES = Path(__file__).resolve().parents[1] / "reference"
SOURCE = Path(torchbft.__file__).parent
NOTICE = "<!-- Generated from the code by `make docs`. Do not edit. -->"
END_NOTICE = "<!-- End of the generated part. -->"
VERSIONS_PAGE = PAGES.parent / "protocol" / "wire-and-versioning.md"

Row = Sequence[str]

API = {
    "Training": {
        "torchbft": "join Swarm RunOver ClassPrior is_judging save_weights Task train",
        "torchbft.pytorch.solo": "local_run SoloNode",
        "torchbft.primitives.site_metrics": "RoundMetrics",
        "torchbft.pytorch.tuning.own_model": "OwnModel",
    },
    "Framework callbacks": {
        "torchbft.integrations.huggingface": "SwarmCallback",
        "torchbft.integrations.lightning": "SwarmCallback",
    },
    "Aggregation": {
        "torchbft.robust": "get aggregate aggregate_sparse pre_aggregate stream describe"
        " rules_that_fit Rule SpanRule CoordinateRule Compose Rows",
        "torchbft.tensors.compression": "get_codec",
    },
    "Collective calls": {
        "torchbft": "all_reduce robust_hook",
        "torchbft.distributed.process_group": "GroupOptions Result UnprotectedSumWarning"
        " DroppedGradientWarning",
    },
    "Exact arithmetic": {"torchbft.exact": "convert arithmetic is_converted"},
    "Reinforcement learning": {"torchbft.rl": "Task Group grpo_loss"},
    "Inference": {"torchbft": "parallelize vote vote_among_ranks verify_receipt ReceiptError"},
    "Stored runs": {
        "torchbft.primitives.runspec": "load_run",
        "torchbft.tensors.state": "AgreedState",
        "torchbft.verify.run": "verify",
    },
    "Errors": {
        "torchbft.primitives.errors": "TorchbftError ConfigError MisuseError PreconditionError"
        " DecodeError StorageError HaltError UserCodeError"
    },
}

MEMBERS = {
    "torchbft.Swarm": "state round ledger_round inner_step over batch_index is_replaying batches"
    " begin load_agreed step batch_sampler on_round on_finish site_metrics keep_best keep_round"
    " score_with tune audit_with record stop leave",
    "torchbft.integrations.huggingface.SwarmCallback": "attach",
    "torchbft.integrations.lightning.SwarmCallback": "",
    "torchbft.robust.Rule": "kappa init advance aggregate partial_gram plan_for combine_slice",
    "torchbft.robust.SpanRule": "select",
    "torchbft.robust.CoordinateRule": "combine",
    "torchbft.robust.Compose": "",
    "torchbft.tensors.state.AgreedState": "initial value state_dict load_into root save load",
}
"""The members that users call, for each class that also has hooks or internal methods."""
CONSTRUCTOR = ("Args:", "Attributes:", "Raises:")
OMITTED = {
    "torchbft.Swarm": (*CONSTRUCTOR, "Example:"),
    "torchbft.tensors.state.AgreedState": CONSTRUCTOR,
    "torchbft.rl.Task": ("Attributes:",),
}
"""Sections that are left out: constructors that users do not call, and what another page has."""

COMMON_ARGUMENTS = ("`RUN.TOML`", "`DIR`", "`--name`", "`--json`", "`--rpc`", "`--keystore`")
NEW_RUN_COMMANDS = ("demo", "up", "init")
GUIDES = {
    "demo": "tutorials/first-run.md",
    "invite": "tutorials/multi-machine.md",
    "join": "tutorials/multi-machine.md",
    "request": "guides/membership.md#agree-on-the-run-file",
    "admit": "guides/membership.md#agree-on-the-run-file",
    "members": "guides/membership.md",
    "status": "guides/monitoring.md",
    "dashboard": "guides/monitoring.md#the-dashboard",
    "report": "guides/monitoring.md#the-report",
    "keep": "guides/continuing.md#keep-and-export-a-round",
    "stop": "guides/continuing.md#stop-early",
    "continue": "guides/continuing.md#continue-in-a-new-run",
    "export": "guides/finetuning.md#export",
    "stake": "guides/stake.md#joining-by-stake",
    "accounts": "guides/stake.md#reading-the-accounts",
    "serve": "guides/serving.md",
    "sim": "protocol/threat-model.md#checking-the-guarantees",
}
"""The commands whose explanation the reference leaves to a page, and to ``--help``."""

ERROR_AREAS = {
    "Run files and keys": "primitives runfile",
    "Commands": "cli local calibration bench sim attacks",
    "Training": "pytorch integrations exact",
    "Rules, codecs and the agreed state": "tensors",
    "The node": "node net protocols storage",
    "CometBFT": "cometbft",
    "The chain": "chain",
    "Verification and reports": "verify report",
    "Collective calls": "distributed",
    "Inference": "inference",
}
"""The packages behind each heading of the error reference."""


def markdown(text: str) -> str:
    """Convert docstring text to one line that is safe in a Markdown table."""
    pieces = " ".join(text.replace("``", "`").split()).split("`")
    pieces[::2] = [re.sub(r"([|*\[])", r"\\\1", p).replace("<", "&lt;") for p in pieces[::2]]
    return "`".join(pieces)


def table(header: Row, rows: Sequence[Row]) -> str:
    """Format a Markdown table."""
    first, *others = (f"| {' | '.join(row)} |" for row in [header, *rows])
    return "\n".join([first, "|" + "---|" * len(header), *others])


def docstring_blocks(value: object, omit: tuple[str, ...] = ()) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown blocks, without the sections in ``omit``."""
    for section in re.split(r"\n\n(?=\S)", inspect.getdoc(value) or ""):
        title, _, body = section.partition("\n")
        if title in omit:
            continue
        if not (title.endswith(":") and body.lstrip("\n").startswith("    ")):
            yield section.replace("``", "`")
            continue
        body = textwrap.dedent(body).strip()
        if title in ("Args:", "Attributes:", "Raises:"):
            entries = (entry.partition(": ") for entry in re.split(r"\n(?=\S)", body))
            yield f"*{title}*"
            yield "\n".join(f"- `{name}`: {markdown(text)}" for name, _, text in entries)
        elif title in ("Returns:", "Yields:", "Note:"):
            yield f"*{title}* {markdown(body)}"
        else:
            prose, prompt, code = body.partition(">>>") if ">>>" in body else ("", "", body)
            yield f"*{title.rstrip(':')}:* {markdown(prose)}".rstrip()
            yield f"```{'pycon' if prompt else ''}\n{prompt}{code}\n```"


def signature(name: str, function: Callable[..., Any]) -> str:
    """Format a call signature without annotations."""
    parameters = [
        parameter.replace(annotation=parameter.empty)
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
    ]
    text = re.sub(r"<[^>]*>", "...", f"{name}{inspect.Signature(parameters)}")
    return f"```text\n{textwrap.fill(text, 90, subsequent_indent='    ')}\n```"


def documented_members(path: str, value: object) -> list[str]:
    """Return the names of the methods and properties that the reference has for a class."""
    if not inspect.isclass(value):
        return []
    if path in MEMBERS:
        return MEMBERS[path].split()
    public = {name: getattr(value, name, None) for name in vars(value) if name[0] != "_"}
    return [name for name, x in public.items() if inspect.isroutine(x) or isinstance(x, property)]


def api_entry(module: str, name: str) -> Iterator[str]:
    """Document one function or class, with the class's members."""
    path, value = f"{module}.{name}", getattr(importlib.import_module(module), name)
    yield f"### `{path}`"
    omitted = OMITTED.get(path, ())
    if "Args:" not in omitted and (not inspect.isclass(value) or "__init__" in vars(value)):
        yield signature(name, value)
    yield from docstring_blocks(value, omitted)
    for member in documented_members(path, value):
        inner = getattr(value, member)
        yield f"#### `{name}.{member}`"
        if callable(inner):
            yield signature(member, inner)
        yield from docstring_blocks(inner)


def python_api() -> Iterator[str]:
    """Generate ``python-api.md``."""
    yield "# Python API"
    yield "Other pages list [the aggregation rules](rules.md) and [an `rl.Task`'s settings](rl.md)."
    for title, modules in API.items():
        yield f"## {title}"
        for module, names in modules.items():
            for name in names.split():
                yield from api_entry(module, name)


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
        "Every command takes `--json`, and `--help` explains it in full."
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
        if name in ALIASES:
            continue
        shared = common + settings if name in NEW_RUN_COMMANDS else common
        if own := [row for row in rows[name] if row not in shared]:
            yield table(header, own)
        others = [row[0] for row in rows[name] if row in common and row[0] != "`--json`"]
        if name in NEW_RUN_COMMANDS:
            others.append("[the settings of a new run](#settings-of-a-new-run)")
        if others:
            yield f"{'Also takes' if own else 'Takes'} {', '.join(others)}."


def field_docstrings(cls: type) -> dict[str, str]:
    """Return the docstring that follows each field of a class."""
    body = ast.parse(inspect.getsource(cls)).body[0].body
    return {
        field.target.id: after.value.value
        for field, after in itertools.pairwise(body)
        if isinstance(field, ast.AnnAssign) and isinstance(after, ast.Expr)
    }


def allowed_values(kind: schema.Type) -> str:
    """Describe a field's type and bounds."""
    if isinstance(kind, schema.LiteralType):
        return ", ".join(f'`"{x}"`' if isinstance(x, str) else f"`{x}`" for x in kind.values)
    # typing caches Meta(ge=0) and Meta(ge=0.0) as one, so the order of imports decides the type.
    number = float if isinstance(kind, schema.FloatType) else int
    bounds = [
        f"{sign} {f'2^{limit.bit_length() - 1}' if limit >= 2**32 else number(limit)}"
        for key, sign in {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}.items()
        if (limit := getattr(kind, key, None)) is not None
    ]
    names = {
        "IntType": "integer",
        "FloatType": "number",
        "StrType": "string",
        "BoolType": "boolean",
        "DictType": "table",
        "VarTupleType": "array",
    }
    return ", ".join([names[type(kind).__name__], *bounds])


def run_file_table(heading: str, struct: schema.StructType) -> Iterator[str]:
    """Document one TOML table, followed by the tables nested in it."""
    docs, rows, nested = field_docstrings(struct.cls), [], []
    for field in struct.fields:
        if isinstance(field.type, schema.StructType):
            nested += run_file_table(f"`[{field.name}]`", field.type)
        elif isinstance(getattr(field.type, "item_type", None), schema.StructType):
            nested += run_file_table(f"`[[{field.name}]]`", field.type.item_type)
        else:
            if field.default is msgspec.NODEFAULT:
                default = "required" if field.required else "absent"
            else:
                default = f"`{json.dumps(field.default)}`"
            meaning = markdown(docs[field.name])
            rows.append([f"`{field.name}`", allowed_values(field.type), default, meaning])
    yield f"## {heading}"
    if struct.cls is not runspec.RunSpec:
        yield markdown(struct.cls.__doc__)
    yield table(["Key", "Values", "Default", "Meaning"], rows)
    yield from nested


def run_file() -> Iterator[str]:
    """Generate ``run-file.md``."""
    yield "# The run file"
    yield (
        "`torchbft init` writes `run.toml`. Each setting is part of the run id, so an edit starts a"
        " new run,\nwhich the members must sign again with `torchbft admit`. Unknown keys are"
        " rejected. The defaults\nbelow apply when a key is absent. [Older runs]"
        "(../protocol/wire-and-versioning.md#older-runs) lack some keys."
    )
    yield from run_file_table("Top level", msgspec.inspect.type_info(runspec.RunSpec))


def compatibility() -> Iterator[str]:
    """Generate ``compatibility.md``."""
    named = {feature.name: feature for feature in features()}
    yield "# Compatibility of features"
    yield (
        "Features combine unless this page says otherwise, and a run file with a conflict is"
        " rejected. A conflict\nfollows from the methods themselves, unless it is marked *not yet*."
        " `[chain]` has the conflicts of\n`[stake]`, and exact audits those of `[audit]`."
    )
    for feature in (x for x in named.values() if x.conflicts):
        rows = [
            (
                markdown(named[one.other].setting) + ("" if one.is_inherent else " (*not yet*)"),
                markdown(one.reason),
                markdown(one.hint),
            )
            for one in feature.conflicts
        ]
        yield f"## {markdown(feature.setting)}"
        yield table(("Conflicts with", "Why", "What to do"), rows)


def error_codes(tree: ast.Module) -> Iterator[str]:
    """Yield the code of every error that a module defines or raises."""
    for node in ast.walk(tree):
        if isinstance(node, ast.keyword) and node.arg == "code":
            if isinstance(code := getattr(node.value, "value", None), str):
                yield code
        elif isinstance(node, ast.ClassDef):
            matches = (re.fullmatch(r"code = '(.+)'", ast.unparse(each)) for each in node.body)
            yield from (match[1] for match in matches if match)


def errors() -> Iterator[str]:
    """Generate ``errors.md``."""
    yield "# Error codes"
    yield (
        "Every [`TorchbftError`](python-api.md#errors) names the offending value, and most have a"
        " hint. Its `code`, which\nthe command line prints in brackets, is stable between releases,"
        " whereas the message may change.\n[Troubleshooting](../guides/troubleshooting.md) covers"
        " the errors that need more than their hint."
    )
    area_of = {name: area for area, names in ERROR_AREAS.items() for name in names.split()}
    codes: dict[str, set[str]] = {area: set() for area in ERROR_AREAS}
    for path in SOURCE.rglob("*.py"):
        for code in error_codes(ast.parse(path.read_text(encoding="utf-8"))):
            codes[area_of[path.relative_to(SOURCE).parts[0]]].add(code)
    for area, found in codes.items():
        yield f"## {area}"
        yield textwrap.fill(", ".join(f"`{x}`" for x in sorted(found)), 120, break_on_hyphens=False)


def relative_links(text: str, page: Path) -> str:
    """Rewrite the links that start at the repository's root so that they work on ``page``."""

    def rewrite(match: re.Match[str]) -> str:
        return f"]({os.path.relpath(PAGES.parent / match[1], page.parent)})"

    return re.sub(r"\]\(docs/([^)]+)\)", rewrite, text)


def version_differences() -> Iterator[str]:
    """Generate what each format version adds and changes."""
    flags = [x for x in vars(formats.Format).values() if isinstance(x, formats.Flag)]
    for version in sorted({flag.since for flag in flags}, reverse=True):
        rows = [row for flag in flags if flag.since == version for row in flag.rows]
        header = ["Changed", f"Version {version - 1}", f"Version {version}"]
        added = "\n".join(f"- {row[0]}" for row in rows if row[1:] == ("no", "yes"))
        changed = [row for row in rows if row[1:] != ("no", "yes")]
        yield f"### From version {version - 1} to version {version}"
        if added:
            yield from ("New:", relative_links(added, VERSIONS_PAGE))
        if changed:
            yield relative_links(table(header, changed), VERSIONS_PAGE)


def render_versions_page() -> str:
    """Return the text of the page on versions, with its generated part replaced."""
    before, rest = VERSIONS_PAGE.read_text(encoding="utf-8").split(NOTICE)
    _, after = rest.split(END_NOTICE)
    return before + "\n\n".join([NOTICE, *version_differences(), END_NOTICE]) + after


GENERATORS = {
    "python-api": python_api,
    "cli": cli,
    "run-file": run_file,
    "compatibility": compatibility,
    "errors": errors,
}


def render(page: str) -> str:
    """Return the text of a generated page."""
    return "\n\n".join([NOTICE, *filter(None, GENERATORS[page]())]) + "\n"


if __name__ == "__main__":
    for page in GENERATORS:
        (PAGES / f"{page}.md").write_text(render(page), encoding="utf-8")
    VERSIONS_PAGE.write_text(render_versions_page(), encoding="utf-8")
