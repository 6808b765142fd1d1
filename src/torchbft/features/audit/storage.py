"""The files that a member keeps for audits, which its node and its trainer share.

    audits/own/ROUND-ROOT   the transcript with this trace root, and the state carried out of it
    audits/states/ROOT      an agreed state that an audit may start from
    audits/openings/ROOT    an opening, under its payload root
    audits/drafts/DIGEST    evidence against the claim with this digest, until there is a verdict
    evidence/NAME.evidence  the proof for which that member was convicted

The trainer writes transcripts, its own openings and drafts. The node deletes what no audit needs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Literal

from torchbft.features.audit.interface import AuditTask
from torchbft.primitives.wire import Wire
from torchbft.storage.fsync import link_file, prune_by_digest
from torchbft.tensors.layout import StateLayout

AUDITS, EVIDENCE = "audits", "evidence"
JOB_KIND = "audit"

STATE_COPIES = 6
"""The most values per model value in one step's state: itself, its gradient, and four of the
optimizer's."""

AuditDirectory = Literal["own", "states", "openings", "drafts"]


class AuditJob(Wire, frozen=True):
    """The request of a side job. ``payload`` is the path of the audited payload, or empty."""

    task: AuditTask
    payload: str


def max_state_bytes(layout: StateLayout) -> int:
    """Return the size limit for one opened state of a model."""
    sizes = (
        spec.size * max(spec.torch_dtype.itemsize, 4) + len(spec.name.encode()) + 256
        for spec in layout.all_tensors
    )
    return STATE_COPIES * sum(sizes) + 4096


def max_sketch_bytes(layout: StateLayout) -> int:
    """Return the size limit for a carry's sketch. It has a line for each kind or block."""
    blocks = sum(spec.size // 4096 + 1 for spec in layout.all_tensors)
    return 64 * (64 + 2 * STATE_COPIES * blocks)


def max_opening_bytes(layout: StateLayout, steps: int, *, has_states: bool) -> int:
    """Return the size limit for an opening: the carry, the digests, and each step's state."""
    sketches = 2 * max_sketch_bytes(layout) if layout.format.sketches_blocks else 0
    return max_state_bytes(layout) * (1 + steps * has_states) + 64 * steps + sketches


class AuditFiles:
    """The audit files in a peer directory."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def path(self, name: AuditDirectory, digest: bytes) -> Path:
        """Return the path of a state, an opening or a draft, whether or not it exists."""
        return self.directory(name) / digest.hex()

    def directory(self, name: AuditDirectory) -> Path:
        """Return the directory of one kind of file, and create it if it is missing."""
        path = self._folder / AUDITS / name
        path.mkdir(parents=True, exist_ok=True)
        return path

    def own_path(self, number: int, trace_root: bytes) -> Path:
        """Return the path of the member's own transcript of a round."""
        return self.directory("own") / f"{number}-{trace_root.hex()}"

    def own(self) -> list[tuple[int, bytes]]:
        """Return the round and the trace root of each of the member's own transcripts."""
        found = []
        for path in self.directory("own").iterdir():
            number, _, root = path.name.partition("-")
            with suppress(ValueError):  # a temporary file
                found.append((int(number), bytes.fromhex(root)))
        return found

    def link(self, name: AuditDirectory, digest: bytes, source: Path) -> None:
        """Keep a file that its owner may delete. A hard link needs no space."""
        link_file(source, self.path(name, digest))

    def prune(self, name: AuditDirectory, kept: Collection[bytes]) -> None:
        """Delete the finished files of one kind whose digest is not in ``kept``."""
        prune_by_digest(self.directory(name), kept)

    def prune_own(self, is_needed: Callable[[int, bytes], bool]) -> None:
        """Delete the member's transcripts for whose round and trace root ``is_needed`` is false."""
        for number, root in self.own():
            if not is_needed(number, root):
                self.own_path(number, root).unlink(missing_ok=True)

    def publish(self, digest: bytes, name: str) -> Path | None:
        """Turn the draft against a convicted claim into an evidence file, if there is a draft."""
        if not (draft := self.path("drafts", digest)).exists():
            return None
        target = self._folder / EVIDENCE / f"{name}.evidence"
        target.parent.mkdir(exist_ok=True)
        return draft.replace(target)
