"""The built-in features, one directory each. ``ARCHITECTURE.md`` lists the parts of one.

A directory's ``__init__.py`` declares what enables the feature, what it conflicts with, and its
parts. Validation, its messages and ``docs/reference/compatibility.md`` all come from there. Every
process imports these declarations, so they import nothing above ``primitives``.
"""

from torchbft.features.audit import AUDITS, EXACT_AUDITS
from torchbft.features.chain import CHAIN
from torchbft.features.configuration import CONFIGURATION
from torchbft.features.core_settings import CORE_SETTINGS
from torchbft.features.credit import CREDIT, STAKE
from torchbft.features.gossip import GOSSIP, GOSSIP_SCREENING
from torchbft.features.light import LIGHT_MEMBERS
from torchbft.features.metrics import METRICS
from torchbft.features.pacing import ADAPTIVE_STEPS, OVERLAP
from torchbft.features.rollouts import ROLLOUTS
from torchbft.features.screening import SCREENING
from torchbft.features.short_rounds import SHORT_ROUNDS

BUILT_IN = (
    AUDITS,
    ADAPTIVE_STEPS,
    OVERLAP,
    CREDIT,
    STAKE,
    ROLLOUTS,
    LIGHT_MEMBERS,
    SCREENING,
    METRICS,
    CONFIGURATION,
    SHORT_ROUNDS,
    CHAIN,
    GOSSIP,
    GOSSIP_SCREENING,
    EXACT_AUDITS,
    *CORE_SETTINGS,
)
"""The features with a ledger part have this order in a genesis, so it must not change."""
