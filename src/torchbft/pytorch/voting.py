"""Released path of ``torchbft.inference.redundant``."""

import sys

from torchbft.inference import redundant

sys.modules[__name__] = redundant
