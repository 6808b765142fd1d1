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
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import typer.main
from msgspec import inspect as schema

import torchbft
from torchbft.cli.main import build
from torchbft.primitives import formats, runspec
from torchbft.primitives.features import features

PAGES = Path(__file__).resolve().parents[1] / "reference"
SOURCE = Path(torchbft.__file__).parent
NOTICE = "<!-- Generated from the code by `make docs`. Do not edit. -->"
END_NOTICE = "<!-- End of the generated part. -->"
VERSIONS_PAGE = PAGES.parent / "protocol" / "wire-and-versioning.md"

API = {
    "Training": {
        "torchbft": "join Swarm RunOver save_weights Task train",
        "torchbft.pytorch.solo": "local_run SoloNode",
        "torchbft.primitives.site_metrics": "RoundMetrics",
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


def markdown(text: str) -> str:
    """Convert docstring text to one line that is safe in a Markdown table."""
    pieces = " ".join(text.replace("``", "`").split()).split("`")
    pieces[::2] = [re.sub(r"([|*\[])", r"\\\1", p).replace("<", "&lt;") for p in pieces[::2]]
    return "`".join(pieces)


def table(header: list[str], rows: list[list[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, ["---"] * len(header), *rows])


def docstring_blocks(value: object) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown blocks."""
    for section in re.split(r"\n\n(?=\S)", inspect.getdoc(value) or ""):
        title, _, body = section.partition("\n")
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


def api_entry(module: str, name: str) -> Iterator[str]:
    """Document one function or class, with the class's public members."""
    value = getattr(importlib.import_module(module), name)
    yield f"### `{module}.{name}`"
    if not inspect.isclass(value) or "__init__" in vars(value):
        yield signature(name, value)
    yield from docstring_blocks(value)
    for member in vars(value) if inspect.isclass(value) else ():
        inner = getattr(value, member, None)
        if member.startswith("_") or not (inspect.isroutine(inner) or isinstance(inner, property)):
            continue
        yield f"#### `{name}.{member}`"
        if callable(inner):
            yield signature(member, inner)
        yield from docstring_blocks(inner)


def python_api() -> Iterator[str]:
    """Generate ``python-api.md``."""
    yield "# Python API"
    yield "The individual aggregation rules are in the [rules reference](rules.md)."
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


def cli() -> Iterator[str]:
    """Generate ``cli.md``."""
    program: Any = typer.main.get_command(build())
    yield "# Command line"
    yield "[Troubleshooting](../guides/troubleshooting.md#exit-codes) lists the exit codes."
    for name, command in commands_of(program):
        yield f"## `torchbft {name}`"
        yield from map(markdown, (command.help or "").split("\n\n"))
        rows = []
        for option in (each for each in command.params if not each.hidden):
            flags = [flag for flag in (*option.opts, *option.secondary_opts) if flag[0] == "-"]
            label = ", ".join(
                f"`{flag}`" for flag in flags or [option.metavar or option.name.upper()]
            )
            unset = option.default is None or option.default is False or option.default == ""
            default = "required" if option.required else "" if unset else f"`{option.default}`"
            rows.append([label.replace("|", "` or `"), default, markdown(option.help or "")])
        if rows:
            yield table(["Argument", "Default", "Meaning"], rows)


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
        " rejected. The defaults\nbelow apply when a key is absent."
    )
    yield from run_file_table("Top level", msgspec.inspect.type_info(runspec.RunSpec))


def compatibility() -> Iterator[str]:
    """Generate ``compatibility.md``."""
    named = {feature.name: feature for feature in features()}
    found = {(x.name, one.other): one for x in named.values() for one in x.conflicts}
    shown = [x for x in named.values() if x.name != "chain"]
    main = [x for x in shown if x.parts or x.conflicts]

    def with_implied(name: str) -> list[str]:
        return [name, "audits"] if name == "exact_audits" else [name]

    def cell(first: str, second: str) -> str:
        for a, b in product(with_implied(first), with_implied(second)):
            if one := found.get((a, b)) or found.get((b, a)):
                return "no" if one.is_inherent else "not yet"
        return "" if first == second else "yes"

    yield "# Compatibility of features"
    yield (
        'A run file with a pair that is marked "no" or "not yet" is rejected. "No" follows from the'
        ' methods\nthemselves, and "not yet" is possible but not implemented. `[chain]` needs'
        " `[stake]`,\nand so has its conflicts."
    )
    rows = [[markdown(x.setting), *(cell(x.name, y.name) for y in main)] for x in shown]
    yield table(["", *(x.name.replace("_", " ") for x in main)], rows)
    yield "## Reasons"
    rows = [
        [*map(markdown, (named[name].setting, named[other].setting, one.reason, one.hint))]
        for (name, other), one in found.items()
    ]
    yield table(["Feature", "Conflicts with", "Why", "What to do"], rows)


def message_template(node: ast.expr, variables: dict[str, ast.expr]) -> str:
    """Return the literal text of a message expression, with an ellipsis for each value."""
    if isinstance(node, ast.Constant):
        return str(node.value)
    if isinstance(node, ast.Name) and node.id in variables:
        return message_template(variables[node.id], {})
    if isinstance(node, ast.JoinedStr):
        return "".join(message_template(value, {}) for value in node.values)
    if isinstance(node, ast.BinOp):
        return message_template(node.left, variables) + message_template(node.right, variables)
    return "…"


def error_messages(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield the code and a message template for every error that a module defines or raises."""
    variables: dict[str, ast.expr] = {}
    nodes = [n for n in ast.walk(tree) if isinstance(n, ast.Assign | ast.Call | ast.ClassDef)]
    for node in sorted(nodes, key=lambda node: node.lineno):
        if isinstance(node, ast.Assign):
            target, value = node.targets[0], node.value
            if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
                variables.update(zip(map(ast.unparse, target.elts), value.elts, strict=False))
            variables[ast.unparse(target)] = value
        elif isinstance(node, ast.Call):
            for keyword in node.keywords:
                code = getattr(keyword.value, "value", None)
                if keyword.arg == "code" and isinstance(code, str):
                    texts = [message_template(argument, variables) for argument in node.args]
                    yield code, max(texts, key=len, default="…")
        else:
            for statement in node.body:
                if match := re.fullmatch(r"code = '(.+)'", ast.unparse(statement)):
                    yield match[1], ast.get_docstring(node).partition("\n")[0]


def errors() -> Iterator[str]:
    """Generate ``errors.md``."""
    yield "# Error codes"
    yield (
        "Every `TorchbftError` has a `code`, which the command line prints in brackets. Codes are"
        " stable\nbetween releases, whereas messages may change. Several messages can share a code."
    )
    messages = defaultdict(list)
    for path in sorted(SOURCE.rglob("*.py")):
        for code, text in error_messages(ast.parse(path.read_text(encoding="utf-8"))):
            messages[code].append(text)
    rows = [
        [f"`{code}`", markdown(next((text for text in texts if len(text) > 12), texts[0]))]
        for code, texts in sorted(messages.items())
    ]
    yield table(["Code", "Example message"], rows)


def relative_links(text: str, page: Path) -> str:
    """Rewrite the links that start at the repository's root so that they work on ``page``."""

    def rewrite(match: re.Match[str]) -> str:
        return f"]({os.path.relpath(PAGES.parent / match[1], page.parent)})"

    return re.sub(r"\]\(docs/([^)]+)\)", rewrite, text)


def version_differences() -> Iterator[str]:
    """Generate a table for each format version, of what it changes."""
    flags = {name: x for name, x in vars(formats.Format).items() if isinstance(x, formats.Flag)}
    for version in sorted({flag.since for flag in flags.values()}):
        rows = [
            [*row, f"`{name}`"]
            for name, flag in flags.items()
            if flag.since == version
            for row in flag.rows
        ]
        header = ["", f"Version {version - 1}", f"Version {version}", "Flag"]
        yield f"Version {version} is version {version - 1} with these changes:"
        yield relative_links(table(header, rows), VERSIONS_PAGE)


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
