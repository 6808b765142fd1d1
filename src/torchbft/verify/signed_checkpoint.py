"""Find a stored model whose root a quorum signed on the ledger, by default the newest."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.tensors.state import AgreedState
from torchbft.verify.run_directory import (
    check_files,
    check_holds_run,
)
from torchbft.verify.signed_ledger import SignedLedger

__all__ = ["SignedCheckpoint", "signed_checkpoint"]


@dataclass(frozen=True)
class SignedCheckpoint:
    """A stored state that has a signed root.

    Attributes:
        run: The run that it belongs to.
        state: The state, as a view of its file if that is large.
            ``state.round`` is the number of ledger rounds before it.
        folder: The directory of the member that stored it.
        is_final: The run is finished and this is its last signed state.
        skipped: Why checkpoints that were tried first were not used.
    """

    run: RunSpec
    state: AgreedState
    folder: Path
    is_final: bool
    skipped: tuple[str, ...]


def signed_checkpoint(run_dir: Path, name: str = "") -> SignedCheckpoint:
    """Return the model of the last round whose root a quorum signed.

    Args:
        run_dir: The directory with ``run.toml`` and ``peers/``.
        name: Use only this member's checkpoints. The ledger is read from all members' logs.

    Raises:
        ConfigError: There is no such run or member, or no round has been signed yet.
        StorageError: The logs are damaged, or the files do not have that model.
    """
    return checkpoint_of(read_ledger(run_dir, name))


def read_ledger(run_dir: Path, name: str = "") -> SignedLedger:
    """Return the ledger of the run in a directory. See ``signed_checkpoint``."""
    check_holds_run(run_dir)
    check_files(run_dir)
    return SignedLedger(load_run(run_dir / "run.toml"), run_dir, name)


def checkpoint_of(ledger: SignedLedger, number: int | None = None) -> SignedCheckpoint:
    """Return the model after a round, by default the last signed one, and never another.

    Raises:
        ConfigError: No root was signed for that round.
        StorageError: The files do not have the model.
    """
    folder, state = ledger.model_after(max(ledger.rounds) if number is None else number)
    is_final = ledger.is_finished and state.round - 1 == max(ledger.rounds)
    return SignedCheckpoint(ledger.run, state, folder, is_final, tuple(ledger.skipped))
