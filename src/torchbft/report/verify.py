"""Released path of ``torchbft.verify.run``."""

import sys

from torchbft.verify import run

sys.modules[__name__] = run
