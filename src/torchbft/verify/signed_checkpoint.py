"""Find a stored model whose root a quorum signed on the ledger, by default the newest."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.errors import StorageError
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.storage.checkpoints import REPLAY_DIRECTORY
from torchbft.tensors.state import AgreedState
from torchbft.verify.run_directory import (
    check_files,
    check_holds_run,
    own_directory,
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
    """Return the newest checkpoint that has the root which a quorum signed for its round.

    Args:
        run_dir: The directory with ``run.toml`` and ``peers/``.
        name: Use only this member's checkpoints. The ledger is read from all members' logs.

    Raises:
        ConfigError: There is no such run or member, or no round has been signed yet.
        StorageError: The logs are damaged, or no checkpoint has a signed root.
    """
    return checkpoint_of(read_ledger(run_dir, name))


def read_ledger(run_dir: Path, name: str = "") -> SignedLedger:
    """Return the ledger of the run in a directory. See ``signed_checkpoint``."""
    check_holds_run(run_dir)
    check_files(run_dir)
    return SignedLedger(load_run(run_dir / "run.toml"), run_dir, name)


def checkpoint_of(ledger: SignedLedger, number: int | None = None) -> SignedCheckpoint:
    """Return the model after a round, or else the newest that a restart would have.

    Raises:
        ConfigError: No root was signed for that round.
        StorageError: The files do not have the model.
    """
    folder, state = _newest(ledger) if number is None else ledger.model_after(number)
    is_final = ledger.state.phase == RoundPhase.FINISHED and state.round - 1 == max(ledger.rounds)
    return SignedCheckpoint(ledger.run, state, folder, is_final, tuple(ledger.skipped))


def _newest(ledger: SignedLedger) -> tuple[Path, AgreedState]:
    for number in reversed(ledger.rounds):
        for found in ledger.stored_after(number):
            return found
        if number == max(ledger.rounds):
            recorded = (x / REPLAY_DIRECTORY / str(number) for x in ledger.holders)
            if any(map(Path.exists, recorded)) and (replayed := ledger.replay_to(number)):
                return replayed
            ledger.skipped.append(f"the newest signed round, {number}, has no valid checkpoint")
    first, *others = ledger.holders
    raise StorageError(
        f"no checkpoint has a root that a quorum signed ({ledger.skipped[0]})",
        where=str(own_directory(first).parent if others else first),
        hint="copy another member's directory (without its keys) into peers/, and omit --name",
        code="no-signed-checkpoint",
    )
