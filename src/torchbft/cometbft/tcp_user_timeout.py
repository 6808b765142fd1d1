"""Sets ``TCP_USER_TIMEOUT`` on CometBFT's sockets, so that network partitions heal quickly.

During a partition, TCP retransmits with exponential backoff for about 15 minutes. A partition of
one minute then heals up to a minute late, and meanwhile CometBFT considers the unreachable peers
connected and does not redial them. CometBFT sets no timeout itself, and its pings take up to 105 s,
so the node sets one on its child's sockets.

That needs ptrace permission over the child, which containers often deny (see
docs/guides/cometbft.md). References: RFC 5482, ``tcp(7)`` and ``pidfd_getfd(2)``.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
from functools import cache
from pathlib import Path

USER_TIMEOUT_SECONDS = 10
"""Allows six transmissions. With 20% packet loss, about one segment in a thousand fails them all.
"""
PIDFD_OPEN, PIDFD_GETFD = 434, 438
"""System call numbers. Python has no wrapper for the second, and conda's none for either."""


def set_child_tcp_user_timeout(pid: int, seconds: int = USER_TIMEOUT_SECONDS) -> int:
    """Set the timeout on all current TCP connections of a child process, and return their number.

    Raises:
        OSError: Access was denied, or the process or a socket is gone.
    """
    if sys.platform != "linux":
        return 0
    pidfd, count = open_pidfd(pid), 0
    try:
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            if os.readlink(entry).startswith("socket:"):
                with socket.socket(fileno=_call(PIDFD_GETFD, pidfd, int(entry.name), 0)) as shared:
                    if shared.proto == socket.IPPROTO_TCP:  # the listener uses MPTCP
                        shared.setsockopt(shared.proto, socket.TCP_USER_TIMEOUT, 1000 * seconds)
                        count += 1
    finally:
        os.close(pidfd)
    return count


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def open_pidfd(pid: int) -> int:
    """Return a descriptor of a process, on Linux. Raises OSError."""
    return _call(PIDFD_OPEN, pid, 0)


def _call(number: int, *arguments: int) -> int:
    """Make a system call that returns a descriptor. Raises OSError."""
    descriptor = int(_libc().syscall(number, *arguments))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
