"""Kill random peers, including the leader, with SIGKILL, and check that the run recovers.

    python benchmarks/kill.py [--kills 50] [--peers 7] [--ledger embedded] [--apart 0]

Prints one JSON object, and exits with 1 unless all of these hold:

- The run finished, and every peer came back with its identity and ended with the same root.
- No peer signed two different messages for one slot.
- Nothing that a peer reported as final is missing from the verified ledger.

It also reports how long a killed peer took to recover. On the embedded ledger, that is until it is
connected to a quorum. With ``--ledger cometbft``, it is until the peer has finalized a block that
no peer had when it was killed. In that mode the engine, the node or both are killed, and every
third kill targets the next proposer.

By default more than f peers can be down at once, so a restarted peer also waits for the others. Set
``--apart`` to a few seconds to measure the recovery of a single peer. Killing stops once a peer has
finished, so a short run reports fewer kills than it was asked for.
"""

from __future__ import annotations

import asyncio
import json
import os
import platform
import random
import signal
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, get_args

from support.arguments import argument_parser
from support.measuring import read_status, scratch_directory, traced_blocks

from torchbft.cometbft.genesis import validator_address
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.privval.signer import PRECOMMIT, STEPS, PrivvalSigner
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.protocol.messages import decode_record
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.local.supervisor import Supervisor
from torchbft.local.swarm import LocalRun, SwarmPlan, create_local_run, read_peer_phase, run_swarm
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import EngineName
from torchbft.protocols.pbft.messages import Proposal, Timeout, Vote, decode_vote_record
from torchbft.protocols.round.ledger.messages import parse
from torchbft.report.run_view import load_run_view
from torchbft.storage.wal import read_log
from torchbft.verify.findings import Verdict
from torchbft.verify.run import verify

GAP_SECONDS = (0.05, 1.2)
"""Range of the uniform delay between kills: from part of a block to several blocks."""
RUN_SECONDS = 900.0
CATCH_UP_SECONDS = 120.0
"""Extra time for a peer that was killed just before the others finished."""
SIGNED = "signed.log"
"""A file in the run's directory with every signature that a signer released, by key and slot."""


class Killer:
    """Kills a node or trainer at random intervals, and records leader kills and recovery times."""

    roles: tuple[str, ...] = ("node", "node", "node", "trainer")

    def __init__(self, local: LocalRun, kills: int, seed: int, apart: float) -> None:
        self._local, self.remaining, self._apart = local, kills, apart
        self._random = random.Random(f"kill/{seed}")
        self._next = time.monotonic() + 3.0
        self._down: dict[PeerId, float] = {}
        self.victims: list[str] = []
        self.leaders = 0
        self.recovery_seconds: list[float] = []

    def tick(self, running: Supervisor) -> None:
        """Record the peers that have recovered, and kill the next one if it is time."""
        now = time.monotonic()
        for name, since in list(self._down.items()):
            status = read_status(self._local.peer_directory(name))
            if (
                status.get("at", 0.0) > since
                and len(status.get("connected", ())) >= self._peers_needed()
            ):
                self.recovery_seconds.append(time.time() - since)
                del self._down[name]
        if self.remaining and now >= self._next:
            self._next = now + self._apart + self._random.uniform(*GAP_SECONDS)
            self._kill(running)

    def _peers_needed(self) -> int:
        return self._local.run.validator_faults.quorum - 1

    def _kill(self, running: Supervisor) -> None:
        names = self._local.names
        if any(read_peer_phase(self._local, name) == "finished" for name in names):
            self.remaining = 0  # or they would all hit the last peer, faster than it can restart
            return
        leader = self._leader(names)
        name = self._choose(names, leader)
        if not self._send_kill(running, name, self._random.choice(self.roles)):
            return
        self.remaining -= 1
        self.victims.append(name)
        self.leaders += leader == name
        self._down[name] = time.time()

    def _choose(self, names: Sequence[PeerId], leader: str) -> PeerId:
        return self._random.choice(names)

    def _leader(self, names: Sequence[PeerId]) -> str:
        """Return the current leader according to a random peer."""
        return str(
            read_status(self._local.peer_directory(self._random.choice(names))).get("leader")
        )

    def _send_kill(self, running: Supervisor, name: PeerId, role: str) -> bool:
        return running.kill(name, role)


