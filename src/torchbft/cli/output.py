"""What every command shares: exit codes, data on stdout, words on stderr, one-line errors."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from enum import IntEnum
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.primitives.errors import HaltError, StorageError, TorchbftError
from torchbft.primitives.timers import warn_if_slow

ISSUES = "https://github.com/torchbft/torchbft/issues"

SILENCE_SECONDS = 4.0
"""Who waits longer without a word believes that the program hangs."""


class ExitCode(IntEnum):
    """The codes that commands end with; scripts may rely on them."""

    OK = 0
    CHECK_FAILED = 1
    """The command ran and its answer is no: verify, doctor, sim, a demo that missed its mark."""
    USAGE = 2
    """A wrong option, run file or key; nothing was started or changed."""
    HALTED = 3
    """The run halted, or ended in void rounds: more than f peers failed. Nothing wrong counted."""
    STORAGE = 4
    """Something durable cannot be read or written: disk full, a damaged log."""
    INTERNAL = 70
    """A defect of torchbft (EX_SOFTWARE)."""
    INTERRUPTED = 130
    """Control-C; the peer left cleanly."""


Json = Annotated[bool, typer.Option("--json", help="Print one JSON value on stdout.")]
"""The option that every command has."""


def _folder(path: Path) -> Path:
    """People name a run by its run file as well: other commands ask for that."""
    return path.parent if path.is_file() else path


RunDirectory = Annotated[
    Path, typer.Argument(metavar="DIR", help="Folder of the run.", callback=_folder)
]
"""What commands that only read a run take."""


def emit(data: object, *, as_json: bool, text: str = "") -> None:
    """The command's answer on stdout: ``data`` as JSON, or ``text`` (if any) for people."""
    if as_json:
        sys.stdout.write(msgspec.json.format(_encoded(data), indent=2).decode() + "\n")
    elif text:
        sys.stdout.write(_harmless(text.rstrip("\n")) + "\n")
    sys.stdout.flush()


def _encoded(data: object) -> bytes:
    return msgspec.json.encode(data, enc_hook=str)


def print_status(words: str) -> None:
    """Words for people, on stderr; control characters in them (peers write some) are replaced."""
    sys.stderr.write(_harmless(words) + "\n")
    sys.stderr.flush()


def _harmless(words: str) -> str:
    return "".join(c if c.isprintable() or c == "\n" else "\ufffd" for c in words)


def report_if_slow(what: str) -> AbstractContextManager[None]:
    """Say what a command is busy with, if that takes longer than people wait without a word."""
    return warn_if_slow(SILENCE_SECONDS, lambda: print_status(f"{what}…"))


def print_error(error: TorchbftError) -> None:
    """``error: WHERE: WHAT`` and, if there is one, ``hint: WHAT TO DO``."""
    print_status("error: " + " ".join(str(error).split()) + f" [{error.code}]")
    if error.hint:
        print_status("hint: " + " ".join(error.hint.split()))


def exit_code(error: TorchbftError) -> ExitCode:
    """The exit code that an error stands for."""
    if isinstance(error, HaltError):
        return ExitCode.HALTED
    return ExitCode.STORAGE if isinstance(error, StorageError) else ExitCode.USAGE


def stop(code: ExitCode) -> typer.Exit:
    """To raise when a command ends with another code than 0."""
    return typer.Exit(int(code))
