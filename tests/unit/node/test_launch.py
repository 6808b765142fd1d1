"""Loading a peer's keys, and starting its node in this process or as a subprocess."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from checks import raises
from node_swarm import LocalSwarm, Trainee, honest
from torchbft.node import launch
from torchbft.node.exits import EXIT_FINISHED, EXIT_REJECTED
from torchbft.node.ipc import EndRun, IpcEndpoint, endpoint_pair
from torchbft.node.launch import run_node
from torchbft.primitives.errors import ConfigError, StorageError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec, Training, dump_run
from torchbft.storage.lock import DirectoryLock, lock_holder
from torchbft.storage.peer_keys import PeerKeys, peer_name
from warm_python import warm_python

A, B = PeerId("peer-a"), PeerId("peer-b")
LIMIT = 60.0


@pytest.fixture
def swarm(tmp_path: Path) -> LocalSwarm:
    return LocalSwarm(tmp_path, count=1, rounds=2)


@pytest.fixture
def link() -> Iterator[tuple[IpcEndpoint, IpcEndpoint]]:
    node, trainer = endpoint_pair()
    trainer.socket.settimeout(LIMIT)
    yield node, trainer
    node.close()
    trainer.close()


def end_message(trainer: IpcEndpoint) -> EndRun:
    delivery = trainer.receive()
    assert delivery is not None
    assert isinstance(delivery.message, EndRun)
    return delivery.message


def test_keys_are_fresh_private_and_never_overwritten(tmp_path: Path) -> None:
    keys = PeerKeys.create(tmp_path / "a")
    publics = {key.public for key in (keys.identity, keys.voting, keys.secret)}
    assert len(publics) == 3
    for path in (tmp_path / "a").iterdir():
        assert path.stat().st_mode & 0o777 == 0o600
    (tmp_path / "a" / "voting.key").unlink()
    again = PeerKeys.create(tmp_path / "a")
    assert again.identity.public == keys.identity.public
    assert again.secret.public == keys.secret.public
    assert again.voting.public != keys.voting.public
    with raises(ConfigError, "key-exists"):
        keys.save(tmp_path / "a")
    assert PeerKeys.load(tmp_path / "a").voting.public == again.voting.public
    assert keys.identity.seed().hex() not in repr(keys)


def test_keys_must_match_the_roster(swarm: LocalSwarm, tmp_path: Path) -> None:
    swarm.keys[A].check(swarm.run, A)
    other = PeerKeys.create(tmp_path / "other")
    for mixed, what in (
        (PeerKeys(other.identity, swarm.keys[A].voting, other.secret), "identity"),
        (PeerKeys(swarm.keys[A].identity, other.voting, other.secret), "voting"),
    ):
        with raises(ConfigError, "key-not-in-roster") as caught:
            mixed.check(swarm.run, A)
        assert f"{what} key of 'peer-a'" in str(caught.value)
    with raises(ConfigError, "unknown-member"):
        other.check(swarm.run, "peer-z")


def test_a_directory_belongs_to_the_member_with_its_identity_key(
    swarm: LocalSwarm, tmp_path: Path
) -> None:
    assert peer_name(swarm.run, tmp_path / A) == A
    PeerKeys.create(tmp_path / "outsider")
    with raises(ConfigError, "key-not-in-roster") as caught:
        peer_name(swarm.run, tmp_path / "outsider")
    assert "torchbft request" in caught.value.hint


def edited(run: RunSpec) -> RunSpec:
    return msgspec.structs.replace(run, training=Training(rounds=99))


@pytest.mark.parametrize("fault", ["edited", "keys", "folder"])
def test_a_startup_error_is_raised_and_sent_to_the_trainer(
    swarm: LocalSwarm, tmp_path: Path, link: tuple[IpcEndpoint, IpcEndpoint], fault: str
) -> None:
    node, trainer = link
    run, folder = swarm.run, tmp_path / A
    if fault == "edited":
        run = edited(run)
    if fault == "keys":
        folder = tmp_path / "other"
        PeerKeys.create(folder)
    lock = DirectoryLock(folder) if fault == "folder" else None
    with pytest.raises((ConfigError, StorageError)) as caught:
        run_node(run, A, folder, node.socket)
    if lock is not None:
        lock.release()
    message = end_message(trainer)
    assert message.status == ("storage" if fault == "folder" else "refused")
    assert (message.reason, message.hint) == (str(caught.value), caught.value.hint)
    assert message.hint
    assert not (folder / "votes.log").exists(), "nothing was started"


def test_a_node_runs_in_this_process_until_its_end(
    swarm: LocalSwarm, tmp_path: Path, link: tuple[IpcEndpoint, IpcEndpoint], monkeypatch: Any
) -> None:
    monkeypatch.setattr("torchbft.node.shutdown.LINGER_SECONDS", 0.1)
    node, trainer = link
    Trainee(A, trainer, honest).start()
    code = run_node(
        swarm.run, A, tmp_path / A, node.socket, listen=("127.0.0.1", swarm.run.member(A).port)
    )
    assert code == EXIT_FINISHED
    assert swarm.phase(A) == "finished"
    assert lock_holder(tmp_path / A) is None


@pytest.mark.slow
def test_a_spawned_node_writes_its_log_and_stops_on_sigterm(
    swarm: LocalSwarm, tmp_path: Path
) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text(dump_run(swarm.run))
    endpoint, process = launch.spawn(run_file, tmp_path / A)
    trainee = Trainee(A, endpoint, honest)
    trainee.start()
    try:
        asyncio.run(swarm.until(lambda: swarm.phase(A) == "finished"))
        assert lock_holder(tmp_path / A) == process.pid
        process.terminate()  # or it would linger for lagging peers
        assert process.wait(LIMIT) == EXIT_FINISHED
    finally:
        process.kill()
        process.wait()
    assert lock_holder(tmp_path / A) is None
    assert "ERROR" not in (tmp_path / A / "node.log").read_text()


@pytest.mark.slow
def test_the_node_program_logs_a_startup_error_with_its_hint(
    swarm: LocalSwarm, tmp_path: Path
) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text(dump_run(edited(swarm.run)))
    command = [*warm_python(), "-m", "torchbft.node", str(run_file), str(tmp_path / A)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == EXIT_REJECTED
    error, hint = done.stderr.splitlines()
    assert "ERROR run file 'swarm': " in error
    assert hint.startswith("  hint: ")