class EngineKiller(Killer):
    """Kills CometBFT, its node (which takes the engine down too), or both at once.

    It also logs every signature that a signer releases. The signer is patched here, so the peers
    must be forked after this object is created.
    """

    roles = ("engine", "node", "both")
    at: list[tuple[str, float]]

    def __init__(self, local: LocalRun, kills: int, seed: int, apart: float) -> None:
        super().__init__(local, kills, seed, apart)
        self.at = []
        self._log_signatures()

    def _log_signatures(self) -> None:
        answer, signed = PrivvalSigner.answer, self._local.plan.out / SIGNED

        def logged_answer(signer: PrivvalSigner, request: pb.Message) -> pb.Message:
            response = answer(signer, request)
            with open(signed, "a") as file:
                for one in (
                    response.signed_vote_response.vote,
                    response.signed_proposal_response.proposal,
                ):
                    if one.signature:
                        slot = f"{one.height}/{one.round}/{STEPS[one.type]}"
                        key = signer.state.last.public.hex()
                        file.write(f"{key}/{slot} {one.signature.hex()}\n")
            return response

        PrivvalSigner.answer = logged_answer  # type: ignore[method-assign]

    def _leader(self, names: Sequence[PeerId]) -> str:
        """Return the proposer of the next block, or an empty string if the engine is down."""
        directory = self._local.peer_directory(self._random.choice(names)) / HOME_DIRNAME
        rpc = RpcClient(CometBftHome(directory).sockets().rpc, seconds=1.0)
        try:
            state = asyncio.run(rpc.call("consensus_state"))
            address = str(state["round_state"]["proposer"]["address"])
        except RpcError, KeyError, TypeError:
            return ""
        keys = {validator_address(k.voting.public): n for n, k in self._local.keys.items()}
        return keys.get(address, "")

    def _choose(self, names: Sequence[PeerId], leader: str) -> PeerId:
        wanted = [n for n in names if n == leader and len(self.victims) % 3 == 0]
        return self._random.choice(wanted or names)

    def _send_kill(self, running: Supervisor, name: PeerId, role: str) -> bool:
        engine = engine_pid(self._local.peer_directory(name) / HOME_DIRNAME)
        if role != "node" and engine is None:
            return False
        now = time.time()
        if role != "node" and engine is not None:
            with suppress(ProcessLookupError):
                os.kill(engine, signal.SIGKILL)
        if role != "engine" and not running.kill(name, "node"):
            return False
        self.at.append((name, now))
        return True


def engine_pid(home: Path) -> int | None:
    """Return the pid of the CometBFT process that uses this home directory, or None."""
    wanted = str(home).encode()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                argv = (entry / "cmdline").read_bytes().split(b"\0")
                if b"start" in argv and wanted in argv and b"pdeathsig.py" not in argv[3:4]:
                    return int(entry.name)
    return None


def recovery_times(local: LocalRun, killed: Sequence[tuple[str, float]]) -> list[float]:
    """Return the seconds from each kill until the victim finalized a block that was new to all."""
    blocks = {name: traced_blocks(local.peer_directory(name)) for name in local.names}
    found = []
    for victim, at in killed:
        before = [b.height for traced in blocks.values() for b in traced if b.at <= at]
        after = [
            b.at for b in blocks[PeerId(victim)] if b.at > at and b.height > max(before, default=0)
        ]
        found += [min(after) - at] if after else []
    return found


def lost_results(local: LocalRun, verdict: Verdict) -> list[str]:
    """Return the blocks and roots that a peer reported as final but the verified ledger lacks."""
    height = verdict.checked.get("blocks", 0)
    roots = {each.round: each.root for each in verdict.rounds if not each.void}
    found = []
    for name in local.names:
        found += [
            f"{name}: block {b.height}"
            for b in traced_blocks(local.peer_directory(name))
            if b.height > height
        ]
        for record in telemetry.read_trace(local.peer_directory(name) / "trace.jsonl"):
            if isinstance(record, telemetry.RoundEnded) and record.root:
                other = roots.get(record.round)
                found += [f"{name}: round {record.round}"] if other != record.root else []
    return found


