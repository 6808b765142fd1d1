"""From a run file and a peer's folder to a running node."""

from __future__ import annotations

import subprocess
from pathlib import Path

from torchbft.node import launch
from torchbft.node.ipc import IpcEndpoint
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import NodeLink
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.tensors.state import AgreedState

PEERS = "peers"
"""Beside the run file: one folder a peer, with its keys, log and checkpoints."""

_PASS_PATH = 'pass the path of the run file, as in torchbft.join("run.toml", ...)'


def member_directory(run: str | Path | object, folder: str | Path | None, name: str | None) -> Path:
    """The folder of the peer that joins. Raises ConfigError when it is not clear which.

    Given, or ``peers/<name>`` beside the run file, or the only folder there.
    """
    if folder is not None:
        return Path(folder)
    if not isinstance(run, str | Path):
        raise ConfigError(
            "a run without its file needs folder= or link=", where="join", hint=_PASS_PATH
        )
    place = Path(run).resolve().parent / PEERS
    if name is not None:
        return place / name
    found = sorted(path.name for path in place.glob("*") if (path / "identity.key").exists())
    if len(found) != 1:
        raise ConfigError(
            f"{len(found)} peers have keys in {place}" + (f": {', '.join(found)}" if found else ""),
            where="join",
            hint="say which: name=…" if found else "make keys first: torchbft init --name …",
        )
    return place / found[0]


def check_member(run: RunSpec, folder: Path) -> None:
    """Raise ConfigError unless the run is signed and ``folder`` holds the keys of a member."""
    if not folder.is_dir():
        known = sorted(path.parent.name for path in folder.parent.glob("*/identity.key"))
        raise ConfigError(
            f"the member's directory {folder} does not exist",
            where="join",
            hint=(f"members with keys here: {', '.join(known)}; or " if known else "")
            + f"create keys with: torchbft init --name {folder.name}",
        )
    run.check_signed()
    launch.PeerKeys.load(folder).check(run, launch.peer_name(run, folder), folder)


def connect(
    run: str | Path | object,
    folder: Path,
    listen: str = "",
    head: str = "",
    metrics_port: int = 0,
) -> NodeLink:
    """Start the node of ``folder`` for the run file ``run``; returns the trainer's end.

    ``listen``: HOST:PORT, by default the roster's address of this peer. ``head``: HEIGHT:HASH of a
    block of CometBFT's chain to trust, if this peer has no chain. ``metrics_port``: serves
    figures for Prometheus on loopback.
    """
    if not isinstance(run, str | Path):
        raise ConfigError(
            "a node is started from the path of a run file", where="join", hint=_PASS_PATH
        )
    spawned = launch.spawn(Path(run).resolve(), folder.resolve(), listen, head, metrics_port)
    return _SpawnedLink(*spawned)


def stop_node(link: NodeLink) -> None:
    """Leave the run and, if ``connect`` started the link's node, wait until that has exited."""
    link.leave()
    if isinstance(link, _SpawnedLink):
        launch.terminate(link.process)


class _SpawnedLink(ProcessLink):
    """The link to a child process, which is terminated if the trainer leaves before it started."""

    def __init__(self, endpoint: IpcEndpoint, process: subprocess.Popen[bytes]) -> None:
        super().__init__(endpoint)
        self.process, self._joined = process, False

    def start(self, initial: AgreedState) -> AgreedState:
        state = super().start(initial)
        self._joined = True
        return state

    def leave(self) -> None:
        super().leave()
        if not self._joined:
            launch.terminate(self.process)
