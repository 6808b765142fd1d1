"""Fixtures that run the command line in this process."""

import json
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import typer.main

from run_directories import attacked, away, copied, proven  # noqa: F401
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives import console

# typer would inspect every command again in each of the hundreds of calls of main().
typer.main.get_command = cache(typer.main.get_command)


@dataclass(frozen=True)
class CommandResult:
    """The exit code, stdout and stderr of a command."""

    code: int
    out: str
    err: str

    @property
    def data(self) -> Any:
        return json.loads(self.out)

    def assert_error(self, error_code: str, *values: object, exit_code: int = 2) -> None:
        """Assert a clean failure with this error code, whose message mentions all ``values``."""
        assert (self.code, self.out) == (exit_code, ""), self.err
        assert re.findall(r"(?m)^error: .+ \[([a-z0-9-]+)\]$", self.err) == [error_code], self.err
        assert "Traceback" not in self.err
        assert [value for value in values if str(value) not in self.err] == [], self.err


Torchbft = Callable[..., CommandResult]


@pytest.fixture
def torchbft(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Torchbft:
    """Run a command, as in ``torchbft("init", "--name", "a")``."""
    monkeypatch.setattr(console, "SLOW_SECONDS", 3600.0)  # these messages depend on the machine

    def run(*arguments: object) -> CommandResult:
        capsys.readouterr()
        code = main([str(argument) for argument in arguments])
        captured = capsys.readouterr()
        return CommandResult(int(code), captured.out, captured.err)

    return run


def create_members(torchbft: Torchbft, root: Path, count: int) -> None:
    first, *others = (root / f"lab-{index}" / "run.toml" for index in range(count))
    for file, port in zip((first, *others), free_ports(count), strict=True):
        file.parent.mkdir()
        if file != first:
            shutil.copy(first, file)
        options = ("--samples", 64) if file == first else ()
        created = torchbft("init", file, "--name", file.parent.name, "--port", port, *options)
        assert created.code == 0
        if file != first:
            request = torchbft("request", file, "--json").data["request"]
            assert torchbft("admit", first, request).code == 0
    for file in others:
        shutil.copy(first, file)
        assert torchbft("admit", file).code == 0
    assert torchbft("admit", first, *others).code == 0


@pytest.fixture(scope="session")
def member_templates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Cache of the ``members`` fixture, with one subdirectory per member count."""
    return tmp_path_factory.mktemp("members")


@pytest.fixture
def members(
    torchbft: Torchbft, tmp_path: Path, member_templates: Path
) -> Callable[[int], list[Path]]:
    """``members(n)`` returns the run files of n members. The first has everyone's signature."""

    def make(count: int) -> list[Path]:
        template = member_templates / str(count)
        if not template.exists():
            template.mkdir()
            create_members(torchbft, template, count)
        shutil.copytree(template, tmp_path, dirs_exist_ok=True)
        return [tmp_path / f"lab-{index}" / "run.toml" for index in range(count)]

    return make
