"""Find a member's directory and start its node."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from torchbft.node import launch
from torchbft.node.ipc import IpcEndpoint
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.site_metrics import RoundMetrics, SiteReport
from torchbft.primitives.telemetry import Evaluated, TraceWriter
from torchbft.pytorch.links.base import NodeLink
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.links.termination import TerminationWatch
from torchbft.runfile.runnable import check_runnable, check_trains
from torchbft.storage.metrics_file import MetricsReader, append_record
from torchbft.storage.peer_keys import PeerKeys, peer_name
from torchbft.tensors.state import AgreedState

PEERS = "peers"
"""Directory beside the run file that holds each member's keys, logs and checkpoints."""


def member_directory(run: str | Path | object, folder: str | Path | None, name: str | None) -> Path:
    """Return ``folder``, else ``peers/<name>`` beside the run file, else the only member there.

    Raises:
        ConfigError: ``run`` is not a path, or ``peers`` does not hold exactly one member's keys.
    """
    if folder is not None:
        return Path(folder)
    peers = _run_path(run).parent / PEERS
    if name is not None:
        return peers / name
    names = _members_with_keys(peers)
    if len(names) != 1:
        raise ConfigError(
            f"expected the keys of one member in {peers}, found {', '.join(names) or 'none'}",
            where="join",
            hint="choose one with name=..." if names else "create keys: torchbft init --name NAME",
            code="ambiguous-member",
        )
    return peers / names[0]


def check_member(run: RunSpec, folder: Path) -> None:
    """Raise ConfigError unless the run is signed and valid, and ``folder`` has a member's keys."""
    if not folder.is_dir():
        known = _members_with_keys(folder.parent)
        raise ConfigError(
            f"the member's directory {folder} does not exist",
            where="join",
            hint=(f"members with keys here: {', '.join(known)}; or " if known else "")
            + f"create keys with: torchbft init --name {folder.name}",
            code="missing-member-directory",
        )
    run.check_signed()
    check_trains(run)
    check_runnable(run)
    PeerKeys.load(folder).check(run, peer_name(run, folder), folder)


def connect(
    run: str | Path | object,
    folder: Path,
    listen: str = "",
    head: str = "",
    metrics_port: int = 0,
) -> NodeLink:
    """Start a member's node in a child process, and return the link to it.

    Args:
        run: Path of the run file.
        folder: The member's directory.
        listen: HOST:PORT to listen on; by default the member's address in the run file.
        head: HEIGHT:HASH of a CometBFT block to trust, if this member has no chain yet.
        metrics_port: Loopback port for Prometheus metrics; 0 disables them.

    Raises:
        ConfigError: ``run`` is not a path.
    """
    spawned = launch.spawn(_run_path(run), folder.resolve(), listen, head, metrics_port)
    return _SpawnedLink(*spawned, folder.resolve() / "trace.jsonl")


def stop_node(link: NodeLink) -> None:
    """Leave the run and, if ``connect`` started the link's node, wait until that has exited."""
    link.leave()
    if isinstance(link, _SpawnedLink):
        launch.terminate(link.process)


def _run_path(run: object) -> Path:
    if not isinstance(run, str | Path):
        raise ConfigError(
            f"starting a node needs the path of a run file, got a {type(run).__name__}",
            where="join",
            hint='pass the path, as in torchbft.join("run.toml", ...), or a running node as link=',
            code="run-file-required",
        )
    return Path(run).resolve()


def _members_with_keys(peers: Path) -> list[str]:
    return sorted(path.parent.name for path in peers.glob("*/identity.key"))


class _SpawnedLink(ProcessLink):
    """The link to a child process, which is terminated if the trainer leaves before it started."""

    def __init__(
        self, endpoint: IpcEndpoint, process: subprocess.Popen[bytes], trace: Path
    ) -> None:
        super().__init__(endpoint)
        self.process, self._joined, self._trace = process, False, trace
        self._metrics = MetricsReader()
        self._termination = TerminationWatch(process.terminate)

    def await_reply(self, is_interrupted: Callable[[], bool]) -> bool:
        with self._termination.waiting():
            return super().await_reply(is_interrupted)

    def start(self, initial: AgreedState) -> AgreedState:
        state = super().start(initial)
        self._joined = True
        return state

    def report(
        self,
        round: int,
        loss: float,
        accuracy: float | None,
        train_loss: float | None,
        seconds: float = 0.0,
    ) -> None:
        """The last evaluation can outlast the link or the node. It is then appended from here."""
        if not self._left and self.process.poll() is None:
            super().report(round, loss, accuracy, train_loss, seconds)
            return
        with suppress(OSError), closing(TraceWriter(self._trace)) as trace:
            trace.write(Evaluated(round, loss, accuracy, train_loss, at=time.time()))

    def report_metrics(
        self, round: int, values: dict[str, float | None], samples: int, *, is_public: bool
    ) -> None:
        if not self._left and self.process.poll() is None:
            super().report_metrics(round, values, samples, is_public=is_public)
            return
        folder = self._trace.parent
        append_record(folder, SiteReport(round, folder.name, values, samples))

    def known_metrics(self) -> Mapping[int, RoundMetrics]:
        return self._metrics.refresh(self._trace.parent)

    def leave(self) -> None:
        self._termination.close()
        super().leave()
        if not self._joined:
            launch.terminate(self.process)
