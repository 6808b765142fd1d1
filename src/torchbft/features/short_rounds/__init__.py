"""Short rounds: a member that would be too late sends the steps that it has taken.

The trainer has no part: its cycle ends a round when the node asks for that. See
``docs/protocol/waits.md``, "Short rounds".
"""

from __future__ import annotations

from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format

SHORT_ROUNDS = Feature(
    "short_rounds",
    "training.short_rounds",
    lambda run: run.training.has_short_rounds,
    needs=Format.has_short_rounds,
    conflicts=(
        Conflict(
            "audits",
            "an audit replays all steps that were assigned when the round opened",
            code="short-rounds-unsupported",
            hint="use training.adaptive_steps instead",
            is_inherent=False,
        ),
        Conflict(
            "rollouts",
            "every learner gets equally many rollouts",
            code="short-rounds-unsupported",
            is_inherent=False,
        ),
        Conflict(
            "gossip",
            "gossip has no window that closes",
            code="short-rounds-unsupported",
            hint="set staleness under [gossip] instead",
        ),
    ),
    parts={
        "ledger": f"{__name__}.ledger:RULES",
        "role": f"{__name__}.role:ShortRoundRole",
        "simulator": f"{__name__}.simulator:ShortRounds",
    },
)
