"""Exit codes, error format, logging, lazy imports, and help for every command."""

import errno
import importlib
import inspect
import json
import logging
import os
import queue
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from keyword import iskeyword
from pathlib import Path
from typing import Any

import pytest
import typer

import torchbft.cli.main as entry_point
from torchbft import __version__, attacks
from torchbft.cli.chain import chain
from torchbft.cli.help import GROUPED_COMMANDS, MAIN_OPTIONS, OPTION_GROUPS, SECTIONS
from torchbft.cli.join import TrainingOptions, train_or_explain
from torchbft.cli.main import COMMANDS, build, main
from torchbft.cli.options import RULES, STAGES
from torchbft.cli.output import ExitCode, exit_code, print_error, print_result
from torchbft.primitives import console
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import (
    ConfigError,
    CorruptLogError,
    DecodeError,
    HaltError,
    PreconditionError,
    StorageError,
    TorchbftError,
)
from torchbft.pytorch import tasks
from torchbft.tensors import aggregation
from torchbft.tensors.compression import CODEC_NAMES

Torchbft = Callable[..., Any]


@pytest.fixture
def failing(monkeypatch: pytest.MonkeyPatch) -> Callable[[BaseException], None]:
    """Replace the application by one whose command ``fail`` raises the given exception."""

    def install(error: BaseException) -> None:
        app = typer.Typer()

        @app.callback()
        def top() -> None:
            pass

        @app.command("fail")
        def fail() -> None:
            raise error

        monkeypatch.setattr(entry_point, "build", lambda *_: app)

    return install


