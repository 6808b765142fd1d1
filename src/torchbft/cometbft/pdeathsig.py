"""Exec wrapper that kills a program when its parent exits.

::

    python -I -S pdeathsig.py PARENT_PID PROGRAM ARGUMENT...

On Linux it sets ``PR_SET_PDEATHSIG``, which survives exec. Elsewhere it stays alive as a watcher.
It runs as a standalone script, because it must start quickly and because a multithreaded process
cannot safely run code between fork and exec.
"""

import os
import signal
import subprocess
import sys
import time

PR_SET_PDEATHSIG = 1
POLL_SECONDS = 0.5
"""How long a program can outlive its parent on systems other than Linux."""


def main(parent: int, command: list[str]) -> int:
    """Replace this process with ``command``. Returns an exit code only if it could not exec."""
    if sys.platform != "linux":
        return watch(parent, command)
    import ctypes

    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # the parent died before prctl took effect
        return 1
    os.execv(command[0], command)


def watch(parent: int, command: list[str]) -> int:
    """Run ``command`` as a child, kill it if our parent exits, and return its exit code."""
    with subprocess.Popen(command) as child:
        signal.signal(signal.SIGTERM, lambda *_: child.terminate())
        while child.poll() is None:
            if os.getppid() != parent:
                child.kill()
            time.sleep(POLL_SECONDS)
        return child.returncode


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
