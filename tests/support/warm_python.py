"""A replacement for ``[sys.executable]`` that saves a process the import of torch.

Importing torch takes several times the CPU time that a small run trains for. So a server imports it
once and forks for each command. The command itself is a small client, which passes on its
arguments, environment, directory, open files, network namespace, SIGTERM and SIGINT, and ends as
the forked process does. If the client dies, that process is killed. The nodes and members that a
forked process starts are forked too.

Variables that Python or a library reads at start-up keep the server's values. Use
``sys.executable`` in a test of what an import loads, other signals, process trees or interpreter
shutdown.
"""

import atexit
import ctypes
import fcntl
import functools
import gc
import importlib.util
import itertools
import json
import os
import runpy
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from contextlib import suppress

LIBRARIES = ("torch", "torch._dynamo", "jinja2", "networkx")
WITH_TORCHBFT = (
    *LIBRARIES,
    "tomlkit",
    "typer._adapters",
    "torchbft.cli.join",
    "torchbft.node.driver",
    "torchbft.features.screening.node",
    "torchbft.features.audit.ledger.rules",
    "torchbft.features.credit.ledger.rules",
    "torchbft.features.audit.trainer.extension",
    "torchbft.features.rollouts.trainer.member",
    "torchbft.features.screening.trainer.extension",
    "torchbft.features.gossip.trainer",
    "torchbft.pytorch.session",
    "torchbft.verify.run",
)
GPU_SAFE_MODULES = (*WITH_TORCHBFT, "torch._inductor.compile_fx", "transformers.generation.utils")
"""As much of transformers as a process can import without initializing CUDA."""
WITH_FRAMEWORKS = (*WITH_TORCHBFT, "transformers.trainer", "peft.tuners.lora.bnb", "lightning")
"""Not for a test that downloads a model or has a GPU.

Hugging Face's libraries are imported in offline mode. Their import also initializes CUDA, which a
forked process then cannot use.
"""
MODULE_COMMAND = [sys.executable, "-P", "-m"]
"""How torchbft starts one of its modules."""
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT)
NAMESPACE = "/proc/thread-self/ns/net"
CLONE_NEWNET = 0x40000000
MAX_JOB_BYTES = 1 << 17
MAX_FILES = 32

_ENVIRONMENT = dict(os.environ)  # from before any test patches it
_TURNS = itertools.cycle(range(2))  # two servers, so that a run's members differ in their hash seed


def warm_python(modules=WITH_TORCHBFT, variables=None):
    """Return the start of a command line. Add a script, ``-m`` or ``-c`` to it.

    Each combination of the arguments costs a server, so prefer one that exists.

    Args:
        modules: What the server imports.
        variables: Environment variables that the server starts with. Pass them to the command too.
    """
    if sys.platform != "linux":  # elsewhere, a process that has imported torch must not fork
        return [sys.executable]
    variables = tuple(sorted((variables or {}).items()))
    number = next(_TURNS) if modules == WITH_TORCHBFT and not variables else 0
    return _client_command(_start_server(number, modules, variables))


