"""Run the device tests in a subprocess, because torch cannot unregister a simulated device.

To run some of them, name their file: ``pytest tests/devices/training_on_device.py``.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from stand_in_gpu import needs_stand_in
from thinning import further


@pytest.mark.slow
def test_rules_attacks_training_and_collectives_run_on_an_accelerator() -> None:
    command = [sys.executable, "-m", "pytest", *sorted(Path(__file__).parent.glob("*on_device.py"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs_stand_in
@pytest.mark.parametrize("name", ["on_stand_in.py", "memory_on_stand_in.py"])
@pytest.mark.parametrize("cases", ["usual", further("further")])  # the subprocess selects them
def test_cudas_own_code_runs_on_the_stand_in(stand_in, name, cases) -> None:
    command = [sys.executable, "-m", "pytest", Path(__file__).with_name(name)]
    env = os.environ | stand_in
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=env)
    assert done.returncode == 0, done.stdout + done.stderr
