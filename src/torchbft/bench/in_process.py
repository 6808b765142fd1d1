"""The two halves of a round without nodes, for experiments that train their members in turn."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch
from torchbft.pytorch.links.base import RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch, hooked_batch
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import outer_optimizer_for, rounding_for
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update


def train_round(
    work: LocalRound,
    step: TrainBatch,
    start: RoundStart,
    batches: Iterable[Batch],
    hook: TrainerHook | None = None,
) -> None:
    """Begin a member's round, and train its batches. An attacker's ``hook`` may alter them."""
    work.begin(start)
    for index, batch in enumerate(batches):
        step(hooked_batch(batch, hook), round=start.round, index=index, base=start.state.inner_step)
        work.batch_done()


def next_state(
    run: RunSpec,
    state: AgreedState,
    updates: Sequence[tuple[PeerId, Update | PayloadReader]],
    rule: Rule,
    f: int,
    steps: Mapping[str, int] | None = None,
) -> AgreedState:
    """Return the state after a round with these updates, and each member's steps if they differ."""
    inner_step = state.inner_step + run.training.inner_steps
    digests = state.membership_digest, state.credit_digest
    weights = run.aggregation.member_weights or {}
    fields = LedgerFields(state.round + 1, inner_step, 0, 0, *digests, steps or {}, weights)
    outer, rounding = outer_optimizer_for(run), rounding_for(run)
    return advance(state, updates, rule=rule, f=f, outer=outer, ledger=fields, rounding=rounding)[0]
