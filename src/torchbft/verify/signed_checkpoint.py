"""Find the newest checkpoint whose root a quorum signed on the ledger.

This checks the run file's signatures and the chain of blocks but repeats no aggregation, so it
needs no payloads. ``verify`` does the full replay.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.errors import ConfigError, StorageError, TorchbftError
from torchbft.primitives.ids import Height, Round
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.events import RootSigned
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.tensors.state import AgreedState
from torchbft.verify.findings import Findings
from torchbft.verify.run import load_chain
from torchbft.verify.run_directory import (
    check_files,
    check_holds_run,
    member_directories,
    member_name,
)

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
    check_holds_run(run_dir)
    check_files(run_dir)
    run = load_run(run_dir / "run.toml")
    run.check_signed()
    folders = member_directories(run_dir, run.run_id)
    holders = [folder for folder in folders if name in ("", member_name(folder))]
    if name and not holders:
        raise ConfigError(
            f"has no member named {name!r}",
            where=str(run_dir / "peers"),
            hint=f"--name is one of: {', '.join(map(member_name, folders))}",
            code="unknown-member",
        )
    roots, is_finished = _signed_roots(run, run_dir, folders)
    skipped: list[str] = []
    for signed in reversed(roots):
        for folder, state in _matching(signed, holders, skipped):
            is_final = is_finished and signed is roots[-1]
            return SignedCheckpoint(run, state, folder, is_final, tuple(skipped))
        if signed is roots[-1]:
            skipped.append(f"the newest signed round, {signed.round}, has no valid checkpoint")
    raise StorageError(
        f"no checkpoint has a root that a quorum signed ({skipped[0]})",
        where=str(holders[0] if name else run_dir / "peers"),
        hint="copy another member's directory (without its keys) into peers/, and omit --name",
        code="no-signed-checkpoint",
    )


def _matching(
    signed: RootSigned, folders: Sequence[Path], skipped: list[str]
) -> Iterator[tuple[Path, AgreedState]]:
    """Yield the valid checkpoints after a round, and append why others are not to ``skipped``."""
    for folder in folders:
        path = folder / "checkpoints" / checkpoint_name(Round(signed.round + 1))
        if not path.exists():
            continue
        try:
            state = AgreedState.load(path, copy=False)
        except TorchbftError as error:
            skipped.append(str(error))
            continue
        if state.root() == signed.root:
            yield folder, state
        else:
            skipped.append(f"{path}: does not have the root that a quorum signed")


def _signed_roots(
    run: RunSpec, run_dir: Path, folders: Sequence[Path]
) -> tuple[list[RootSigned], bool]:
    """Return the signed roots in the valid prefix of the ledger, and whether the run finished."""
    findings = Findings()
    chain = load_chain(run, folders, findings)
    application = create_application(run)
    chain.begin(application)
    roots: list[RootSigned] = []
    height = 1
    while height in chain.places and not chain.block_error(height):
        txs, misbehaviour = chain.txs(height), chain.misbehaviour(height)
        result = application.finalize_block(Height(height), txs, misbehaviour)
        application.commit()
        chain.on_applied(height, result)
        roots += [event for event in result.events if isinstance(event, RootSigned)]
        height += 1
    if roots:
        return roots, application.state.phase == RoundPhase.FINISHED
    if findings.problems or height <= len(chain.places):
        raise StorageError(
            f"the ledger is missing or damaged at block {height}, before any signed root",
            where=str(run_dir / "peers"),
            hint="run torchbft verify for details, or copy another member's directory into peers/",
            code="ledger-damaged",
        )
    raise ConfigError(
        "no round has been completed and signed yet, so there is no agreed model",
        where=str(run_dir),
        hint=f"check the run's progress with torchbft status {shell_path(run_dir)}",
        code="no-signed-round",
    )
