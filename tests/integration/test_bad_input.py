"""``torchbft join`` with bad input: one error and one hint, no data lost, no process left."""

from __future__ import annotations

import shutil
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
import torch

from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives.runspec import RunSpec, Training, dump_run, new_member
from torchbft.pytorch.tasks import digits
from torchbft.signing.task_pin import pin_task
from torchbft.storage.lock import lock_holder
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.wal import AppendLog

NAMES = ("bank-a", "bank-b", "clinic-c", "clinic-d")

SECONDS, PAUSE = 60.0, 0.05
"""Time limit and polling interval of the wait for a failed node to exit."""

pytestmark = [
    pytest.mark.integration,
    pytest.mark.xdist_group("swarms"),
    pytest.mark.usefixtures("warm_children"),
]


@dataclass
class MemberSetup:
    """One member's run directory, with the signed run file and its own keys."""

    directory: Path
    keys: dict[str, PeerKeys]
    run: RunSpec

    @property
    def run_file(self) -> Path:
        return self.directory / "run.toml"

    @property
    def peer(self) -> Path:
        return self.directory / "peers" / "bank-a"

    def write(self, run: RunSpec) -> None:
        """Replace the run file with ``run``, signed by all members."""
        for name, keys in self.keys.items():
            run = run.signed(name, keys.identity)
        self.run_file.write_text(dump_run(run))


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> MemberSetup:
    directory = tmp_path_factory.mktemp("original")
    keys = {name: PeerKeys.create(directory / "all" / name) for name in NAMES}

    members = tuple(
        new_member(name, own.identity, own.voting, port=port)
        for (name, own), port in zip(keys.items(), free_ports(len(keys)), strict=True)
    )
    unsigned = RunSpec(name="bad", seed="44" * 32, members=members, training=Training(rounds=2))
    setup = MemberSetup(directory, keys, pin_task(unsigned, "digits"))
    shutil.copytree(directory / "all" / "bank-a", setup.peer)
    setup.write(setup.run)
    return setup


@pytest.fixture
def setup(original: MemberSetup, tmp_path: Path) -> Iterator[MemberSetup]:
    shutil.copytree(original.directory, tmp_path / "own")
    threads = torch.get_num_threads()
    copy = MemberSetup(tmp_path / "own", original.keys, original.run)
    yield copy
    torch.set_num_threads(threads)
    end = time.monotonic() + SECONDS
    while lock_holder(copy.peer) is not None:
        assert time.monotonic() < end, "a node was left behind"
        time.sleep(PAUSE)


Rejected = Callable[..., str]


@pytest.fixture
def rejected(setup: MemberSetup, capsys: pytest.CaptureFixture[str]) -> Rejected:
    """``rejected(code, *options)`` asserts that join fails with this code, and returns stderr."""

    def join(code: str, *options: object, exit_code: int = 2) -> str:
        capsys.readouterr()
        assert main(["join", str(setup.run_file), *map(str, options)]) == exit_code
        captured = capsys.readouterr()
        assert captured.out == ""
        lines = captured.err.splitlines()
        assert [line.startswith("error: ") for line in lines].count(True) == 1, captured.err
        assert [line.startswith("hint: ") for line in lines].count(True) == 1, captured.err
        assert f" [{code}]\n" in captured.err
        assert "Traceback" not in captured.err
        return captured.err

    return join


def test_an_edited_run_file_is_rejected(setup: MemberSetup, rejected: Rejected) -> None:
    text = setup.run_file.read_text()
    setup.run_file.write_text(text.replace("rounds = 2", "rounds = 3"))
    stderr = rejected("not-signed")
    assert "0 of the 3" in stderr
    assert not (setup.peer / "status.json").exists(), "nothing was started"


def test_a_modified_task_is_rejected(setup: MemberSetup, rejected: Rejected) -> None:
    source = Path(digits.__file__).read_text()
    other = setup.directory / "task.py"
    other.write_text(source.replace("class Digits", "# my own\nclass Digits"))
    stderr = rejected("task-digest-mismatch", "--task", f"{other}:Digits")
    assert str(other) in stderr
    assert not (setup.peer / "status.json").exists()


@pytest.mark.slow
def test_a_different_dataset_is_rejected(setup: MemberSetup, rejected: Rejected) -> None:
    data = msgspec.structs.replace(setup.run.data, digest="ab" * 32)
    setup.write(msgspec.structs.replace(setup.run, data=data, signatures=()))
    stderr = rejected("dataset-digest-mismatch")
    assert "abababab" in stderr


def test_a_non_member_is_rejected(setup: MemberSetup, rejected: Rejected) -> None:
    PeerKeys.create(setup.directory / "peers" / "eve")
    stderr = rejected("unknown-member", "--name", "eve")
    assert "'eve'" in stderr
    assert "torchbft request" in stderr


def test_a_members_name_with_other_keys_is_rejected(setup: MemberSetup, rejected: Rejected) -> None:
    shutil.rmtree(setup.peer)
    PeerKeys.create(setup.peer)
    stderr = rejected("key-not-in-roster")
    assert f"{setup.peer}: " in stderr
    assert "'bank-a'" in stderr


def test_an_occupied_port_is_reported(setup: MemberSetup, rejected: Rejected) -> None:
    port = setup.run.member("bank-a").port
    with socket.create_server(("127.0.0.1", port)):
        stderr = rejected("port-in-use")
    assert f"127.0.0.1:{port}: " in stderr
    assert "--listen" in stderr


@pytest.mark.slow
def test_a_corrupt_log_is_reported_and_not_truncated(
    setup: MemberSetup, rejected: Rejected
) -> None:
    path = setup.peer / "blocks.log"
    log = AppendLog(path)
    for index in range(4):
        log.append(bytes([index]) * 50)
    log.sync()
    log.close()
    intact = path.read_bytes()
    at = 120
    path.write_bytes(intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :])
    stderr = rejected("corrupt-log", exit_code=4)
    assert f"{path}: " in stderr
    assert "at byte " in stderr
    assert path.stat().st_size == len(intact)
