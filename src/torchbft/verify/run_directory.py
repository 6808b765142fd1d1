"""Check that a directory holds a run and is safe to read, and find its members' files."""

from collections.abc import Callable
from pathlib import Path

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.nearby import wrong_directory_hint
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.run_archive import ARCHIVE_DIR, RUN_ID_FILE


def check_files(run_dir: Path) -> None:
    """Reject pipes and devices in a run directory, which may be untrusted: reading one can hang.

    Raises:
        ConfigError: A path that would be read is a pipe or a device.
    """
    folders = ("peers/*", f"peers/*/{ARCHIVE_DIR}/*")
    for pattern in ("*", *(f"{f}/{files}" for f in folders for files in ("*", "checkpoints/*"))):
        for path in run_dir.glob(pattern):
            if path.is_fifo() or path.is_char_device() or path.is_block_device():
                raise ConfigError(
                    "is not a regular file", where=str(path), hint="remove it", code="special-file"
                )


def check_holds_run(run_dir: Path) -> None:
    """Check that a directory holds a run.

    Raises:
        ConfigError: It does not. The hint names a run nearby, if there is one.
    """
    if not (run_dir / "peers").is_dir() and not (run_dir / "run.toml").is_file():
        raise ConfigError(
            "holds no run (neither run.toml nor peers/)",
            where=str(run_dir),
            hint=wrong_directory_hint(run_dir),
            code="not-a-run-directory",
        )


def _stored_run_id(peer_dir: Path) -> str:
    """Return the id of the run whose files a peer directory holds, or ``""`` if it is unknown."""
    try:
        with (peer_dir / RUN_ID_FILE).open("rb") as file:
            return bytes.fromhex(file.read(64).decode()).hex()
    except OSError, ValueError:
        return ""


def run_folder(peer_dir: Path, run_id: bytes) -> Path | None:
    """Return where a peer keeps a run's files: its directory, its archive, or nowhere."""
    if _stored_run_id(peer_dir) in ("", run_id.hex()):
        return peer_dir
    archive = peer_dir / ARCHIVE_DIR / run_id.hex()
    return archive if archive.is_dir() else None


def member_name(folder: Path) -> str:
    """Return the member that a result of ``run_folder`` belongs to."""
    return own_directory(folder).name


def own_directory(folder: Path) -> Path:
    """Return the member's directory that a result of ``run_folder`` is, or is archived in."""
    return folder.parents[1] if folder.parent.name == ARCHIVE_DIR else folder


def earlier_run_directory(run_dir: Path, run_id: str) -> Path:
    """Return where ``torchbft continue`` puts a run that it replaces.

    That directory has the run file, and a link to ``peers/``. It may itself be ``run_dir``.
    """
    is_earlier = run_dir.resolve().parent.name == ARCHIVE_DIR and (run_dir / "peers").is_symlink()
    return (run_dir.resolve().parent if is_earlier else run_dir / ARCHIVE_DIR) / run_id[:16]


def unstarted_error(run_dir: Path, run: RunSpec) -> ConfigError | None:
    """Return an error if a run continues another, and no member has started it here yet."""
    folders = list(run_dir.glob("peers/*/")) if run.parent else []
    stored = {_stored_run_id(folder) for folder in folders}
    if not run.parent or not stored or stored & {"", run.run_id.hex()}:
        return None
    if not all(run_folder(folder, bytes.fromhex(run.parent.run_id)) for folder in folders):
        return None
    archives = (folder / ARCHIVE_DIR / run.run_id.hex() for folder in folders)
    if any((archive / "statements.log").exists() for archive in archives):
        return None
    earlier = earlier_run_directory(run_dir, run.parent.run_id)
    hint = f"start your script or torchbft join; the previous run is in {shell_path(earlier)}"
    if not earlier.is_dir():
        hint = "run torchbft continue to check it and to take over its initial model"
    what = "the continued run has not started here yet"
    return ConfigError(what, where=str(run_dir), hint=hint, code="not-started")


def member_directories(
    run_dir: Path, run_id: bytes, on_foreign: Callable[[ConfigError], None] = lambda error: None
) -> list[Path]:
    """Return each member's ``run_folder``, sorted by name.

    Args:
        run_dir: The directory with ``peers/``.
        run_id: The id of the run file.
        on_foreign: Called for each peer directory that has only other runs.

    Raises:
        ConfigError: All of them have only other runs.
    """
    found = {p: run_folder(p, run_id) for p in sorted(run_dir.glob("peers/*")) if p.is_dir()}
    foreign = [path for path, folder in found.items() if folder is None]
    is_all = len(foreign) == len(found)
    for path in foreign:
        error = ConfigError(
            f"holds run {_stored_run_id(path)[:16]}…, but run.toml is run {run_id.hex()[:16]}…",
            where=str(path.parent if is_all else path),
            hint="restore the run.toml that those files were made with, or join the new run first",
            code="run-mismatch",
        )
        if is_all:
            raise error
        on_foreign(error)
    return [folder for folder in found.values() if folder is not None]
