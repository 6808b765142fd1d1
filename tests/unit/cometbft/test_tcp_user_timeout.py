"""The bound on how long an engine's connections wait for who does not answer."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import closing

import pytest

from torchbft.cometbft.tcp_user_timeout import UNHEARD_SECONDS, bound_silence

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="a system call of Linux")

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


def test_every_tcp_connection_of_a_child_is_bounded_and_nothing_else() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        command = [sys.executable, "-c", CHILD, str(server.getsockname()[1])]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as child:
            assert child.stdin is not None
            assert child.stdout is not None
            assert child.stdout.readline() == "connected\n"
            try:
                count = bound_silence(child.pid)
            except PermissionError as error:
                pytest.skip(f"no rights over a child's sockets here: {error}")
            print(file=child.stdin, flush=True)
            assert child.stdout.readline().split() == [str(1000 * UNHEARD_SECONDS)] * 2
    assert count == 3, "both ends of its connection with itself among them"


def test_a_process_that_is_gone_is_an_os_error() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as child:
        child.wait()
    with pytest.raises(OSError, match="No such process"):
        bound_silence(child.pid)
