"""Load a peer's keys and start its node, in this process or as a subprocess."""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from torchbft.net.listening import ListenSetting
from torchbft.node.exits import EXIT_FINISHED
from torchbft.node.ipc import IpcEndpoint, endpoint_pair, startup_failure, stopped_while_starting
from torchbft.node.machine_share import MachineShare
from torchbft.primitives.errors import (
    ConfigError,
    HaltError,
    StorageError,
    TorchbftError,
    as_storage_error,
)
from torchbft.primitives.features import Layer
from torchbft.primitives.ids import PeerId
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.trusted_head import parse_head
from torchbft.storage.lock import LEAVE_SECONDS, StartMarker
from torchbft.storage.peer_keys import PeerKeys, peer_name

if TYPE_CHECKING:
    from torchbft.features.gossip.node.host import BuildGossip, GossipHost
    from torchbft.node.driver import BuildPeer

OPEN_FILES = 10_240
"""A validator of 320 members needs up to nine sockets for each, and more for tunnels. The usual
default limit is 1,024, and this is the most that macOS allows."""

GC_THRESHOLD = 50_000
"""Allocations between two collections of the youngest generation, a few megabytes. With Python's
default of 700, the collector runs several times per block and takes a tenth of a node's CPU time.
"""

HOST_PARTS: Layer[type[GossipHost]] = Layer("host")
"""These stand between the trainer and ``PeerHost``, which they start later."""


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
    build_gossip: BuildGossip | None = None,
    ledger_listen: tuple[str, int] | None = None,
) -> int:
    """Run a node in this process until it ends, and return its exit code.

    Imports torch and limits it to one thread, because the node has a pool of its own. ``build``,
    ``listen``, ``ledger_listen`` and ``metrics_port`` are passed to ``PeerHost``.

    Args:
        run: The signed run file.
        me: This member's name.
        folder: The peer directory.
        sock: The socket to the trainer, or None to run without one.
        keys: The peer's keys. Loaded from ``folder`` by default.
        head: ``HEIGHT:HASH`` of a trusted CometBFT block, for state sync.
        build_gossip: Creates the machine of a gossip run.

    Raises:
        TorchbftError: The node cannot start. The trainer is sent the same error.
    """
    import torch

    from torchbft.node.driver import PeerHost
    from torchbft.protocols.peer import create_peer
    from torchbft.tensors.threads import using_threads

    torch.set_num_threads(1)

    async def host(peer_keys: PeerKeys, link: IpcEndpoint | None) -> int:
        peer = PeerHost(
            run,
            me,
            folder,
            identity=peer_keys.identity,
            voting=peer_keys.voting,
            secret=peer_keys.secret.seed(),
            link=link,
            build=build or create_peer,
            listen=listen,
            head=parse_head(head) if head else None,
            metrics_port=metrics_port,
            share=share,
            ledger_listen=ledger_listen,
        )
        return await peer.run()

    async def start(peer_keys: PeerKeys) -> int:
        link = IpcEndpoint(sock) if sock is not None else None
        if not (hosts := HOST_PARTS.parts(run)):
            return await host(peer_keys, link)
        if link is None:
            what = "the node of a gossip run needs a trainer"
            hint = "start it with torchbft join"
            raise ConfigError(what, hint=hint, code="gossip-unsupported")
        options = build_gossip, listen, metrics_port
        return await hosts[0](run, me, folder, peer_keys, link, host, *options).run()

    with _forward_startup_errors(sock):
        run.check_signed()
        peer_keys = keys or PeerKeys.load(folder)
        peer_keys.check(run, me, folder)
        share = MachineShare(LocalSettings.from_environment())
        raise_open_file_limit()
        gc.collect()
        gc.freeze()  # torch's objects live as long as the node, so never scan them
        before = gc.get_threshold()
        gc.set_threshold(GC_THRESHOLD)
        try:
            with closing(share), using_threads(share.threads):
                return asyncio.run(start(peer_keys))
        finally:
            gc.unfreeze()  # or libraries warn at exit about objects that were never collected
            gc.set_threshold(*before)


def raise_open_file_limit() -> None:
    """Raise this process's soft limit to ``OPEN_FILES``, or as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


@contextmanager
def _forward_startup_errors(sock: socket.socket | None) -> Iterator[None]:
    """Send an error that prevents the node from starting to its trainer, and raise it again."""
    try:
        yield
    except (TorchbftError, OSError) as error:
        if isinstance(known := as_storage_error(error) or error, TorchbftError):
            _send_startup_failure(sock, known)
        raise


def _send_startup_failure(sock: socket.socket | None, error: TorchbftError) -> None:
    with suppress(HaltError):
        if sock is not None:
            IpcEndpoint(sock).send(startup_failure(error))


def _exit_on_sigterm(sock: socket.socket | None) -> None:
    """Handle SIGTERM until the node's event loop does. Nothing has been signed by then."""

    def stop(*_: object) -> None:
        _send_startup_failure(sock, stopped_while_starting())
        os._exit(EXIT_FINISHED)  # an exception could be caught by the import that it interrupts

    signal.signal(signal.SIGTERM, stop)


def spawn(
    run_path: Path, folder: Path, listen: str = "", head: str = "", metrics_port: int = 0
) -> tuple[IpcEndpoint, subprocess.Popen[bytes]]:
    """Start a node as a subprocess that writes to ``node.log``.

    Returns:
        The trainer's end of the IPC socket, and the process.

    Raises:
        StorageError: The log cannot be opened or the process cannot be created.
    """
    ours, theirs = endpoint_pair()
    descriptor = theirs.socket.fileno()
    # Without -P, the process that holds the keys would import from the working directory.
    command = [sys.executable, "-P", "-m", "torchbft.node", str(run_path), str(folder)]
    try:
        with (folder / "node.log").open("ab") as log, StartMarker(folder) as marker:
            process = subprocess.Popen(
                [*command, str(descriptor), listen or "-", head or "-", str(metrics_port)],
                pass_fds=[descriptor, *marker.descriptors],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C goes to the trainer, which stops its node
            )
            marker.record(process.pid)
    except OSError as error:
        ours.close()
        raise StorageError(
            f"cannot start the node ({error.strerror})",
            where=str(error.filename or folder),
            hint=f"check that {folder} is a writable directory and that memory is available",
            code="node-spawn-failed",
        ) from error
    finally:
        theirs.close()
    return ours, process


def terminate(process: subprocess.Popen[bytes]) -> None:
    """Stop a spawned node and wait for it to exit. Kill it if it takes too long."""
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(LEAVE_SECONDS)
    finally:
        process.kill()
        process.wait()


def main(arguments: list[str]) -> int:
    """Run a node from command-line arguments, and return its exit code.

    Usage: ``python -P -m torchbft.node RUN DIRECTORY [FD|-] [HOST:PORT|-] [HEAD|-] [METRICS]``,
    where ``FD`` is the file descriptor of the trainer socket, and ``METRICS`` a port.
    """
    run_path = Path(arguments[0])
    folder = Path(arguments[1])
    run = load_run(run_path)
    descriptor, address, head, port = (*arguments[2:6], *("-", "-", "-", "0")[len(arguments) - 2 :])
    sock = None if descriptor == "-" else socket.socket(fileno=os.dup(int(descriptor)))
    _exit_on_sigterm(sock)
    with _forward_startup_errors(sock):
        listen = ListenSetting.parse("" if address == "-" else address)
        me = peer_name(run, folder)
    return run_node(
        run,
        me,
        folder,
        sock,
        listen=listen.node,
        ledger_listen=listen.ledger,
        head="" if head == "-" else head,
        metrics_port=int(port),
    )