HELP = [["--help"], *([name, "--help"] for name in COMMANDS)]
LIGHT = [
    ["init", "--name", "a", "--samples", "64"],
    ["request"],
    ["admit"],
    ["status"],
    ["sim", "--seeds", "1", "--peers", "1", "--byzantine", "0", "--jobs", "1"],
    ["sim", "--seeds", "1-1", "--peers", "4", "--byzantine", "1"],
]
"""Commands that need no tensors. Each uses the files that the previous ones wrote."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "heavy"),
    [
        (HELP, {"torch", "numpy", "safetensors", "sklearn", "rich.console"}),
        (LIGHT, {"torch", "safetensors", "sklearn"}),
    ],
    ids=["help", "light"],
)
def test_light_commands_do_not_import_heavy_packages(
    commands: list[list[str]], heavy: set[str], tmp_path: Path
) -> None:
    """All commands run in one process, so a module imported by any of them is detected."""
    code = (
        "import sys; from torchbft.cli.main import main\n"
        f"for arguments in {commands}:\n"
        f"    code = main(arguments); loaded = {heavy} & set(sys.modules)\n"
        "    if code or loaded: sys.exit(f'{arguments}: exit code {code}, loads {loaded}')\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True, text=True, check=False, cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


PLAIN_COMMANDS = [name for name in COMMANDS if name != "chain"]
CHAIN_COMMANDS = [f"chain {command.callback.__name__}" for command in chain.registered_commands]


@pytest.mark.parametrize("name", [*PLAIN_COMMANDS, *CHAIN_COMMANDS])
def test_every_command_has_help_with_an_example_and_json(torchbft: Torchbft, name: str) -> None:
    shown = torchbft(*name.split(), "--help")
    assert shown.code == 0
    assert "Example: torchbft " + name in " ".join(shown.out.split())
    assert "--json" in shown.out
    words = [word + "_" * iskeyword(word) for word in name.replace("-", "_").split()]
    function = getattr(importlib.import_module(f"torchbft.cli.{words[0]}"), words[-1])
    first = (inspect.getdoc(function) or "").splitlines()[0]
    assert first.endswith(".")
    assert len(first) <= 59, "must fit one line of the list of commands"


@pytest.mark.parametrize("name", ["demo", "up", "init"])
def test_help_lists_the_values_that_an_option_takes(torchbft: Torchbft, name: str) -> None:
    text = "".join(torchbft(name, "--help-all").out.split()).replace("TEXT", "<str>")  # older typer
    self_contained = [rule for rule in aggregation.known() if not aggregation.describe(rule).inputs]
    assert sorted(self_contained) == sorted((*RULES, *STAGES))
    values: dict[str, Sequence[str]] = {"--rule": self_contained, "--codec": CODEC_NAMES}
    values |= {"--attack": ("none", *attacks.names()), "--data": tasks.names()}
    if name == "up":  # a script can run only some attacks, and the error lists those
        values["--attack"] = ["sign_flip"]
    values |= {"--task": tasks.names()}
    for option, known in values.items():
        option_help = text.partition(f"{option}<str>")[2].split("--")[0]
        assert not option_help or [value for value in known if value not in option_help] == [], (
            option
        )
    assert "--rule<str>" in text


def test_help_lists_each_command_once_under_its_task(torchbft: Torchbft) -> None:
    blocks = dict(block.partition(":\n")[::2] for block in torchbft("--help-all").out.split("\n\n"))
    listed = {title: re.findall(r"^  (\S+)", blocks[title], re.M) for title in SECTIONS}
    assert listed["Serve"] == ["serve", "verify-receipt"]
    commands = typer.main.get_command(build()).commands
    assert sorted(name for names in listed.values() for name in names) == sorted(commands)
    assert not any("..." in blocks[title] for title in listed)


@pytest.mark.parametrize("words", [[], *([name] for name in MAIN_OPTIONS)], ids=" ".join)
def test_the_short_help_fits_a_screen_and_the_long_one_omits_nothing(torchbft, words) -> None:
    short, long = (torchbft(*words, option).out for option in ("--help", "--help-all"))
    assert len(short.splitlines()) <= 40
    assert "--help-all" in short
    program = typer.main.get_command(build())
    command = program.commands[words[0]] if words else program
    flags = {flag for x in command.params if not x.hidden for flag in x.opts if flag[0] == "-"}
    assert flags <= set(re.findall(r"--[\w-]+", long))
    assert ("--codec" in long, "--codec" in short) == (bool({*words} & {*GROUPED_COMMANDS}), False)


@pytest.mark.parametrize(
    ("name", "usage"),
    [("join", "[RUN.TOML|TOKEN]"), ("up", "[SCRIPT] [-- ARGUMENT...]"), ("invite", "[NAME]...")],
)
def test_a_usage_line_has_no_hidden_argument_or_double_bracket(torchbft, name, usage) -> None:
    assert torchbft(name, "--help").out.splitlines()[0].endswith(f"{name} [OPTIONS] {usage}")


def test_no_arguments_show_help(torchbft: Torchbft) -> None:
    assert torchbft().out == torchbft("--help").out


def test_version(torchbft: Torchbft) -> None:
    assert torchbft("--version").out == f"torchbft {__version__}\n"


@pytest.mark.parametrize("arguments", [("bogus",), ("status", "--bogus"), ("init",)])
def test_invalid_usage_prints_one_error_and_a_hint(
    torchbft: Torchbft, arguments: list[str]
) -> None:
    ran = torchbft(*arguments)
    ran.assert_error("usage", "hint: ")
    assert len(ran.err.splitlines()) == 2


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), 2),
        (PreconditionError("x"), 2),
        (DecodeError("x"), 2),
        (HaltError("x"), 3),
        (StorageError("x"), 4),
        (CorruptLogError("x", where="blocks.log", offset=7), 4),
        (TorchbftError("x"), 2),
    ],
)
def test_each_error_has_its_exit_code(
    torchbft: Torchbft, failing: Callable[..., None], error: TorchbftError, code: int
) -> None:
    failing(error)
    ran = torchbft("fail")
    ran.assert_error(error.code, exit_code=code)
    assert exit_code(error) == code


def test_an_error_prints_its_location_code_and_hint(torchbft: Torchbft, failing: Any) -> None:
    failing(ConfigError("two\nlines", code="example", where="run.toml", hint="try\nagain"))
    assert torchbft("fail").err == "error: run.toml: two lines [example]\nhint: try again\n"


def test_an_unexpected_exception_is_an_internal_error(torchbft: Torchbft, failing: Any) -> None:
    failing(ZeroDivisionError("division by zero"))
    ran = torchbft("fail")
    ran.assert_error("internal-error", "ZeroDivisionError", "TORCHBFT_DEBUG", exit_code=70)
    assert "http" not in ran.err


def test_debug_variable_shows_the_traceback(failing: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHBFT_DEBUG", "1")
    failing(ZeroDivisionError("division by zero"))
    with pytest.raises(ZeroDivisionError):
        main(["fail"])


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EROFS])
def test_a_full_disk_is_a_storage_error(torchbft: Torchbft, failing: Any, number: int) -> None:
    failing(OSError(number, "No space left on device", "/run/peers"))
    ran = torchbft("fail")
    ran.assert_error("disk-error", "error: /run/peers: No space left", "hint: ", exit_code=4)


@pytest.mark.parametrize("number", [errno.ENOENT, errno.EACCES, errno.ENOTDIR, errno.EISDIR])
def test_a_bad_path_is_a_usage_error(torchbft: Torchbft, failing: Any, number: int) -> None:
    failing(OSError(number, os.strerror(number), "/no/such"))
    ran = torchbft("fail")
    ran.assert_error("bad-path", f"error: /no/such: {os.strerror(number)}", "hint: ")


def test_any_other_oserror_is_an_internal_error(torchbft: Torchbft, failing: Any) -> None:
    failing(OSError(errno.EBADF, "Bad file descriptor"))
    assert torchbft("fail").code == ExitCode.INTERNAL


def test_ctrl_c_exits_with_130(torchbft: Torchbft, failing: Any) -> None:
    failing(KeyboardInterrupt())
    assert torchbft("fail").code == ExitCode.INTERRUPTED == 130


@pytest.mark.parametrize("code", [0, 1, 3])
def test_a_commands_own_exit_code_is_kept(torchbft: Torchbft, failing: Any, code: int) -> None:
    failing(typer.Exit(code))
    assert torchbft("fail").code == code


def test_codes_are_documented_in_the_help(torchbft: Torchbft) -> None:
    text = " ".join(torchbft("--help").out.split())
    for code in ExitCode:
        assert f"{int(code)} " in text.split("Exit codes:")[1]


def test_commands_are_listed_in_order() -> None:
    assert [command.name for command in build().registered_commands] == [*PLAIN_COMMANDS]


def test_a_result_is_printed_as_json_or_text(capsys: pytest.CaptureFixture[str]) -> None:
    print_result({"b": 1, "path": entry_point}, as_json=True, text="text")
    assert json.loads(capsys.readouterr().out)["b"] == 1
    print_result({"b": 1}, as_json=False, text="text")
    assert capsys.readouterr().out == "text\n"
    print_result({"b": 1}, as_json=False)
    assert capsys.readouterr().out == ""


def test_output_has_no_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    print_status("peer \x1b[2Jsays")
    print_error(ConfigError("bad \x1b]0;x\x07"))
    captured = capsys.readouterr()
    assert captured.out == ""
    print_result({}, as_json=False, text="two\nlines of peers/\x1b[2J")
    assert capsys.readouterr().out == "two\nlines of peers/\ufffd[2J\n"
    assert "\x1b" not in captured.err
    assert "\x07" not in captured.err
    assert "says" in captured.err


def test_a_slow_step_prints_a_progress_message(monkeypatch: pytest.MonkeyPatch) -> None:
    messages: queue.SimpleQueue[str] = queue.SimpleQueue()
    monkeypatch.setattr(console, "print_status", messages.put)
    with console.report_if_slow("quick work"):
        pass
    monkeypatch.setattr(console, "SLOW_SECONDS", 0.0)
    threads = threading.active_count()
    with console.report_if_slow("slow work"):
        assert messages.get(timeout=60) == "slow work…"
    assert messages.empty()
    assert threading.active_count() == threads


def test_log_records_go_to_stderr_once_and_without_control_characters(
    torchbft: Torchbft, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    logger = logging.getLogger("torchbft.example")
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(), "handlers", [])
        patch.delenv(console.DEBUG_VARIABLE, raising=False)
        torchbft("--version")
        torchbft("--version")
        logger.info("from a peer: \x1b[2J")
        logger.debug("hidden")
        logging.getLogger("torchbft").setLevel(logging.NOTSET)
    assert capsys.readouterr() == ("", "from a peer: \ufffd[2J\n")


def test_every_argument_and_option_has_help() -> None:
    commands = typer.main.get_command(build()).commands
    parameters = [(name, each) for name, command in commands.items() for each in command.params]
    assert [(name, each.name) for name, each in parameters if not each.help] == []


def test_a_closed_pipe_is_not_an_error() -> None:
    code = "import sys; from torchbft.cli.main import main; sys.exit(main(['--help']))"
    command = f'{sys.executable} -c "{code}" | head -c 1 >/dev/null; exit ${{PIPESTATUS[0]}}'
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    assert done.returncode == 0
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("option", ["--private", "--samples=64"])
def test_the_suggested_call_fits_the_data_mode(torchbft, tmp_path, capsys, option):
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", option).code == 0
    options = TrainingOptions("", None, "", "", 0, 1, train=True)
    train_or_explain(tmp_path / "run.toml", "a", options, as_json=False)
    assert ("private=True" in capsys.readouterr().err) == (option == "--private")


def test_the_suggested_command_keeps_the_task_and_data(torchbft, tmp_path, capsys):
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", "--task", "digits").code == 0
    options = TrainingOptions("my task.py:T", Path("x.safetensors"), "", "", 0, 1, train=False)
    train_or_explain(tmp_path / "run.toml", "a", options, as_json=False)
    assert "--task 'my task.py:T' --data x.safetensors" in capsys.readouterr().err


def test_the_listed_summaries_and_groups_match_the_commands():
    commands = typer.main.get_command(build()).commands
    for name, summary in (item for section in SECTIONS.values() for item in section.items()):
        assert summary == commands[name].help.splitlines()[0]
    options = {
        x.name for name in GROUPED_COMMANDS for x in commands[name].params if x.opts[0][0] == "-"
    }
    assert sorted(" ".join(OPTION_GROUPS.values()).split()) == sorted({"help", *options})


def test_help_imports_no_command():
    code = (
        "import sys, torchbft.cli.main as m; m.main([]); assert 'torchbft.net' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True)


def test_a_directory_stands_for_its_run_file_and_is_suggested(torchbft, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert torchbft("init", "pilot/run.toml", "--name", "a", "--private").code == 0
    assert torchbft("keep", "pilot").code == 0
    for command in ("keep", "leave", "status", "stop", "join", "continue"):
        hint = torchbft(command).err
        assert "such as pilot" in hint
        assert "init" not in hint
