"""Settings for all tests."""

import os
import sys

from hypothesis import settings

settings.register_profile("torchbft", deadline=None)  # no test fails because a machine is busy
settings.load_profile("torchbft")
os.environ["XDG_DATA_HOME"] = os.devnull  # hides a CometBFT from torchbft install
RECURSION_LIMIT = sys.getrecursionlimit()


def pytest_collection_finish():
    sys.setrecursionlimit(RECURSION_LIMIT)  # a test module that imports eth_account raises it
