"""Agree on what decides a model's function besides its tensors, and sign it.

See ``docs/protocol/configuration.md``.
"""

from __future__ import annotations

from torchbft.primitives.features import Feature
from torchbft.primitives.formats import Format

CONFIGURATION = Feature(
    "configuration",
    "a signed model configuration",
    lambda run: run.format.signs_configuration,
    needs=Format.signs_configuration,
    parts={
        "ledger": f"{__name__}.ledger.rules:RULES",
        "role": f"{__name__}.role:ConfigurationRole",
        "node": f"{__name__}.node:ConfigurationService",
        "verifier": f"{__name__}.verifier.log:ConfigurationLog",
        "simulator": f"{__name__}.simulator:SimulatedConfigurations",
    },
)
