"""Settings for all tests."""

import gc
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, settings

import thinning
from warm_python import forking_popen, warm_python

SIGNED_PORTS = range(24100, 24440)
DEFAULT_RUN = {*map(Path, Path(__file__).with_name("default-run.txt").read_text().split())}
"""The paths that ``make test`` selects."""

# No test fails because a machine is busy.
settings.register_profile("torchbft", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("torchbft")
os.environ["XDG_DATA_HOME"] = os.devnull  # hides a CometBFT from torchbft install
if "--accelerator" not in sys.argv:  # many tests fork, which a process that has a GPU must not
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")
# Tests that set more threads share the cores with other tests, so a waiting thread must not spin.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")
# A background job ignores SIGINT, and the processes that tests interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Simulations allocate millions of short-lived objects, and hardly any cycles.
gc.set_threshold(20_000)
# A DataLoader's workers fork from a server, so it imports these once for all of them.
multiprocessing.set_forkserver_preload(["pytest", "torch", "torchbft.pytorch.session"])


def _reserve_signed_ports(config: pytest.Config) -> None:
    """Keep ``free_ports`` from handing out the blocks in which stored runs listen."""
    from torchbft.net.ports import FIRST_FREE_PORT, PORTS_PER_PROCESS

    for first in {port - (port - FIRST_FREE_PORT) % PORTS_PER_PROCESS for port in SIGNED_PORTS}:
        held = socket.socket()
        config.add_cleanup(held.close)
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a node may still listen on it
        with suppress(OSError):
            held.bind(("127.0.0.1", first))


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(thinning)
    if find_spec("torchbft"):
        _reserve_signed_ports(config)
    if path := os.environ.get("TEST_CPU_TIMES"):
        from cpu_times import CpuTimes

        config.pluginmanager.register(CpuTimes(path))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    from file_scheduling import FileScheduling

    return FileScheduling(config, log) if config.getvalue("dist") == "loadgroup" else None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests of ``make test``, so that CI does not run them a second time."""
    path = Path(item.nodeid.partition("::")[0])
    if not DEFAULT_RUN.isdisjoint((path, *path.parents)):
        item.add_marker("default_run")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Collect without the garbage collector, which would scan the imports dozens of times."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def _freeze_heap() -> None:
    """Exempt what outlived the earlier modules from garbage collection.

    Libraries and test items are two million objects. Scanning them takes two seconds, in which the
    nodes that run in this process stand still, and every test of ``node_swarm`` ends with a scan.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _keep_heap_frozen() -> Iterator[None]:
    """Keep a local run from undoing ``_freeze_heap``, or the next one would scan the heap."""
    with pytest.MonkeyPatch.context() as patch:
        if find_spec("torchbft"):  # the contract's environment lacks it
            collector = SimpleNamespace(collect=gc.collect, freeze=gc.freeze, unfreeze=lambda: None)
            patch.setattr("torchbft.local.supervisor.gc", collector)
        yield


def pytest_sessionfinish() -> None:
    gc.unfreeze()  # so that pytest's last collection reports the errors of every finalizer


@pytest.fixture
def warm_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the nodes and members that this process starts. See ``warm_python`` for the limits."""
    monkeypatch.setattr(subprocess, "Popen", forking_popen(warm_python()))


@pytest.fixture(scope="session")
def stand_in(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment variables that give a process the stand-in GPU, if this machine can."""
    import stand_in_gpu

    if not stand_in_gpu.IS_SUPPORTED:
        return {}
    return stand_in_gpu.environment(tmp_path_factory.mktemp("stand-in"))
