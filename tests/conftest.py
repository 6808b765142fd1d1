"""Settings for all tests."""

import os

from hypothesis import settings

settings.register_profile("torchbft", deadline=None)  # no test fails because a machine is busy
settings.load_profile("torchbft")
os.environ["XDG_DATA_HOME"] = os.devnull  # hides a CometBFT from torchbft install
