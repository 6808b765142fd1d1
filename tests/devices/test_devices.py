"""Run the device tests in a subprocess, because torch cannot unregister a simulated device.

To run some of them, name their file: ``pytest tests/devices/training_on_device.py``.
"""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_rules_attacks_training_and_collectives_run_on_an_accelerator() -> None:
    command = [sys.executable, "-m", "pytest", *sorted(Path(__file__).parent.glob("*on_device.py"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
