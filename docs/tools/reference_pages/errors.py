"""The error codes, from the calls and classes that define them."""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import torchbft

SOURCE = Path(torchbft.__file__).parent


ERROR_AREAS = {
    "Run files and keys": "primitives runfile signing features/core_settings.py",
    "Commands": "cli local calibration bench sim attacks",
    "Training": "pytorch integrations exact",
    "Rules, codecs and the agreed state": "tensors",
    "The node": "node net protocols storage",
    "CometBFT": "cometbft",
    "Screening, metrics and the configuration": "features/screening features/scoring"
    " features/metrics features/configuration",
    "Audits": "features/audit",
    "Credit, stake and the chain": "features/credit features/chain",
    "Unequal steps, overlap and light members": "features/short_rounds features/pacing"
    " features/light",
    "Gossip": "features/gossip",
    "Reinforcement learning": "features/rollouts",
    "Verification and reports": "verify report",
    "Collective calls": "distributed",
    "Inference": "inference",
}
"""The packages behind each heading of the error reference."""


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
            first, *rest = path.relative_to(SOURCE).parts
            codes[area_of[f"{first}/{rest[0]}" if first == "features" else first]].add(code)
    for area, found in codes.items():
        yield f"## {area}"
        yield textwrap.fill(", ".join(f"`{x}`" for x in sorted(found)), 120, break_on_hyphens=False)
