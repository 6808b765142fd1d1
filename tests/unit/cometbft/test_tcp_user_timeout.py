"""Setting ``TCP_USER_TIMEOUT`` on a child process's connections."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import closing

import pytest

from torchbft.cometbft.tcp_user_timeout import USER_TIMEOUT_SECONDS, set_child_tcp_user_timeout

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs pidfd_getfd")

CHILD = """
import socket, sys
dialled = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
local, other = socket.socketpair()
with socket.create_server(("127.0.0.1", 0)) as server:
    host = socket.create_connection(server.getsockname())
    accepted, _ = server.accept()
print("connected", flush=True)
sys.stdin.readline()
option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
print(*(each.getsockopt(*option) for each in (dialled, accepted)), flush=True)
"""


def test_every_tcp_connection_of_a_child_gets_the_timeout() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        command = [sys.executable, "-c", CHILD, str(server.getsockname()[1])]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as child:
            assert child.stdin is not None
            assert child.stdout is not None
            assert child.stdout.readline() == "connected\n"
            try:
                count = set_child_tcp_user_timeout(child.pid)
            except PermissionError as error:
                pytest.skip(f"no ptrace permission over a child: {error}")
            print(file=child.stdin, flush=True)
            assert child.stdout.readline().split() == [str(1000 * USER_TIMEOUT_SECONDS)] * 2
    assert count == 3, "including both ends of its connection to itself"


def test_an_exited_process_raises() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as child:
        child.wait()
    with pytest.raises(ProcessLookupError):
        set_child_tcp_user_timeout(child.pid)
