"""The thresholds that follow from the number of contributors."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.faults import FaultModel
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
)


@dataclass(frozen=True, slots=True)
class Bounds:
    """The thresholds of a round.

    Attributes:
        f: The number of Byzantine contributors tolerated.
        m_min: The fewest accepted updates with which the round counts.
        error: Why the aggregation rule cannot run with these thresholds. Empty if it can.
    """

    f: int
    m_min: int
    error: str = ""


def bounds(genesis: GenesisConfig, contributors: int) -> Bounds:
    """Return the thresholds of a round with this many contributors.

    A value that the run file sets to its maximum (f = ⌊(n−1)/3⌋, m_min = n − f) follows n. A lower
    one stays as configured, as far as n allows.
    """
    founders = sum(member.contributor for member in genesis.members)
    n = max(contributors, 1)
    max_f = FaultModel(n).f
    f = max_f if genesis.f == FaultModel(founders).f else min(genesis.f, max_f)
    m_min = n - f if genesis.m_min == founders - genesis.f else min(genesis.m_min, n - f)
    needed = _min_inputs(genesis, n, f)
    if needed > n - f:
        return Bounds(f, m_min, f"the rule needs {needed} updates for f={f}, but n - f is {n - f}")
    return Bounds(f, max(m_min, needed))


def _min_inputs(genesis: GenesisConfig, n: int, f: int) -> int:
    """Return the fewest updates with which the aggregation rule tolerates f Byzantine ones.

    The initial n was checked with the run file. Only another n imports the rules, and with them
    torch.
    """
    if not genesis.rule or n == sum(member.contributor for member in genesis.members):
        return 0
    from torchbft.tensors.pipeline import min_updates_by_f

    needs = min_updates_by_f(genesis.rule)
    return needs[f] if f < len(needs) else 0


def feasible_bounds(genesis: GenesisConfig, contributors: int) -> Bounds:
    """Return ``bounds``, with f lowered until the aggregation rule can run.

    Only convictions and the departure of guests can leave too few contributors.
    """
    found, n = bounds(genesis, contributors), max(contributors, 1)
    if not found.error:
        return found
    f = next((f for f in range(found.f, 0, -1) if _min_inputs(genesis, n, f) <= n - f), 0)
    return Bounds(f, n - f)
