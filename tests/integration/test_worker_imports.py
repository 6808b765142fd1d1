"""A DataLoader's workers import the script, as Python starts them by default."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SCRIPT = """
import torch, torchbft
from torchbft.pytorch.solo import SoloNode, local_run

class Points(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.full((4,), index / 64)

if CONDITION:
    run = local_run(training={"rounds": 2, "inner_steps": 2}, data={"samples": 64})
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
    for x in swarm.batches(Points(), num_workers=1):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    print(swarm.over.status)
"""


def run_script(directory, condition):
    (directory / "train.py").write_text(SCRIPT.replace("CONDITION", condition))
    command = [sys.executable, "train.py"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300)


def test_a_guarded_script_trains_with_workers(tmp_path):
    done = run_script(tmp_path, '__name__ == "__main__"')
    assert done.stdout.split() == ["finished"], done.stderr


def test_a_worker_that_joins_again_names_the_missing_guard(tmp_path):
    done = run_script(tmp_path, "True")
    assert done.returncode
    assert 'under if __name__ == "__main__"' in done.stderr


TASK = """
import torch

class Points(torch.utils.data.Dataset):
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return index

def read():
    return [int(x) for x in torch.utils.data.DataLoader(Points(), num_workers=1)]
"""


def test_the_workers_of_a_task_file_find_its_classes(tmp_path):
    code = (
        "import pathlib; from torchbft.pytorch.task import import_source;"
        f" print(import_source(pathlib.Path('task.py'), {TASK.encode()!r}).read())"
    )
    command = [sys.executable, "-c", code]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=300) == "[0, 1]\n"
