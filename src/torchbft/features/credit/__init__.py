"""Credit and stake: score what each update is worth, and keep the members' accounts.

Start with ``ledger/rating.py``. See ``docs/protocol/credit.md``.
"""

from __future__ import annotations

from msgspec import UNSET

from torchbft.features.credit.settings import check_stake
from torchbft.primitives.features import Feature
from torchbft.primitives.formats import Format

CREDIT = Feature(
    "credit",
    "[credit] (--credit)",
    lambda run: run.scoring is not None,
    needs=Format.has_incentives,
    parts={
        "ledger": f"{__name__}.ledger.rules:CREDIT",
        "role": f"{__name__}.role.scorer:Scorer",
        "node": f"{__name__}.node.scores:CreditService",
        "trainer": f"{__name__}.trainer.extension:ScoringExtension",
        "verifier": f"{__name__}.verifier:CreditLog",
        "simulator": f"{__name__}.simulator.part:Scores",
    },
)
STAKE = Feature(
    "stake",
    "[stake] (--stake)",
    lambda run: run.stake is not UNSET,
    needs=Format.has_incentives,
    check=check_stake,
    parts={
        "ledger": f"{__name__}.ledger.rules:STAKE",
        "role": f"{__name__}.role.orders:StakingRole",
        "node": f"{__name__}.node.stake:StakeService",
        "simulator": f"{__name__}.simulator.part:Stakes",
    },
)
