"""The accelerator of the tests: a simulated one, or with ``--accelerator`` this machine's own."""

import os
from types import ModuleType

import pytest
import torch

import real_device
import simulated_device


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--accelerator", action="store_true", help="use a real CUDA, MPS or XPU device"
    )


@pytest.fixture(scope="session")
def is_simulated(pytestconfig: pytest.Config) -> bool:
    return not pytestconfig.getoption("--accelerator", False)


@pytest.fixture(scope="session")
def device(is_simulated: bool) -> torch.device:
    if is_simulated:
        return simulated_device.install()
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True, warn_only=True)  # audits repeat steps bit for bit
    return real_device.find()


@pytest.fixture(scope="session")
def probes(device: torch.device, is_simulated: bool) -> ModuleType:
    """The module with ``counting`` and ``without_float64`` for the device."""
    return simulated_device if is_simulated else real_device
