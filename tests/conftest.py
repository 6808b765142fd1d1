"""Settings for all tests."""

import gc
import os
import signal
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

# No test fails because a machine is busy.
settings.register_profile("torchbft", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("torchbft")
os.environ["XDG_DATA_HOME"] = os.devnull  # hides a CometBFT from torchbft install
if "--accelerator" not in sys.argv:  # many tests fork, which a process that has a GPU must not
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "")
# A background job ignores SIGINT, and the processes that tests interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    if path := os.environ.get("TEST_CPU_TIMES"):
        from cpu_times import CpuTimes

        config.pluginmanager.register(CpuTimes(path))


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


def pytest_sessionfinish() -> None:
    gc.unfreeze()  # so that pytest's last collection reports the errors of every finalizer


@pytest.fixture(scope="session")
def stand_in(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment variables that give a process the stand-in GPU, if this machine can."""
    import stand_in_gpu

    if not stand_in_gpu.IS_SUPPORTED:
        return {}
    return stand_in_gpu.environment(tmp_path_factory.mktemp("stand-in"))
