"""A side channel through which a demo's omniscient attackers read the round's honest updates.

The oracle is outside the protocol. The honest trainers of a demo write their updates to a directory
(in shared memory if available), one file per round and peer, and attackers wait for those files.
Commit-reveal denies a real attacker this knowledge, so reports state that an oracle was used.

Files hold raw little-endian float32, so nothing is unpickled. They appear by atomic rename.

Shapes: N honest peers, D parameters.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.ids import PeerId

SHARED_MEMORY = Path("/dev/shm")
PREFIX = "torchbft-oracle-"
MIN_WAIT_S = 5.0
"""How long an attacker waits for honest updates, unless its own round took longer. The wait is
bounded because an honest peer may be down."""
POLL_S = 0.002
"""Polling interval. It is far shorter than a round, and a poll costs microseconds."""
ROUNDS_KEPT = 2
"""A publisher deletes its older files; every attacker has finished with them by then."""


class Oracle:
    """One process's handle on the directory that all trainers of a demo share.

    Args:
        folder: The shared directory; see ``create_directory``.
        honest: The peers whose updates ``wait`` expects.
        patience: The minimum number of seconds that ``wait`` waits for a missing update.
        clock: Returns the current time in seconds.
        sleep: Sleeps for the given number of seconds.
    """

    def __init__(
        self,
        folder: Path,
        honest: Iterable[PeerId],
        *,
        patience: float = MIN_WAIT_S,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self.folder = folder
        self.honest = tuple(sorted(honest))
        self._min_wait, self._clock, self._sleep = patience, clock, sleep
        self._round_began = clock()

    def publish(self, round: int, peer: PeerId, update_D: Tensor) -> None:
        """Make an honest update visible to attackers.

        A full disk or a deleted directory does not disturb the caller; attackers then miss the
        update.

        Args:
            round: The round number.
            peer: The update's author.
            update_D: The update (float32, D).
        """
        path = self._path(round, peer)
        draft = path.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError):
            update_D.detach().to("cpu", torch.float32).contiguous().numpy().tofile(draft)
            draft.replace(path)
        self._path(round - ROUNDS_KEPT, peer).unlink(missing_ok=True)

    def wait(self, round: int, size: int) -> Tensor | None:
        """Wait until all honest updates of a round are published or the wait times out.

        Args:
            round: The round number.
            size: The expected length D. Updates of another length are skipped.

        Returns:
            The available updates (float32, N x D) in order of peer id, or None if there are none.
        """
        now = self._clock()
        until = now + max(self._min_wait, now - self._round_began)
        while any(not self._path(round, peer).exists() for peer in self.honest):
            if self._clock() >= until:
                break
            self._sleep(POLL_S)
        self._round_began = self._clock()
        rows = [
            row_D for peer in self.honest if (row_D := self._read(round, peer, size)) is not None
        ]
        return torch.stack(rows) if rows else None

    def close(self) -> None:
        """Delete the directory. Only the process that created it should call this."""
        shutil.rmtree(self.folder, ignore_errors=True)

    def _path(self, round: int, peer: PeerId) -> Path:
        return self.folder / f"{round:010d}.{peer}.f32"

    def _read(self, round: int, peer: PeerId, size: int) -> Tensor | None:
        try:
            values_D = np.fromfile(self._path(round, peer), dtype="<f4")
        except OSError:
            return None
        return torch.from_numpy(values_D) if len(values_D) == size else None


def create_directory() -> Path:
    """Create a private oracle directory for one demo, in shared memory if available.

    Also deletes the directories left behind by processes that no longer run.
    """
    parent = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else Path(tempfile.gettempdir())
    for existing in parent.glob(f"{PREFIX}*-*"):
        if _is_orphan(existing):
            shutil.rmtree(existing, ignore_errors=True)
    return Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-", dir=parent))


def _is_orphan(directory: Path) -> bool:
    """Return whether the process in the directory's name is known to have exited."""
    try:
        os.kill(int(directory.name.removeprefix(PREFIX).partition("-")[0]), 0)
    except ProcessLookupError:
        return True
    except ValueError, OSError:
        return False
    return False
