"""What operators can do about a halt. Each remedy names its command."""

from __future__ import annotations

from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.state import LedgerState

RESTART = "restart the nodes with torchbft join or their training scripts"
START_ANEW = "save the model with torchbft export, and start a new run with torchbft init"
GO_BACK = "go on without them from an earlier round: torchbft continue --round NUMBER"
_NAMED = 8


def void_streak_remedy(state: LedgerState) -> str:
    """Return the way out of a series of void rounds."""
    ended = state.rounds[0]
    heard = {slot.author for slot in ended.slots}
    silent = [name for name in jury_of(state, ended).members if name not in heard]
    remedy = f"once enough members can train, {RESTART}"
    if not silent:
        return remedy
    commands = "; ".join(f"torchbft members run.toml remove {name}" for name in silent[:_NAMED])
    return f"{remedy}. To go on without the silent ones, each validator first runs: {commands}"
