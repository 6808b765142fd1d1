"""Assignments of unequal size, and assignments that are drawn a round in advance.

A contributor declares with a ``Pace`` statement how many steps it can take in a round, at most the
run file's. Its assignments then hold that many steps' samples. Samples that were handed out without
being accepted are split and handed out again first, so each is still used once per pass.

With private data there is nothing to assign, and a slice with ``samples == 0`` only says where the
member continues in its own data, and for how long.
With overlap, samples are assigned a round in advance, so a pace takes effect one round later.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from msgspec.structs import replace

from torchbft.features.pacing.ledger.records import Paces, PaceSettings
from torchbft.features.pacing.ledger.statements import Pace
from torchbft.protocols.round.ledger.assignment import (
    Assignment,
    Slice,
    draw_order,
    sample_count,
    take_samples,
)
from torchbft.protocols.round.ledger.events import Event
from torchbft.protocols.round.ledger.rules import Assignments
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
    LedgerState,
    RoundState,
    extension,
    feature,
    with_extension,
)


def full_steps(genesis: GenesisConfig, settings: PaceSettings) -> int:
    """Return the run file's ``inner_steps``."""
    return genesis.samples_per_slice // settings.step_samples


def steps_of(genesis: GenesisConfig, current: RoundState) -> dict[str, int]:
    """Return each contributor's steps in a round, or nothing unless the run adapts them."""
    settings = feature(genesis, PaceSettings)
    if settings is None or not settings.adaptive:
        return {}
    return {name: sample_count(own) // settings.step_samples for name, own in current.assignments}


def upcoming_assignment(state: LedgerState, name: str) -> Assignment:
    """Return a member's assignment in the next round. It is empty without overlap."""
    return dict(extension(state, Paces).upcoming).get(name, ())


def pace_error(pace: Pace, state: LedgerState) -> str | None:
    """Return why a declaration is invalid, or None."""
    settings = feature(state, PaceSettings)
    if settings is None or not settings.adaptive:
        return "the run file does not enable adaptive_steps"
    most = full_steps(state.genesis, settings)
    return None if 1 <= pace.steps <= most else f"steps must be between 1 and {most}"


def apply_pace(pace: Pace, state: LedgerState) -> tuple[LedgerState, list[Event]]:
    """Use a declaration for every assignment that is drawn from now on."""
    paces, settings = extension(state, Paces), feature(state, PaceSettings)
    assert settings is not None, "pace_error has passed"
    declared = dict(paces.declared) | {pace.author: pace.steps}
    if pace.steps == full_steps(state.genesis, settings):
        del declared[pace.author]
    return with_extension(state, replace(paces, declared=tuple(sorted(declared.items())))), []


def assign_paced(state: LedgerState, names: Sequence[str]) -> tuple[LedgerState, Assignments]:
    """Assign the samples of a round that is opening and, with overlap, of the one after it."""
    paces, genesis, settings = extension(state, Paces), state.genesis, feature(state, PaceSettings)
    assert settings is not None, "the run has unequal steps or overlap"
    declared = {name: steps for name, steps in paces.declared if name in names}
    reserved = {name: own for name, own in paces.upcoming if name in names}
    unused = (*state.requeue, *(own for name, own in paces.upcoming if name not in reserved))
    queue = deque(part for own in unused for part in own if genesis.assigned)
    cursor, read, most = state.cursor, dict(paces.read), full_steps(genesis, settings)

    def draw(name: str, beacon: bytes) -> Assignment:
        nonlocal cursor
        size = declared.get(name, most) * settings.step_samples
        if not genesis.assigned:
            read[name] = read.get(name, 0) + size
            return (Slice(bytes(32), 0, 0, read[name] - size, size),)
        again = _take_queued(queue, size)
        missing = size - sample_count(again)
        new, cursor = take_samples(cursor, missing, genesis.samples, beacon, genesis.run_id)
        return again + new

    now, later, _ = state.beacons
    current = {name: reserved.get(name) or draw(name, now) for name in draw_order(names, now)}
    ahead = draw_order(names, later) if settings.overlap else []
    upcoming = {name: draw(name, later) for name in ahead}
    paces = Paces(
        tuple(declared.items()), tuple(sorted(read.items())), tuple(sorted(upcoming.items()))
    )
    state = replace(state, cursor=cursor, requeue=tuple((part,) for part in queue))
    return with_extension(state, paces), tuple(sorted(current.items()))


def _take_queued(queue: deque[Slice], size: int) -> Assignment:
    """Remove up to ``size`` samples from the front of the queue, splitting the last slice."""
    taken = []
    while queue and size:
        part = queue.popleft()
        if part.count > size:
            queue.appendleft(replace(part, start=part.start + size, count=part.count - size))
            part = replace(part, count=size)
        taken.append(part)
        size -= part.count
    return tuple(taken)
