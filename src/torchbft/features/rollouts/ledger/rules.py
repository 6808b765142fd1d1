"""Rollouts, as the ledger sees them."""

from __future__ import annotations

from collections.abc import Iterator

from torchbft.features.rollouts.ledger import queries, transition
from torchbft.features.rollouts.ledger.events import ticket_notice
from torchbft.features.rollouts.ledger.records import (
    RolloutSettings,
    RolloutState,
    rollout_features,
)
from torchbft.features.rollouts.ledger.statements import RolloutsMade, RolloutVerdict
from torchbft.protocols.round.ledger.rules import (
    FeatureRules,
    Restriction,
    Right,
    Role,
    feature_statement,
)
from torchbft.protocols.round.ledger.state import LedgerState, extension


def _restrictions(state: LedgerState) -> Iterator[Restriction]:
    now = queries.version(state)
    for one in extension(state, RolloutState).standings:
        if one.suspended_until > now:
            until = f"it gets no tickets until policy version {one.suspended_until}"
            reason = f"a batch of its rollouts was rejected ({one.reason}), so {until}"
            yield Restriction(one.name, Right.WORK, "suspended", reason)
        if one.ignored_until > now:
            reason = "it rejected rollouts that f + 1 learners passed"
            yield Restriction(one.name, Right.JUDGE, "active", reason)


RULES = FeatureRules(
    settings=(RolloutSettings,),
    from_run=rollout_features,
    extensions=(RolloutState,),
    statements={
        RolloutsMade: feature_statement(Role.MEMBER, transition.made_error, transition.apply_made),
        RolloutVerdict: feature_statement(
            Role.CONTRIBUTOR, transition.verdict_error, transition.apply_verdict
        ),
    },
    order=20,
    on_events=transition.on_events,
    restrictions=_restrictions,
    open_rounds=transition.open_rounds,
    has_workers=True,
    notice=ticket_notice,
)
