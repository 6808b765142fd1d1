"""Simulate a public run whose guests come and go, and count its void rounds. Nobody intervenes.

    python benchmarks/churn.py
    python benchmarks/churn.py --version 4    # halts

The guests apply in four waves. Three in five vanish without a word, one gives up its seat, and one
pauses first. The first wave stays until all of it counts, and then vanishes at once.

There are four founders with the public preset's features. Guests of the later waves stay for 20
rounds on average after their probation.
"""

from __future__ import annotations

import argparse
import json
import sys
from random import Random

from msgspec.structs import replace
from support.arguments import argument_parser

from torchbft.cli.run_options import PRESETS
from torchbft.features.credit.simulator.churn import Churn, Visit
from torchbft.primitives.incentives import default_tables
from torchbft.primitives.runspec import LATEST_VERSION, Aggregation, Audit, RunSpec
from torchbft.primitives.screening import Screening
from torchbft.protocols.round.ledger import application
from torchbft.sim.round.harness import RoundHarness, simulated_run

FOUNDERS = ("a", "b", "c", "d")
WAVES = 4
ROUND_SECONDS = 3600.0
"""A round that takes longer in virtual time ends the simulation."""


def public_run(rounds: int, version: int) -> RunSpec:
    """Return a run with the public preset's features."""
    run = simulated_run(FOUNDERS, rounds=rounds, version=version)
    preset = PRESETS["public"]
    return replace(
        run,
        training=replace(run.training, overlap=True, adaptive_steps=True),
        aggregation=Aggregation(rule=preset["rule"], aggregate_bits=4),
        audit=Audit(rate=preset["audit_rate"]),
        screening=Screening(),
        **default_tables(credit=True, stake=True, public=True),
    )


def share_transitions() -> None:
    """Apply each block once for all peers, since every new guest replays the whole ledger."""
    apply_block = application.apply_block
    known = {}

    def apply_once(state, txs, checks):
        key = state.digest(), tuple(txs)
        if key not in known:
            known[key] = apply_block(state, txs, checks)
        return known[key]

    application.apply_block = apply_once


def simulate(given: argparse.Namespace) -> dict[str, object]:
    """Run to the end or to a halt."""
    random = Random(given.seed)
    guests = [f"guest-{index:02d}" for index in range(given.guests)]
    visits = {
        name: Visit.draw(random, index % WAVES * given.rounds // WAVES, given.stay)
        for index, name in enumerate(guests)
    }
    first_wave = guests[::WAVES]
    visits |= dict.fromkeys(first_wave, Visit(0, given.rounds))
    harness = RoundHarness(public_run(given.rounds, given.version), seed=given.seed, joiners=guests)
    churn = Churn(harness, visits)
    harness.start()
    vanished_in = None
    number = 0

    def has_next_round() -> bool:
        return harness.state.current.number > number

    while harness.cluster.run(ROUND_SECONDS, has_next_round):
        number = harness.state.current.number
        if vanished_in is None and {*first_wave} <= {*churn.counted[number]}:
            vanished_in = number
            for name in churn.counted[number]:
                churn.vanish(name)
        if number % 50 == 0:
            print(f"round {number}: {len(churn.counted[number])} guests count", file=sys.stderr)
    return {
        "finished": {*FOUNDERS} <= harness.finished,
        "rounds_counted": len(harness.roots.roots),
        "void_rounds": sorted(harness.sets.void),
        "rounds_with_guests": sum(map(bool, churn.counted.values())),
        "guests_that_counted": len(set().union(*churn.counted.values())),
        "most_at_once": max(map(len, churn.counted.values())),
        "all_vanished_in": vanished_in,
        "halts": harness.halted,
        "violations": harness.violations(),
    }


def main() -> None:
    """Print the result."""
    parser = argument_parser(__doc__)
    parser.add_argument("--guests", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=1000)
    parser.add_argument("--stay", type=float, default=20.0, help="mean rounds after the probation")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--version", type=int, default=LATEST_VERSION)
    given = parser.parse_args()
    share_transitions()
    print(json.dumps(simulate(given), indent=None if given.json else 2))


if __name__ == "__main__":
    main()
