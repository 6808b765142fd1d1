"""Released path of ``torchbft.distributed.process_group``."""

import sys

from torchbft.distributed import process_group

sys.modules[__name__] = process_group
