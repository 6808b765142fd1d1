"""torchbft needs no call that only Linux has, and rejects Windows clearly."""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import linux_only
import torchbft
from thinning import further
from torchbft.cli.main import main
from torchbft.cometbft.binary import find_binary
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError

SOURCE = Path(torchbft.__file__).parent
SECONDS = 600.0
CLI = ("-m", "torchbft.cli.main")


def unguarded_calls(source: str) -> set[str]:
    """Return the Linux-only names that a module uses without testing for them or for Linux."""
    if 'sys.platform != "linux"' in source:
        return set()
    used = re.findall(rf"\b({'|'.join(linux_only.LINUX_ONLY)})\.(\w+)", source)
    return {
        name
        for module, name in used
        if re.fullmatch(linux_only.LINUX_ONLY[module], name)
        and f'attr({module}, "{"memfd_create" if name.startswith("MFD_") else name}"' not in source
    }


def test_every_linux_only_name_is_guarded() -> None:
    found = {path: unguarded_calls(path.read_text()) for path in SOURCE.rglob("*.py")}
    assert {path: names for path, names in found.items() if names} == {}
    assert unguarded_calls("os.fdatasync(os.open(path))") == {"fdatasync"}


def test_files_are_synced_in_one_place() -> None:
    """On macOS, ``os.fsync`` is not durable."""
    callers = [path.name for path in SOURCE.rglob("*.py") if "os.fsync" in path.read_text()]
    assert callers == ["filesync.py"]


@pytest.mark.parametrize("arguments", [["--help"], ["init", "--name", "a"]])
def test_a_command_on_windows_names_the_remedy(arguments: list[str], tmp_path: Path) -> None:
    code = (
        "import sys; import torchbft.cli.main as cli; sys.platform = 'win32';"
        " assert not {'torchbft.storage', 'torchbft.net'} & set(sys.modules); sys.exit(cli.main())"
    )
    command = [sys.executable, "-c", code, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 2, done.stderr
    assert "[unsupported-platform]" in done.stderr
    assert "WSL" in done.stderr


@pytest.mark.parametrize("package", ["storage", "net"])
def test_the_library_rejects_windows_before_an_import_fails(
    package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        with pytest.raises(ConfigError) as caught:
            runpy.run_path(str(SOURCE / package / "__init__.py"))
    assert caught.value.code == "unsupported-platform"


def without_linux(folder: Path, *arguments: object) -> str:
    """Run Python in ``folder``. It and its children lack the Linux-only calls."""
    (folder / "sitecustomize.py").write_text("import linux_only\nlinux_only.remove()\n")
    path = [folder, Path(linux_only.__file__).parent, SOURCE.parent]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))}
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=folder, env=environment, timeout=SECONDS
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def test_the_calls_are_really_removed(tmp_path: Path) -> None:
    code = "import os; print(hasattr(os, 'fdatasync'), os.path.exists('/proc/self'))"
    assert without_linux(tmp_path, "-c", code).split() == ["False", "False"]


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
@pytest.mark.parametrize("ledger", [further("embedded"), "cometbft"])
def test_a_local_run_finishes_without_linux_calls(ledger: str, tmp_path: Path) -> None:
    if ledger == "cometbft":
        try:
            find_binary()
        except ConfigError as error:
            pytest.skip(str(error))
    options = ("--peers", 2, "--rounds", 2, "--ledger", ledger, "--out", "run", "--json")
    result = json.loads(without_linux(tmp_path, *CLI, "up", *options))
    assert (result["status"], result["rounds_counted"]) == ("finished", 2)
    assert result["ledger_verified"]


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_a_member_joins_without_linux_calls(tmp_path: Path) -> None:
    options = ("--name", "a", "--task", "digits", "--rounds", 2, "--port", free_ports(1)[0])
    assert main(["init", str(tmp_path / "run.toml"), *map(str, options)]) == 0
    assert json.loads(without_linux(tmp_path, *CLI, "join", "--json"))["status"] == "finished"
