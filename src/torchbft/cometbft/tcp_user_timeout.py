"""Has the kernel give up an engine's connections to members that do not acknowledge anything.

After a cut TCP sends again at twice the interval each time, for a quarter of an hour: a cut of a
minute heals up to a minute late, and meanwhile the engine counts members as connected that it
cannot hear, so that nobody dials them. CometBFT sets no bound to that (its own pings take up to
105 s), so the node sets one on the sockets of its child. It needs the rights of a debugger over the
child, which a process has over its children nearly everywhere but in containers
(docs/engines.md).
Source: RFC 5482; Linux's ``tcp(7)`` and ``pidfd_getfd(2)``.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
from functools import cache
from pathlib import Path

UNHEARD_SECONDS = 10
"""Six attempts to send the same: with a fifth of all packets lost one in a thousand fails."""
PIDFD_GETFD = 438
"""The number of the system call, which Python has no function for."""


def bound_silence(pid: int, seconds: int = UNHEARD_SECONDS) -> int:
    """Have all TCP connections that a child process has now fail once what it sent stays without an
    acknowledgement for so long. How many those were; raises OSError where the system refuses."""
    if sys.platform != "linux":
        return 0
    process, count = os.pidfd_open(pid), 0
    try:
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            if os.readlink(entry).startswith("socket:"):
                with socket.socket(fileno=_shared(process, int(entry.name))) as shared:
                    if shared.proto == socket.IPPROTO_TCP:  # not the one that listens: multipath
                        shared.setsockopt(shared.proto, socket.TCP_USER_TIMEOUT, 1000 * seconds)
                        count += 1
    finally:
        os.close(process)
    return count


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _shared(process: int, number: int) -> int:
    """A descriptor of ours for an open socket of the process. Raises OSError."""
    made = int(_libc().syscall(PIDFD_GETFD, process, number, 0))
    if made < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return made
