"""SIGKILL of random peers at random moments, the current leader included, with restart.

``python benchmarks/kill.py [--kills 50] [--peers 7] [--ledger embedded] [--apart 0]`` prints one
JSON object: whether the run went on to its end, all peers came back under their identity with the
same root, nobody signed two things for one slot, nothing that a peer had told as final is missing,
and how long a killed peer took to be back: connected to a quorum again under the embedded ledger;
under ``--ledger cometbft`` to have finalized a block that nobody had when it died. There the
engine, the peer or both are killed, and every third time at whoever is to propose the next block.
Without ``--apart`` more are down at a time than the ledger bears, and then a killed peer waits for
the others as well; with some seconds between two kills it is the return of one alone that is
measured. Exit code 1 if a promise did not hold.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import random
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, get_args

import msgspec

from torchbft.cli.local import LocalRun, SwarmPlan, create_local_run, read_peer_phase, run_swarm
from torchbft.cometbft.genesis import validator_address
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.privval.signer import PRECOMMIT, STEPS, PrivvalSigner
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.node.supervisor import Supervisor
from torchbft.primitives import telemetry as trace
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import EngineName
from torchbft.protocols.cometbft.messages import decode_record
from torchbft.protocols.pbft.messages import Proposal, Timeout, Vote, decode_vote_record
from torchbft.protocols.round.messages import parse
from torchbft.report.run_view import load_run_view
from torchbft.storage.wal import read_log
from torchbft.verify.findings import Verdict
from torchbft.verify.run import verify

GAP_SECONDS = (0.05, 1.2)
"""Between two kills, drawn evenly: from the middle of a block to several blocks."""
RUN_SECONDS = 900.0
SIGNED = "signed.log"
"""In the run's folder: every signature that left a signer, by key and slot."""


class Killer:
    """Kills a running node now and then, and notes whether it led and when it was back."""

    roles: tuple[str, ...] = ("node", "node", "node", "trainer")

    def __init__(self, local: LocalRun, kills: int, seed: int, apart: float) -> None:
        self._local, self.left, self._apart = local, kills, apart
        self._random = random.Random(f"kill/{seed}")
        self._next = time.monotonic() + 3.0
        self._down: dict[PeerId, float] = {}
        self.victims: list[str] = []
        self.leaders = 0
        self.returns: list[float] = []

    def tick(self, running: Supervisor) -> None:
        now = time.monotonic()
        for name, since in list(self._down.items()):
            status = self._status(name)
            if status.get("at", 0.0) > since and len(status.get("connected", ())) >= self._need():
                self.returns.append(time.time() - since)
                del self._down[name]
        if self.left and now >= self._next:
            self._next = now + self._apart + self._random.uniform(*GAP_SECONDS)
            self._kill(running)

    def _need(self) -> int:
        return self._local.run.validator_faults.quorum - 1

    def _status(self, name: str) -> dict[str, Any]:
        try:
            found = msgspec.json.decode((self._local.folder(name) / "status.json").read_bytes())
        except (OSError, msgspec.DecodeError):
            return {}
        return dict(found)

    def _kill(self, running: Supervisor) -> None:
        names = [n for n in self._local.names if read_peer_phase(self._local, n) != "finished"]
        if not names:
            self.left = 0
            return
        leader = self._leader(names)
        name = self._choose(names, leader)
        if not self._strike(running, name, self._random.choice(self.roles)):
            return
        self.left -= 1
        self.victims.append(name)
        self.leaders += leader == name
        self._down[name] = time.time()

    def _choose(self, names: Sequence[PeerId], leader: str) -> PeerId:
        return self._random.choice(names)

    def _leader(self, names: Sequence[PeerId]) -> str:
        """Who leads now, as a random peer sees it."""
        return str(self._status(self._random.choice(names)).get("leader"))

    def _strike(self, running: Supervisor, name: PeerId, role: str) -> bool:
        return running.kill(name, role)


class EngineKiller(Killer):
    """Kills CometBFT, the node above it (with which it dies), or both at once; and notes each
    signature that leaves any signer: peers are forked after ``watch``."""

    roles = ("engine", "node", "both")
    at: list[tuple[str, float]]

    def __init__(self, local: LocalRun, kills: int, seed: int, apart: float) -> None:
        super().__init__(local, kills, seed, apart)
        self.at = []
        self._watch()

    def _watch(self) -> None:
        answer, signed = PrivvalSigner.answer, self._local.plan.out / SIGNED

        def told(signer: PrivvalSigner, request: pb.Message) -> pb.Message:
            given = answer(signer, request)
            with open(signed, "a") as file:
                for one in (
                    given.signed_vote_response.vote,
                    given.signed_proposal_response.proposal,
                ):
                    if one.signature:
                        slot = f"{one.height}/{one.round}/{STEPS[one.type]}"
                        key = signer.state.last.public.hex()
                        file.write(f"{key}/{slot} {one.signature.hex()}\n")
            return given

        PrivvalSigner.answer = told  # type: ignore[method-assign]

    def _leader(self, names: Sequence[PeerId]) -> str:
        """Who is to propose the block in the making; empty where the engine does not answer."""
        folder = self._local.folder(self._random.choice(names)) / HOME_DIRNAME
        rpc = RpcClient(CometBftHome(folder).sockets().rpc, seconds=1.0)
        try:
            told = asyncio.run(rpc.call("consensus_state"))
            address = str(told["round_state"]["proposer"]["address"])
        except (RpcError, KeyError, TypeError):
            return ""
        keys = {validator_address(k.voting.public): n for n, k in self._local.keys.items()}
        return keys.get(address, "")

    def _choose(self, names: Sequence[PeerId], leader: str) -> PeerId:
        wanted = [n for n in names if n == leader and len(self.victims) % 3 == 0]
        return self._random.choice(wanted or names)

    def _strike(self, running: Supervisor, name: PeerId, role: str) -> bool:
        engine = engine_pid(self._local.folder(name) / HOME_DIRNAME)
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
    """The CometBFT that runs in a home folder."""
    wanted = str(home).encode()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                words = (entry / "cmdline").read_bytes().split(b"\0")
                if b"start" in words and wanted in words and b"leash.py" not in words[3:4]:
                    return int(entry.name)
    return None