def engines_signed_twice(local: LocalRun) -> list[str]:
    """Return the slots with conflicting signatures, from signers or in the chain's logs."""
    signed: dict[str, set[str]] = defaultdict(set)
    for line in (local.plan.out / SIGNED).read_text().splitlines():
        slot, _, signature = line.partition(" ")
        signed[slot].add(signature)
    for name in local.names:
        for data in read_log(local.peer_directory(name) / CHAIN_LOG):
            record = decode_record(data)
            keys = {v.address: v.public.hex() for v in record.validators}
            for one in record.commit.signatures:
                if one.signature:
                    place = f"{record.commit.height}/{record.commit.round}/{STEPS[PRECOMMIT]}"
                    signed[f"{keys[one.address]}/{place}"].add(one.signature.hex())
    return [slot for slot, signatures in signed.items() if len(signatures) > 1]


def signed_twice(local: LocalRun) -> list[str]:
    """Return the slots in which a peer's own logs hold two different signed messages."""
    found = engines_signed_twice(local) if local.plan.kind == "cometbft" else []
    for name in local.names:
        votes: dict[object, set[bytes]] = defaultdict(set)
        own = local.peer_directory(name) / "votes.log"
        for record in read_log(own) if own.exists() else ():
            value = decode_vote_record(record)
            vote = value.vote if isinstance(value, Proposal | Timeout) else value
            if isinstance(vote, Vote) and vote.author == name:
                votes[vote.height, vote.slot].add(vote.digest)
        statements: dict[object, set[bytes]] = defaultdict(set)
        for tx in read_log(local.peer_directory(name) / "statements.log"):
            parsed = parse(tx)
            if parsed.statement.author == name:
                statements[parsed.statement.round, parsed.slot].add(parsed.body)
        found += [
            f"{name}: {slot}"
            for slot, distinct in (*votes.items(), *statements.items())
            if len(distinct) > 1
        ]
    return found


def run(
    kills: int, peers: int, rounds: int, seed: int, kind: EngineName, apart: float = 0.0
) -> dict[str, Any]:
    """Run a swarm while killing its peers, and return the checks and recovery times."""
    with scratch_directory() as directory:
        plan = SwarmPlan(out=directory / "run", peers=peers, rounds=rounds, seed=seed, kind=kind)
        local = create_local_run(plan)
        local.evaluation_seconds = CATCH_UP_SECONDS
        killer = (EngineKiller if kind == "cometbft" else Killer)(local, kills, seed, apart)
        status, _ = run_swarm(local, local.names, seconds=RUN_SECONDS, quiet=True, tick=killer.tick)
        view, verdict = load_run_view(local.plan.out), verify(local.plan.out)
        roots = {
            p.ended.root for p in view.peers.values() if p.ended and p.ended.status == "finished"
        }
        if isinstance(killer, EngineKiller):
            killer.recovery_seconds = recovery_times(local, killer.at)
        finished = [n for n in local.names if read_peer_phase(local, n) == "finished"]
        return {
            "machine": f"{platform.system()} {platform.machine()}",
            "seed": seed,
            "ledger": kind,
            "peers": peers,
            "kills": len(killer.victims),
            "kills_of_leader": killer.leaders,
            "status": status,
            "finished": len(finished),
            "roots_equal": len(roots) == 1 and len(finished) == peers,
            "ledger_verified": verdict.ok,
            "problems": [f"{p.where}: {p.what}" for p in verdict.problems[:5]],
            "signed_twice": signed_twice(local),
            "lost": lost_results(local, verdict)[:5],
            "rounds_counted": sum(not r.void for r in verdict.rounds),
            "rounds_void": sum(r.void for r in verdict.rounds),
            "named": sorted({fault.peer for fault in verdict.faults if fault.proven}),
            "return_seconds_median": statistics.median(killer.recovery_seconds)
            if killer.recovery_seconds
            else None,
            "return_seconds_max": max(killer.recovery_seconds, default=None),
        }


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argument_parser(__doc__)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--peers", type=int, default=7)
    parser.add_argument("--ledger", choices=get_args(EngineName), default="embedded")
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--apart", type=float, default=0.0, help="seconds between two kills")
    args = parser.parse_args()
    result = run(args.kills, args.peers, args.rounds, args.seed, args.ledger, args.apart)
    print(json.dumps(result, indent=2))
    passed = (
        result["status"] == "finished"
        and result["roots_equal"]
        and result["ledger_verified"]
        and not result["signed_twice"]
        and not result["lost"]
        and not result["named"]
    )
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
