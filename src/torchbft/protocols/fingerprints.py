"""Compare digests of what members must have in common: the initial model and the assigned data.

The digests are not on the ledger and prove nothing. A mismatch only produces a warning, so a
Byzantine member that announces a false digest cannot stop a run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

Subject = Literal["data", "model"]

_TEXT: dict[Subject, tuple[str, str]] = {
    "data": (
        "dataset",
        "with assigned data every member needs the same samples and labels in the same order;"
        " compare versions and preprocessing, or use private data (torchbft init --private)",
    ),
    "model": (
        "initial model",
        "call torch.manual_seed before building the model, or load the same saved weights",
    ),
}


def mismatch_warning(subject: Subject, me: str, digests: Mapping[str, bytes]) -> str | None:
    """Return a warning that names the members whose digest differs from ``me``'s, or None."""
    if me not in digests:
        return None
    others = sorted(name for name, digest in digests.items() if digest != digests[me])
    if not others:
        return None
    same = sorted(digests.keys() - set(others))
    noun, remedy = _TEXT[subject]
    return (
        f"the {noun} of {', '.join(others)} differs from that of {', '.join(same)}"
        f" (digest {digests[me].hex()[:12]} at {me}): {remedy}"
    )
