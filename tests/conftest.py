"""Settings for all tests."""

from hypothesis import settings

settings.register_profile("torchbft", deadline=None)  # no test fails because a machine is busy
settings.load_profile("torchbft")
