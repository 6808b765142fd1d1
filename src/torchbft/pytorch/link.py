"""Released path of ``torchbft.pytorch.links.base``."""

import sys

from torchbft.pytorch.links import base

sys.modules[__name__] = base
