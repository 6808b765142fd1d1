"""Released path of ``torchbft.inference.tensor_parallel.module``."""

import sys

from torchbft.inference.tensor_parallel import module

sys.modules[__name__] = module
