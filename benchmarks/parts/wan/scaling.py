"""The parts of ``wan.py`` that run in one process: large simulated runs, and the rules' cost.

Shape suffixes: N members, D weights.
"""

from __future__ import annotations

import dataclasses
import itertools
import statistics
import sys
import time
from collections import Counter
from random import Random
from typing import Any

import torch
from msgspec.structs import replace

from torchbft import robust
from torchbft.primitives.ids import PeerId
from torchbft.primitives.incentives import Credit
from torchbft.primitives.runspec import LATEST_VERSION, Aggregation, Audit, Timing
from torchbft.protocols.round.roles.interface import FetchPayload
from torchbft.runfile.runnable import LARGE_RUN_RULE
from torchbft.sim.round.adversaries import ATTACKERS, MALFORMED
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run
from torchbft.sim.runtime.network import Network, NetworkConditions

PAYLOAD_BYTES = 20_000_001
"""Large enough to be relayed. No other message has this size."""
CONDITIONS = NetworkConditions(latency=0.05, bandwidth=1e12)
"""Without a rate limit, because simulated transfers are repeated when they queue."""
ATTACKS = ("equivocator", "withholder", "bad_opener", "double_voter", "root_liar", MALFORMED)
RULES = (LARGE_RUN_RULE, "trimmed_mean")
RULE_COORDINATES = 1 << 17


class CountingNetwork(Network):
    """Counts the payloads, and the bytes of other messages, that each peer sends and is sent."""

    def __init__(self) -> None:
        super().__init__(Random(0), CONDITIONS)
        self.counts: Counter[tuple[PeerId, str]] = Counter()

    def arrivals(self, sender: PeerId, to: PeerId, size: int, now: float) -> list[float]:
        """Count a message. See ``Network.arrivals``."""
        payloads, rest = divmod(size, PAYLOAD_BYTES)  # an aggregate has the size of several
        what, amount = ("control_bytes", size) if rest else ("payloads", payloads)
        self.counts[sender, f"sent_{what}"] += amount
        self.counts[to, f"received_{what}"] += amount
        return super().arrivals(sender, to, size, now)


class SpreadingHarness(RoundHarness):
    """Asks the holders of a payload in random order, which spreads the load as real fetches do."""

    def _fetch(self, peer: PeerId, effect: FetchPayload) -> None:
        holders = tuple(self.random.sample(effect.holders, len(effect.holders)))
        super()._fetch(peer, dataclasses.replace(effect, holders=holders))


def simulate(members: int, validators: int, *, rounds: int, attacked: bool) -> dict[str, Any]:
    """Run the complete protocol. If ``attacked``, f contributors and f validators are Byzantine."""
    cpu, names = time.process_time(), [PeerId(f"peer-{n:03d}") for n in range(members)]
    print(f"simulating {members} contributors...", file=sys.stderr, flush=True)
    run = simulated_run(names, rounds=rounds, version=LATEST_VERSION, validators=validators)
    run = replace(run, timing=replace(run.timing, first_round=120.0))
    voting, f = run.validator_faults.f, run.contributor_faults.f
    faulty = (*names[:voting], *names[validators:][: f - voting]) if attacked else ()
    kinds = dict(zip(faulty, itertools.cycle(ATTACKS)))
    harness = SpreadingHarness(
        run,
        byzantine={name: ATTACKERS[kind](bytes(32), faulty) for name, kind in kinds.items()},
        malformed=[name for name, kind in kinds.items() if kind == MALFORMED],
        trainer=SimulatedTrainer(30.0, payload_bytes=PAYLOAD_BYTES),
    )
    harness.cluster.network = network = CountingNetwork()
    harness.start()
    finished = harness.cluster.run(3600.0, lambda: len(harness.finished) == len(harness.honest))
    result = {
        "members": members,
        "validators": validators,
        "byzantine": len(faulty),
        "finished": finished,
        "one_model": len({harness.models[name].root for name in harness.honest}) == 1,
        "accepted": [len(accepted) for accepted in harness.sets.decided.values()],
        "honest_accepted": [len({*each} - {*faulty}) for each in harness.sets.decided.values()],
        "violations": harness.violations(),
        "simulated_seconds": harness.cluster.clock.now,
    }
    for role, group in (("validator", names[:validators]), ("contributor", names[validators:])):
        if honest := [name for name in group if name not in kinds]:
            result[role] = {
                key: statistics.mean(network.counts[name, key] for name in honest) / rounds
                for way in ("sent", "received")
                for key in (f"{way}_payloads", f"{way}_control_bytes")
            }
    return result | {"cpu_seconds": time.process_time() - cpu}


def light_traffic(members: int, *, is_light: bool, rounds: int = 6) -> dict[str, Any]:
    """Return the mean bytes per round that a member without a vote gets, with audits and credit.

    The optimizer has no state, so an audit needs only the payload.
    """
    names = [PeerId(f"peer-{n:03d}") for n in range(members)]
    print(f"simulating {members} contributors...", file=sys.stderr, flush=True)
    run = replace(
        simulated_run(names, rounds=rounds, version=LATEST_VERSION, validators=4),
        aggregation=Aggregation(aggregate_bits=4) if is_light else Aggregation(),
        timing=Timing(first_round=120.0),
        audit=Audit(rate=0.1, probation=1),
        credit=Credit(),
    )
    harness = SpreadingHarness(run, trainer=SimulatedTrainer(30.0, payload_bytes=PAYLOAD_BYTES))
    harness.cluster.network = network = CountingNetwork()
    harness.start()
    if not harness.cluster.run(3600.0, lambda: len(harness.finished) == members):
        raise RuntimeError(f"the simulated run failed: {harness.halted}")
    payloads, control = (
        statistics.mean(network.counts[name, key] for name in names[4:]) / rounds
        for key in ("received_payloads", "received_control_bytes")
    )
    return {
        "members": members,
        "light": is_light,
        "received_payloads": payloads,
        "received_control_bytes": control,
        "received_bytes": payloads * PAYLOAD_BYTES + control,
        "violations": harness.violations(),
    }


def rule_costs(members: int) -> dict[str, float]:
    """Return each rule's CPU seconds per million coordinates of dense updates, on one thread."""
    updates_ND = torch.randn(members, RULE_COORDINATES, generator=torch.Generator().manual_seed(0))
    costs = {}
    for name in RULES:
        rule, seconds = robust.get(name), []
        for _ in range(3):
            began = time.process_time()
            rule(updates_ND, f=(members - 1) // 3)
            seconds.append(time.process_time() - began)
        costs[name] = min(seconds) * 1e6 / RULE_COORDINATES
    return costs