def blocks_of(local: LocalRun, name: str) -> list[trace.BlockFinalized]:
    found = trace.read_trace(local.folder(name) / "trace.jsonl")
    return [record for record in found if isinstance(record, trace.BlockFinalized)]


def returned(local: LocalRun, killed: Sequence[tuple[str, float]]) -> list[float]:
    """Seconds from each kill to the first block of the killed that nobody had when it died."""
    blocks = {name: blocks_of(local, name) for name in local.names}
    found = []
    for victim, at in killed:
        before = [b.height for told in blocks.values() for b in told if b.at <= at]
        after = [
            b.at for b in blocks[PeerId(victim)] if b.at > at and b.height > max(before, default=0)
        ]
        found += [min(after) - at] if after else []
    return found


def lost(local: LocalRun, verdict: Verdict) -> list[str]:
    """What a peer told as final and the proven ledger does not have. Empty if nothing."""
    held = verdict.checked.get("blocks", 0)
    roots = {each.round: each.root for each in verdict.rounds if not each.void}
    found = []
    for name in local.names:
        found += [f"{name}: block {b.height}" for b in blocks_of(local, name) if b.height > held]
        for record in trace.read_trace(local.folder(name) / "trace.jsonl"):
            if isinstance(record, trace.RoundEnded) and record.root:
                other = roots.get(record.round)
                found += [f"{name}: round {record.round}"] if other != record.root else []
    return found


def engines_signed_twice(local: LocalRun) -> list[str]:
    """Slots for which different signatures left a signer, or stand in the logs of the chain."""
    signed: dict[str, set[str]] = defaultdict(set)
    for line in (local.plan.out / SIGNED).read_text().splitlines():
        slot, _, signature = line.partition(" ")
        signed[slot].add(signature)
    for name in local.names:
        for data in read_log(local.folder(name) / CHAIN_LOG):
            record = decode_record(data)
            keys = {v.address: v.public.hex() for v in record.validators}
            for one in record.commit.signatures:
                if one.signature:
                    place = f"{record.commit.height}/{record.commit.round}/{STEPS[PRECOMMIT]}"
                    signed[f"{keys[one.address]}/{place}"].add(one.signature.hex())
    return [slot for slot, signatures in signed.items() if len(signatures) > 1]


def signed_twice(local: LocalRun) -> list[str]:
    """Slots in which a peer's own logs hold two different signed things. Empty if none."""
    found = engines_signed_twice(local) if local.plan.kind == "cometbft" else []
    for name in local.names:
        votes: dict[object, set[bytes]] = defaultdict(set)
        own = local.folder(name) / "votes.log"
        for record in read_log(own) if own.exists() else ():
            value = decode_vote_record(record)
            vote = value.vote if isinstance(value, Proposal | Timeout) else value
            if isinstance(vote, Vote) and vote.author == name:
                votes[vote.height, vote.slot].add(vote.digest)
        statements: dict[object, set[bytes]] = defaultdict(set)
        for tx in read_log(local.folder(name) / "statements.log"):
            parsed = parse(tx)
            if parsed.statement.author == name:
                statements[parsed.statement.round, parsed.slot].add(parsed.body)
        found += [
            f"{name}: {slot}"
            for slot, said in (*votes.items(), *statements.items())
            if len(said) > 1
        ]
    return found


def run(
    kills: int, peers: int, rounds: int, seed: int, kind: EngineName, apart: float = 0.0
) -> dict[str, Any]:
    folder = Path(tempfile.mkdtemp(prefix="torchbft-kill-"))
    try:
        plan = SwarmPlan(out=folder / "run", peers=peers, rounds=rounds, seed=seed, kind=kind)
        local = create_local_run(plan)
        killer = (EngineKiller if kind == "cometbft" else Killer)(local, kills, seed, apart)
        status, _ = run_swarm(local, local.names, seconds=RUN_SECONDS, quiet=True, tick=killer.tick)
        view, verdict = load_run_view(local.plan.out), verify(local.plan.out)
        roots = {
            p.ended.root for p in view.peers.values() if p.ended and p.ended.status == "finished"
        }
        if isinstance(killer, EngineKiller):
            killer.returns = returned(local, killer.at)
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
            "lost": lost(local, verdict)[:5],
            "rounds_counted": sum(not r.void for r in verdict.rounds),
            "rounds_void": sum(r.void for r in verdict.rounds),
            "named": sorted(a.peer for a in view.accusations() if a.named),
            "return_seconds_median": statistics.median(killer.returns) if killer.returns else None,
            "return_seconds_max": max(killer.returns, default=None),
        }
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--peers", type=int, default=7)
    parser.add_argument("--ledger", choices=get_args(EngineName), default="embedded")
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--apart", type=float, default=0.0, help="seconds between two kills")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    asked = given.kills, given.peers, given.rounds, given.seed, given.ledger, given.apart
    result = run(*asked)
    print(json.dumps(result, indent=2))
    good = (
        result["status"] == "finished"
        and result["roots_equal"]
        and result["ledger_verified"]
        and not result["signed_twice"]
        and not result["lost"]
        and not result["named"]
    )
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
