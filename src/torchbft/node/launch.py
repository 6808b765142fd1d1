"""Starts a node: in this process, in a forked child, or as a program of its own."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from torchbft.node.ipc import IpcEndpoint, endpoint_pair, startup_failure
from torchbft.primitives.errors import ConfigError, HaltError, StorageError, TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, load_key, save_key
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.storage.keystore import (
    VOTING_KEY,
    is_erased,
    member_entry,
    oldest_voting_key,
    own_entry,
)
from torchbft.storage.lock import LEAVE_SECONDS

if TYPE_CHECKING:
    from torchbft.node.driver import BuildPeer

KEY_FILES = ("identity.key", VOTING_KEY, "secret.key")
"""In a peer's folder, in the order of the fields of ``PeerKeys``."""

YOUNG_OBJECTS = 50_000
"""Made before a collection looks for cycles among them: some megabytes. With Python's 700 that is
several times a block, for a tenth of a node's processor time."""


@dataclass(frozen=True)
class PeerKeys:
    """A peer's three secrets: who it is, what it votes with, what salts and shares derive from."""

    identity: SigningKey
    voting: SigningKey
    secret: SigningKey

    @staticmethod
    def generate() -> PeerKeys:
        """Fresh keys, nowhere saved."""
        return PeerKeys(*(SigningKey.generate() for _ in KEY_FILES))

    @staticmethod
    def create(folder: Path) -> PeerKeys:
        """Make what is missing of a folder's keys (files of mode 0600), and read all of them."""
        PeerKeys.generate()._save(
            folder, [name for name in KEY_FILES if not (folder / name).exists()]
        )
        return PeerKeys.load(folder)

    @staticmethod
    def load(folder: Path) -> PeerKeys:
        """Read a peer's keys; of voting keys the first not erased. Raises ConfigError."""
        identity, _, secret = (folder / name for name in KEY_FILES)
        return PeerKeys(load_key(identity), oldest_voting_key(folder), load_key(secret))

    def save(self, folder: Path) -> None:
        """Write all three key files. Raises ConfigError rather than overwrite one."""
        self._save(folder, KEY_FILES)

    def _save(self, folder: Path, names: Sequence[str]) -> None:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        keys = dict(zip(KEY_FILES, (self.identity, self.voting, self.secret), strict=True))
        for name in names:
            save_key(folder / name, keys[name])

    def check(self, run: RunSpec, name: str, folder: Path | None = None) -> None:
        """Raise ConfigError unless these are the keys that the roster has under this name. With the
        peer's ``folder`` a member that is admitted during the run is known by its own entry, and
        the voting key of one whose first is erased there by the ledger alone."""
        member = member_entry(run, folder, name) if folder is not None else run.member(name)
        for what, key, listed in (
            ("identity", self.identity, member.identity),
            ("voting", self.voting, member.voting),
        ):
            if what == "voting" and folder is not None and is_erased(folder / VOTING_KEY):
                continue
            if key.public.hex() != listed:
                new = f"torchbft init --name {name if what == 'voting' else 'ANOTHER'}"
                raise ConfigError(
                    f"the {what} key of {name!r} is not the one in the roster",
                    where=str(folder) if folder is not None else f"run file {run.name!r}",
                    hint="use the folder with the keys that were admitted; for new ones:"
                    f" {new}, torchbft request, and have that admitted",
                )


def peer_name(run: RunSpec, folder: Path) -> PeerId:
    """Which member a folder's keys belong to. Raises ConfigError if none."""
    identity = load_key(folder / KEY_FILES[0]).public.hex()
    for member in (*run.members, *own_entry(folder)):
        if member.identity == identity:
            return PeerId(member.name)
    raise ConfigError(
        f"no member of run {run.name!r} has the identity key in {folder}",
        where="run file",
        hint="ask the members to admit it: torchbft request run.toml, then torchbft admit",
    )


