"""Entry point of ``torchbft``: registers the commands and maps exceptions to exit codes.

Each command is a module of this package with a function or command group of the same name. Only the
one that runs is imported. It imports heavy packages lazily, to keep its own ``--help`` fast.
"""

from __future__ import annotations

import errno
import importlib
import io
import os
import sys
from collections.abc import Sequence
from functools import cache
from keyword import iskeyword

import typer

from torchbft._version import __version__
from torchbft.cli.help import (
    COMMANDS,
    HELP_OPTIONS,
    MAIN_OPTIONS,
    Command,
    MainCommand,
    SectionedGroup,
)
from torchbft.cli.output import ExitCode, configure_logging, exit_code, print_error
from torchbft.primitives.console import DEBUG_VARIABLE, print_status
from torchbft.primitives.errors import ConfigError, TorchbftError, as_storage_error
from torchbft.primitives.platforms import check_platform
from torchbft.primitives.user_code import as_user_error

UsageError: type[Exception] = typer.BadParameter.__mro__[2]
"""Click's base class of usage errors. Not imported, because some typer releases vendor click."""

_PATH_ERRNOS = {errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EISDIR}


def _print_version(requested: bool) -> None:
    if requested:
        sys.stdout.write(f"torchbft {__version__}\n")
        raise typer.Exit


@cache
def build(names: tuple[str, ...] = COMMANDS) -> typer.Typer:
    """Return the typer application with these commands registered."""
    app = typer.Typer(
        name="torchbft",
        cls=SectionedGroup,
        help="Train one PyTorch model across machines that do not trust each other.",
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # plain help loads faster and looks the same in a pipe
        context_settings={"help_option_names": HELP_OPTIONS},
        epilog="Exit codes: 0 success; 1 a check failed; 2 invalid usage or configuration; 3 the"
        " run halted or no round counted; 4 storage error; 70 internal error; 130 interrupted.",
    )

    @app.callback()
    def root(
        version: bool = typer.Option(
            False, "--version", callback=_print_version, is_eager=True, help="Print the version."
        ),
    ) -> None:
        pass

    modules = {name: f"{name}_" if iskeyword(name) else name.replace("-", "_") for name in names}
    functions = {
        n: getattr(importlib.import_module(f"torchbft.cli.{m}"), m) for n, m in modules.items()
    }
    for name, function in functions.items():
        if isinstance(function, typer.Typer):
            app.add_typer(function, name=name)
        else:
            app.command(name, cls=MainCommand if name in MAIN_OPTIONS else Command)(function)
    return app


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code.

    Failures are printed as ``error: WHERE: WHAT [code]`` and a hint, without a traceback. Set
    ``TORCHBFT_DEBUG=1`` to get the traceback of an unexpected exception.

    Args:
        arguments: The command line without the program name. Defaults to ``sys.argv[1:]``.

    Example:
        >>> main(["--version"])  # doctest: +ELLIPSIS
        torchbft ...
        0
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # a terminal without Unicode shows "?"
    configure_logging()
    try:
        check_platform()
        args = list(sys.argv[1:] if arguments is None else arguments) or ["--help"]
        result = build(_needed_commands(args[0]))(
            args=args, prog_name="torchbft", standalone_mode=False
        )
        return int(result or 0)
    except KeyboardInterrupt, typer.Abort:
        print_status("interrupted")
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.OK
    except Exception as error:
        if (expected := _as_expected_error(error)) is not None:
            print_error(expected)
            return exit_code(expected)
        if os.environ.get(DEBUG_VARIABLE):
            raise
        if (own := as_user_error(error)) is not None:
            print_error(own)
            return exit_code(own)
        what = f"unexpected {type(error).__name__}: {error}"
        hint = f"this is a bug in torchbft; rerun with {DEBUG_VARIABLE}=1 to get a traceback"
        print_error(TorchbftError(what, code="internal-error", hint=hint))
        return ExitCode.INTERNAL


def _needed_commands(word: str) -> tuple[str, ...]:
    """Return the commands to import. A misspelt one needs all, for the suggestion."""
    if word in (*HELP_OPTIONS, "--version"):
        return ()
    return (word,) if word in COMMANDS else COMMANDS


def _as_expected_error(error: Exception) -> TorchbftError | None:
    """Return ``error`` as a TorchbftError if the user can fix it, or None if it is a bug."""
    if isinstance(error, TorchbftError):
        return error
    if isinstance(error, UsageError):
        what = error.format_message()  # type: ignore[attr-defined]
        command = getattr(getattr(error, "ctx", None), "command_path", "torchbft")
        hint = f"see {command} --help"
        if command.endswith(" up") and what.startswith("No such option"):
            hint += "; a script's own arguments go after --"
        return ConfigError(what, code="usage", hint=hint)
    if isinstance(error, OSError) and error.errno in _PATH_ERRNOS and error.filename:
        where, hint = str(error.filename), "check the path and its permissions"
        return ConfigError(str(error.strerror), code="bad-path", where=where, hint=hint)
    return as_storage_error(error)


if __name__ == "__main__":
    sys.exit(main())
