"""Released path of ``torchbft.pytorch.features.rl.task``."""

import sys

from torchbft.pytorch.features.rl import task
from torchbft.pytorch.features.rl.task import Task as Task  # for type checkers

sys.modules[__name__] = task
