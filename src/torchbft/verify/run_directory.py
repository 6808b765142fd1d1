"""Check that a directory holds a run and is safe to read."""

from pathlib import Path

from torchbft.primitives.errors import ConfigError


def check_files(run_dir: Path) -> None:
    """Raise ConfigError if a run folder, which may come from anyone, holds pipes or devices where
    files are read: those might never end."""
    for pattern in ("*", "peers/*/*", "peers/*/checkpoints/*"):
        for path in run_dir.glob(pattern):
            if path.is_fifo() or path.is_char_device() or path.is_block_device():
                raise ConfigError("is no file", where=str(path), hint="remove it")


def check_holds_run(run_dir: Path) -> None:
    """Raise ConfigError if there is no run in a folder; it names one that is near."""
    if not (run_dir / "peers").is_dir() and not (run_dir / "run.toml").is_file():
        near = sorted(run_dir.glob("runs/*/run.toml"), key=lambda path: path.stat().st_mtime)
        raise ConfigError(
            "holds no run (neither run.toml nor peers/)",
            where=str(run_dir),
            hint="name the folder that holds run.toml"
            + (f", such as {near[-1].parent}" if near else ""),
        )
