"""Released path of ``torchbft.pytorch.features.loop_step``."""

import sys

from torchbft.pytorch.features import loop_step

sys.modules[__name__] = loop_step
