"""The cost of consensus per round: time by phase, blocks, bytes, and share of the wall time.

    python benchmarks/round.py [--rounds 30] [--json]

Seven peers on loopback train a CNN with 38k parameters at batch size 32, without faults, for H = 1,
20, 50 and 100 inner steps, and for H = 20 with two withholders.

Agreement time is the time between the starts of two rounds, minus the longest training time (and
the longest evaluation) of any peer. It is everything that a single trainer would not spend.
``ratio_to_floor`` divides it by the cost of the same messages without any protocol logic, which
``floor.py`` measures in the same run, with as many blocks as the setting's median round.
"""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

import floor
import torch
from support.arguments import argument_parser
from support.host import Host
from support.measuring import scratch_directory

from torchbft.local.attackers import choose_attackers, install_attack
from torchbft.local.swarm import LocalRun, SwarmPlan, create_local_run, run_swarm
from torchbft.node.telemetry.recorder import CONSENSUS_PHASES
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import load_run_view

TASK = f"{Path(__file__).parent / 'support' / 'cnn.py'}:Cnn"
PEERS, WITHHOLDERS = 7, 2
WARM_UP = 5
"""Initial rounds that are not measured, while connections, caches and timeouts settle."""
SETTINGS = (("H=1", 1, 0), ("H=20", 20, 0), ("H=50", 50, 0), ("H=100", 100, 0))
WITH_WITHHOLDERS = ("H=20, 2 withholders", 20, WITHHOLDERS)
TIMEOUT_SECONDS = 600.0


def measure(name: str, inner_steps: int, withholders: int, **options: Any) -> dict[str, Any]:
    """Measure one run. ``options`` are further fields of ``SwarmPlan``."""
    with scratch_directory() as directory:
        fields = {"task": TASK, "inner_steps": inner_steps, "peers": PEERS, **options}
        local = create_local_run(SwarmPlan(out=directory / "run", **fields))
        attackers = choose_attackers(local.names, withholders, local.plan.seed)
        if attackers:
            install_attack(local, "withholder", attackers, None)
        return {"setting": name, "inner_steps": inner_steps, **follow(local, attackers)}


def follow(local: LocalRun, others: Collection[str]) -> dict[str, Any]:
    """Run to the end and measure all peers except ``others``, which attack or are down."""
    honest = [name for name in local.names if name not in others]
    status, _ = run_swarm(local, honest, seconds=TIMEOUT_SECONDS, quiet=True)
    view = load_run_view(local.plan.out)
    return {"status": status, **figures([view.peers[name] for name in honest])}


def figures(peers: list[PeerView]) -> dict[str, Any]:
    """Return medians over the peers and over the rounds after warm-up that all of them recorded."""
    numbers = set.intersection(*(set(peer.phases) for peer in peers))
    rounds = [n for n in sorted(numbers) if n >= WARM_UP][:-1]
    overhead, wall, training = [], [], []
    for number in rounds:
        totals = [sum(peer.phases[number].values()) for peer in peers]
        longest = max(peer.phases[number].get("train", 0.0) for peer in peers)
        wall.append(statistics.median(totals))
        training.append(longest)
        overhead.append(max(statistics.median(totals) - longest, 0.0))
    phases = {
        phase: 1e3
        * statistics.median(peer.phases[n].get(phase, 0.0) for peer in peers for n in rounds)
        for phase in ("train", "wait", *CONSENSUS_PHASES)
    }
    ended = [peer.rounds[n] for peer in peers for n in rounds if n in peer.rounds]
    blocks = [block.seconds for peer in peers for block in peer.blocks.values() if block.txs]
    return {
        "rounds": len(rounds),
        "agreement_ms_median": 1e3 * statistics.median(overhead),
        "agreement_ms_p90": 1e3 * sorted(overhead)[int(0.9 * (len(overhead) - 1))],
        "training_ms_median": 1e3 * statistics.median(training),
        "share_of_wall": statistics.median(o / w for o, w in zip(overhead, wall, strict=True)),
        "block_ms_median": 1e3 * statistics.median(blocks),
        "blocks_per_round": statistics.mean(r.blocks for r in ended),
        "blocks_median": statistics.median_low(r.blocks for r in ended),
        "phase_ms": phases,
        "sent_control_bytes": statistics.median(r.sent_control for r in ended),
        "received_control_bytes": statistics.median(r.received_control for r in ended),
        "sent_payload_bytes": statistics.median(r.sent_payload for r in ended),
        "received_payload_bytes": statistics.median(r.received_payload for r in ended),
        "payload_bytes": statistics.median(r.payload_bytes for r in ended),
    }


def show(results: list[dict[str, Any]]) -> str:
    """Format the results as a table."""
    head = (
        f"{'setting':<22}{'agreement ms':>14}{'over floor':>12}{'training ms':>13}{'share':>8}"
        f"{'blocks':>8}"
    )
    rows = [
        f"{r['setting']:<22}{r['agreement_ms_median']:>14.1f}{r['ratio_to_floor']:>11.1f}×"
        f"{r['training_ms_median']:>13.1f}"
        f"{r['share_of_wall']:>8.1%}{r['blocks_per_round']:>8.2f}"
        for r in results
    ]
    return "\n".join([head, *rows])


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--codec", default="float32")
    parser.add_argument("--only", default="", help="run one setting, such as H=20")
    args, host = parser.parse_args(), Host()
    settings = [s for s in (*SETTINGS, WITH_WITHHOLDERS) if args.only in ("", s[0])]
    results = [measure(*s, rounds=args.rounds, codec=args.codec) for s in settings]
    counts = sorted({result["blocks_median"] for result in results})
    floors = {blocks: floor.measure(args.rounds, blocks) for blocks in counts}
    for result in results:
        limit = floors[result["blocks_median"]]
        result["ratio_to_floor"] = result["agreement_ms_median"] / limit["round_ms_median"]
    report = {
        **host.report(),
        "torch": torch.__version__,
        "peers": PEERS,
        "seed": 0,
        "codec": args.codec,
        "floor_by_blocks": floors,
        "results": results,
    }
    print(json.dumps(report, indent=2) if args.json else show(results))
    return 0 if all(r["status"] == "finished" for r in results) else 1


if __name__ == "__main__":
    sys.exit(main())