def run_node(
    run: RunSpec,
    me: PeerId,
    folder: Path,
    sock: socket.socket | None,
    *,
    keys: PeerKeys | None = None,
    build: BuildPeer | None = None,
    listen: tuple[str, int] | None = None,
    head: str = "",
    metrics_port: int = 0,
) -> int:
    """Run a node in this process until it ends; returns its exit code.

    ``build``: a test switch, see ``driver.BuildPeer``. ``head``: HEIGHT:HASH of a block to trust.
    ``metrics_port``: of ``driver.PeerHost``.
    Imports torch; uses one thread of it.
    """
    import torch

    from torchbft.cometbft.sync.state_sync import parse_head
    from torchbft.node.driver import PeerHost
    from torchbft.protocols.peer import create_peer

    torch.set_num_threads(1)

    async def host(mine: PeerKeys) -> int:
        peer = PeerHost(
            run,
            me,
            folder,
            identity=mine.identity,
            voting=mine.voting,
            secret=mine.secret.seed(),
            link=IpcEndpoint(sock) if sock is not None else None,
            build=build or create_peer,
            listen=listen,
            head=parse_head(head) if head else None,
            metrics_port=metrics_port,
        )
        return await peer.run()

    with _told_to(sock):
        run.check_signed()
        mine = keys or PeerKeys.load(folder)
        mine.check(run, me, folder)
        gc.collect()
        gc.freeze()  # torch's objects live as long as the node: no collection has to walk them
        before = gc.get_threshold()
        gc.set_threshold(YOUNG_OBJECTS)
        try:
            return asyncio.run(host(mine))
        finally:
            gc.unfreeze()  # or libraries complain at the end of what was not collected
            gc.set_threshold(*before)


@contextmanager
def _told_to(sock: socket.socket | None) -> Iterator[None]:
    """What keeps a node from starting is told to its trainer as well."""
    try:
        yield
    except TorchbftError as error:
        with suppress(HaltError):
            if sock is not None:
                IpcEndpoint(sock).send(startup_failure(error))
        raise


def spawn(
    run_path: Path, folder: Path, listen: str = "", head: str = "", metrics_port: int = 0
) -> tuple[IpcEndpoint, subprocess.Popen[bytes]]:
    """Start a node as a program of its own, which writes to ``node.log``. Returns the trainer's end
    of its link and the process."""
    ours, theirs = endpoint_pair()
    descriptor = theirs.socket.fileno()
    command = [sys.executable, "-m", "torchbft.node", str(run_path), str(folder), str(descriptor)]
    try:
        with (folder / "node.log").open("ab") as log:
            process = subprocess.Popen(
                [*command, listen or "-", head or "-", str(metrics_port)],
                pass_fds=[descriptor],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Control-C reaches the trainer, which tells its node
            )
    except OSError as error:
        ours.close()
        raise StorageError(
            f"cannot start the node ({error.strerror})",
            where=str(error.filename or folder),
            hint=f"check that {folder} is a writable directory and that memory is available",
        ) from error
    finally:
        theirs.close()
    return ours, process


def terminate(process: subprocess.Popen[bytes]) -> None:
    """Stop a spawned node and wait for its exit; kills it if it does not stop in time."""
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(LEAVE_SECONDS)
    finally:
        process.kill()
        process.wait()


def main(arguments: list[str]) -> int:
    """``python -m torchbft.node RUN FOLDER [DESCRIPTOR|-] [HOST:PORT|-] [HEAD|-] [METRICS]``."""
    from torchbft.net.ports import parse_address

    run_path, folder = Path(arguments[0]), Path(arguments[1])
    run = load_run(run_path)
    descriptor, address, head, port = (*arguments[2:6], *("-", "-", "-", "0")[len(arguments) - 2 :])
    sock = None if descriptor == "-" else socket.socket(fileno=os.dup(int(descriptor)))
    with _told_to(sock):
        listen = parse_address(address) if address != "-" else None
        me = peer_name(run, folder)
    return run_node(
        run,
        me,
        folder,
        sock,
        listen=listen,
        head="" if head == "-" else head,
        metrics_port=int(port),
    )
