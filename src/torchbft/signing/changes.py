"""How a run file differs from the one that a member signed last."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from torchbft.primitives.console import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.runspec import RunSpec, dump_run, load_run
from torchbft.runfile.runnable import run_warnings
from torchbft.signing.member_files import write_atomic

LAST_SIGNED_FILE = "signed.toml"
"""In a member's directory: a copy of the run file that the member signed last."""


@dataclass(frozen=True)
class SettingChange:
    """A value that differs between two run files. None means that a file does not have the key."""

    key: str
    old: Any
    new: Any

    def __str__(self) -> str:
        if self.old is None:
            return f"+ {self.key}: {_format(self.new)}"
        if self.new is None:
            return f"- {self.key}: {_format(self.old)}"
        return f"~ {self.key}: {_format(self.old)} -> {_format(self.new)}"


def last_signed(directory: Path, name: str, run: RunSpec) -> RunSpec | None:
    """Return the run that a member signed last, or else ``run`` if it has that signature."""
    with suppress(TorchbftError):
        return load_run(directory / LAST_SIGNED_FILE)
    return run if name in run.countersigned_by() else None


def record_signed(directory: Path, run: RunSpec) -> None:
    """Keep a copy for ``last_signed``. The run file is already written, so a failure only warns."""
    try:
        write_atomic(directory / LAST_SIGNED_FILE, dump_run(run))
    except OSError as error:
        print_status(f"warning: cannot write {directory / LAST_SIGNED_FILE}: {error.strerror}")


def print_new_warnings(run: RunSpec, seen: RunSpec | None) -> None:
    """Print a run's warnings, except those that this member has had for an earlier draft."""
    earlier = [] if seen is None else run_warnings(seen)
    for warning in run_warnings(run):
        if warning not in earlier:
            print_status(f"warning: {warning}")


def signed_settings(run: RunSpec) -> dict[str, Any]:
    """Return every value that a signature covers, with the members indexed by name."""
    settings: dict[str, Any] = msgspec.to_builtins(run)
    del settings["signatures"]
    settings["members"] = {member.pop("name"): member for member in settings.pop("members")}
    return settings


def changed_settings(old: RunSpec, new: RunSpec) -> list[SettingChange]:
    """Return the signed values that differ between two runs."""
    return list(_differences("", signed_settings(old), signed_settings(new)))


def _differences(key: str, old: Any, new: Any) -> Iterator[SettingChange]:
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old | new:
            yield from _differences(f"{key}.{name}".lstrip("."), old.get(name), new.get(name))
    elif old != new:
        yield SettingChange(key, old, new)


def format_changes(run: RunSpec, previous: RunSpec | None) -> str:
    """Return the changes since ``previous``, one per line."""
    if previous is None:
        return "there is no earlier signature of yours to compare with"
    if not (changes := changed_settings(previous, run)):
        return "nothing has changed since you last signed"
    heading = f"changes since you signed run {previous.run_id.hex()[:16]}…:"
    return "\n".join([heading, *(f"  {change}" for change in changes)])


def _format(value: Any) -> str:
    """Format a value on one line. A member's identity key stands for the keys that it certifies."""
    if not isinstance(value, dict) or not value:
        return json.dumps(value, ensure_ascii=False)
    omitted = ("voting", "voting_certificate", "ledger_id", "start_checksum")
    return ", ".join(f"{key} = {_format(v)}" for key, v in value.items() if key not in omitted)
