"""A process of the tests' fork server behaves as a new interpreter does."""

import os
import signal
import subprocess
import sys

import pytest
from parts.wan.network import support_error

from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.mark.parametrize(
    "code",
    [
        "import os, sys; print(sys.argv, os.getcwd(), os.environ['WORD'], input())",
        "raise SystemExit(3)",
        "raise ValueError",
        "import os; os.kill(os.getpid(), 9)",
        "import atexit; atexit.register(print, 'at exit')",
    ],
    ids=["surroundings", "exit", "exception", "kill", "atexit"],
)
def test_output_and_exit_code_are_the_same(code, tmp_path):
    def run(python):
        done = subprocess.run(
            [*python, "-c", code, "argument"],
            cwd=tmp_path, env=os.environ | {"WORD": "word"}, input=b"line", capture_output=True,
        )  # fmt: skip
        return done.returncode, done.stdout

    assert run(warm_python()) == run([sys.executable])


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_the_process_and_closes_its_files(number):
    reader, writer = os.pipe()
    code = f"import os, signal; os.write({writer}, b'up'); signal.pause()"
    command = [*warm_python(), "-c", code]
    with open(reader, "rb") as pipe, subprocess.Popen(command, pass_fds=[writer]) as process:
        os.close(writer)
        assert pipe.read(2) == b"up"
        process.send_signal(number)
        assert pipe.read() == b""
    assert process.returncode == -number


def test_an_interrupt_reaches_the_process():
    code = "import time\ntry: print(flush=True); time.sleep(60)\nexcept KeyboardInterrupt: exit(7)"
    with subprocess.Popen([*warm_python(), "-c", code], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
    assert process.returncode == 7


@pytest.mark.skipif(bool(support_error(nat=False)), reason=support_error(nat=False))
def test_the_process_is_in_the_clients_network_namespace():
    code = "import os; print(os.readlink('/proc/self/ns/net'))"
    own = os.readlink("/proc/self/ns/net")
    command = [*warm_python(), "-c", code]
    assert subprocess.check_output(command, text=True).strip() == own
    assert subprocess.check_output(["unshare", "--net", *command], text=True).strip() != own


def test_processes_draw_different_random_numbers():
    draws = "random.random(), numpy.random.rand(), torch.initial_seed()"
    command = [*warm_python(), "-c", f"import numpy, random, torch; print({draws})"]
    first, second = (subprocess.check_output(command).split() for _ in range(2))
    assert set(first).isdisjoint(second)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the server")
def test_a_members_node_is_forked_too(tmp_path):
    code = (
        "import pathlib; from torchbft.node.launch import spawn;"
        "_, node = spawn(pathlib.Path('missing.toml'), pathlib.Path());"
        "node.wait(); print(*node.args)"
    )
    printed = subprocess.check_output([*warm_python(), "-c", code], cwd=tmp_path, text=True)
    assert "warm_python.py run" in printed
    assert "missing.toml" in (tmp_path / "node.log").read_text()
