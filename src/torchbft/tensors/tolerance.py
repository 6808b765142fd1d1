"""Released path of ``torchbft.tensors.verification.tolerance``."""

import sys

from torchbft.tensors.verification import tolerance

sys.modules[__name__] = tolerance