def shell_environment(directory):
    """Return an environment in which a shell's ``python`` and ``torchbft`` are forked."""
    python = shlex.join(warm_python())
    for name, command in {"python": python, "torchbft": f"{python} -m torchbft.cli.main"}.items():
        (directory / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (directory / name).chmod(0o700)
    return os.environ | {"PATH": f"{directory}{os.pathsep}{os.environ['PATH']}"}


def forking_popen(python):
    """Return a ``Popen`` that starts torchbft's modules with ``python``, from ``warm_python``."""

    class Popen(subprocess.Popen):
        def __init__(self, args, *positional, **options):
            if isinstance(args, list) and args[: len(MODULE_COMMAND)] == MODULE_COMMAND:
                args = [*python, *args[1:]]
            super().__init__(args, *positional, **options)

    return Popen


def _client_command(address):
    return [sys.executable, "-I", "-S", __file__, "run", address]


@functools.cache
def _start_server(number, modules, variables):
    """Start a server that lives as long as this process, and return its address."""
    directory = tempfile.mkdtemp(prefix="warm-")  # without a finalizer, which a fork would run
    address = os.path.join(directory, str(number))
    # Offline, because a test's network namespace cannot reach the hub.
    environment = _ENVIRONMENT | {"HF_HUB_OFFLINE": "1"} | dict(variables)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        # The streams are pipes, or sys.stdout would assume that a command's stream can seek.
        server = subprocess.Popen(
            [sys.executable, "-P", __file__, "serve", str(listener.fileno()), *modules],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            pass_fds=[listener.fileno()], env=environment,
        )  # fmt: skip

    @atexit.register
    def stop():
        with server:
            server.kill()
        shutil.rmtree(directory)

    return address


def _run_client(address, *arguments):
    # The listing includes its own descriptor, which is closed by now.
    listed = os.listdir("/proc/self/fd")
    files = [int(name) for name in listed if os.path.lexists(f"/proc/self/fd/{name}")]
    job = {
        "arguments": arguments,
        "directory": os.getcwd(),
        "environment": dict(os.environ),
        "descriptors": files,
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(address)
        namespace = os.open(NAMESPACE, os.O_RDONLY)
        socket.send_fds(server, [json.dumps(job).encode()], [namespace, *files])
        for file in set(files) - {0, 1, 2}:  # or locks and sockets would outlive the process
            os.close(file)

        def forward(number, _):
            with suppress(OSError):
                server.send(b"%d" % number)

        for number in FORWARDED_SIGNALS:
            signal.signal(number, forward)
        code = int(server.recv(MAX_JOB_BYTES))
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler to reset
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


def preload(modules):
    """Import those of the modules that are installed, in a process that is about to fork."""
    gc.disable()
    for name in filter(importlib.util.find_spec, modules):
        importlib.import_module(name)
    for finalizer in weakref.finalize._registry:
        finalizer.atexit = False  # or each process would unregister torch's operators at its end
    gc.freeze()  # or each process's collector would copy the libraries' pages
    gc.enable()


def _serve(descriptor, *modules):
    preload(modules)
    listener = socket.socket(fileno=int(descriptor))
    subprocess.Popen = forking_popen(_client_command(listener.getsockname()))
    signal.signal(signal.SIGCHLD, _reap_monitors)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:  # until the tests end
        with listener.accept()[0] as client:
            if os.fork() == 0:
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                _monitor(client)


def _reap_monitors(*_):
    """Ignoring SIGCHLD would reap them too, but would not count their CPU time."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _monitor(client):
    """Fork the client's process, and send the client its exit code. Never returns."""
    job, files, _, _ = socket.recv_fds(client, MAX_JOB_BYTES, MAX_FILES)
    pid = os.fork()
    if pid == 0:
        client.close()
        _enter_namespace(files[0])
        _enter(json.loads(job), files[1:])
        os._exit(interpret())
    for file in files:
        os.close(file)

    def follow_client():
        with suppress(OSError):
            while number := client.recv(MAX_JOB_BYTES):
                os.kill(pid, int(number))
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    follower = threading.Thread(target=follow_client)
    follower.start()
    # Reaping the process now would free its PID, which the follower may still signal.
    end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    code = end.si_status if end.si_code == os.CLD_EXITED else -end.si_status
    with suppress(OSError):
        client.send(b"%d" % code)
    follower.join()
    os.waitpid(pid, 0)
    os._exit(0)


def _enter_namespace(namespace):
    """Move to the client's network namespace, if it has another. Only root may."""
    if not os.path.samestat(os.fstat(namespace), os.stat(NAMESPACE)):
        status = ctypes.CDLL(None).setns(namespace, CLONE_NEWNET)
        assert status == 0, "cannot enter the client's network namespace"
    os.close(namespace)


def _enter(job, files):
    """Take over the client's surroundings, and draw new random seeds as a new process would."""
    # A received file may have the number that another one needs, so move them all out of the way.
    first_unused = max(job["descriptors"]) + 1
    copies = [fcntl.fcntl(file, fcntl.F_DUPFD, first_unused) for file in files]
    for file in files:
        os.close(file)
    for descriptor, copy in zip(job["descriptors"], copies, strict=True):
        os.dup2(copy, descriptor)
        os.close(copy)
    os.chdir(job["directory"])
    os.environ.clear()
    os.environ.update(job["environment"])
    sys.stdout.reconfigure(line_buffering="PYTHONUNBUFFERED" in os.environ)
    sys.argv = job["arguments"]
    sys.modules["torch"].default_generator.seed()
    importlib.import_module("numpy.random").seed()


def interpret():
    """Do what ``python`` does with ``sys.argv``, except for its teardown. Return the exit code."""
    code = 0
    try:
        _run_main()
    except SystemExit as stop:
        code = stop.code or 0
        if not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
            code = 1
    except BaseException:  # noqa: BLE001
        sys.excepthook(*sys.exc_info())
        code = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    return code


def _run_main():
    if sys.argv[:2] == ["-P", "-m"]:
        del sys.argv[0]
        runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
    elif sys.argv[0] == "-m":
        sys.path.insert(0, os.getcwd())
        runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
    elif sys.argv[0] == "-c":
        sys.path.insert(0, "")
        exec(sys.argv.pop(1), {"__name__": "__main__"})
    else:
        script = os.path.abspath(sys.argv[0])
        sys.path.insert(0, os.path.dirname(script))
        runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    {"run": _run_client, "serve": _serve}[sys.argv[1]](*sys.argv[2:])
