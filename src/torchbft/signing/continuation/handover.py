"""Prepare a member's directory for the run that continues its current one."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from torchbft.primitives.console import print_status
from torchbft.primitives.runspec import RunSpec, dump_run, load_run, read_run_text
from torchbft.pytorch.round.local_tensors import hand_over_local_tensors
from torchbft.pytorch.round.script.privacy import hand_over_accountant
from torchbft.signing.changes import record_signed
from torchbft.signing.member_files import write_atomic
from torchbft.storage.peer_keys import WEIGHTS_FILE
from torchbft.storage.run_archive import ARCHIVE_DIR
from torchbft.tensors.state import AgreedState
from torchbft.verify.run_directory import earlier_run_directory, run_folder
from torchbft.verify.signed_ledger import SignedLedger


def hand_over(
    run_file: Path,
    directory: Path,
    ledger: SignedLedger,
    child: RunSpec,
    start: AgreedState,
    abandoned: RunSpec | None = None,
) -> Path:
    """Store what the child starts from, and make it the run file. Idempotent.

    The run file is replaced last, so a crash leaves the parent as it was. The privacy that
    ``abandoned``, an earlier continuation, has spent stays spent.

    Returns:
        The directory in which the parent can still be verified, reported and exported.
    """
    assert child.parent, "it continues the ledger's run"
    parent = ledger.run
    start.save(directory / WEIGHTS_FILE)

    # A node that starts a run takes that run's files from the archive.
    seeded = directory / ARCHIVE_DIR / child.run_id.hex()
    number = child.parent.round
    inner_step = (list(ledger.rounds).index(number) + 1) * parent.training.inner_steps
    inner_step *= parent.rounds_per_ledger_round
    if hand_over_accountant(directory, abandoned or parent, seeded, child):
        print_status("the privacy accountant carries over, so epsilon covers both runs")
    parent_files = run_folder(directory, parent.run_id) or directory
    hand_over_local_tensors(parent_files, parent, inner_step, seeded, child)

    earlier = earlier_run_directory(run_file.parent, parent.run_id.hex())
    is_current = load_run(run_file).run_id == parent.run_id
    if not (earlier / "run.toml").exists():
        text = read_run_text(run_file) if is_current else dump_run(parent)
        write_atomic(earlier / "run.toml", text)
    with suppress(FileExistsError):
        (earlier / "peers").symlink_to(Path("..", "..", "peers"), target_is_directory=True)
    write_atomic(run_file, dump_run(child))
    record_signed(directory, child)
    return earlier
