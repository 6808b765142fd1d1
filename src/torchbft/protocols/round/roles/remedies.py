"""What operators can do about a halt. Each remedy names its command."""

from __future__ import annotations

from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.outcomes import outcomes
from torchbft.protocols.round.ledger.queries import abstainers
from torchbft.protocols.round.ledger.state import LedgerState

RESTART = "restart the nodes with torchbft join or their training scripts"
START_ANEW = "save the model with torchbft export, and start a new run with torchbft init"
GO_BACK = "go on without them from the last round that you trust: torchbft continue --round NUMBER"
_NAMED = 8


def void_streak_remedy(state: LedgerState) -> str:
    """Return the way out of a series of void rounds."""
    ended = state.rounds[0]
    results = outcomes(ended, attested=bool(ended.revealed), fixed=False)
    failed = {result.peer for result in results}
    if not (ended.reached_reveal or ended.authors("close-commit")):  # the others had no time
        failed = {PeerId(name) for name in abstainers(ended)}
    names = [name for name in jury_of(state, ended).members if name in failed]
    remedy = f"once enough members can train, {RESTART}"
    if not names:
        return remedy
    commands = "; ".join(f"torchbft members run.toml remove {name}" for name in names[:_NAMED])
    return f"{remedy}. To go on without those that failed, each validator first runs: {commands}"
