"""Check that a directory holds a run and is safe to read."""

from pathlib import Path

from torchbft.primitives.errors import ConfigError


def check_files(run_dir: Path) -> None:
    """Reject pipes and devices in a run directory, which may be untrusted: reading one can hang.

    Raises:
        ConfigError: A path that would be read is a pipe or a device.
    """
    for pattern in ("*", "peers/*/*", "peers/*/checkpoints/*"):
        for path in run_dir.glob(pattern):
            if path.is_fifo() or path.is_char_device() or path.is_block_device():
                raise ConfigError(
                    "is not a regular file", where=str(path), hint="remove it", code="special-file"
                )


def check_holds_run(run_dir: Path) -> None:
    """Check that a directory holds a run.

    Raises:
        ConfigError: It does not. The hint names the newest run under ``runs/``, if there is one.
    """
    if not (run_dir / "peers").is_dir() and not (run_dir / "run.toml").is_file():
        near = sorted(run_dir.glob("runs/*/run.toml"), key=lambda path: path.stat().st_mtime)
        raise ConfigError(
            "holds no run (neither run.toml nor peers/)",
            where=str(run_dir),
            hint="pass the directory that contains run.toml"
            + (f", such as {near[-1].parent}" if near else ""),
            code="not-a-run-directory",
        )


def member_directories(run_dir: Path) -> list[Path]:
    """Return the peer directories under a run directory, sorted by name."""
    return sorted(path for path in run_dir.glob("peers/*") if path.is_dir())
