"""Fixtures that write run directories.

``make_run`` writes synthetic traces of five honest peers, a withholder and a poisoner. The other
fixtures write the real logs, payloads and checkpoints of a simulated run.
"""

import math
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
import torch

from cometbft_chain import ChainBuilder
from torchbft.attacks import registry
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.cometbft.genesis import chain_genesis
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.primitives.digests import payload_root, sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, Ledger, RunSpec, Task, Training, dump_run, new_member
from torchbft.primitives.telemetry import (
    Accused,
    BlockFinalized,
    Evaluated,
    Exclusion,
    PhaseTimed,
    Record,
    RoundEnded,
    RunEnded,
    RunStarted,
    TraceWriter,
)
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import PbftPeer, create_application
from torchbft.protocols.round.ledger.state import RoundPhase as LedgerPhase
from torchbft.protocols.round.roles import interface
from torchbft.sim.runtime.cluster import Cluster, Records
from torchbft.sim.runtime.network import Network, NetworkConditions
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.wal import AppendLog
from torchbft.tensors.advance import advance
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update
from torchbft.verify.replay import fields_after

NAMES = tuple(f"peer-{letter}" for letter in "abcdefg")
WITHHOLDER, POISONER = "peer-c", "peer-f"
STARTED_AT = 1_800_000_000.0
PHASES = {
    "train": 0.3,
    "wait": 0.03,
    "commit": 0.02,
    "reveal": 0.015,
    "decide": 0.02,
    "aggregate": 0.01,
}
NAN = "holds values that are not finite"


def make_spec(names: tuple[str, ...] = NAMES, *, rounds: int = 20, signers: int = 5) -> RunSpec:
    keys = {name: SigningKey.derive(bytes(32), name) for name in names}
    voting = {name: SigningKey.derive(bytes(32), name + "/voting") for name in names}
    spec = RunSpec(
        name="digits",
        version=LATEST_VERSION,
        seed="11" * 32,
        members=tuple(new_member(name, keys[name], voting[name]) for name in sorted(names)),
        training=Training(rounds=rounds, inner_steps=20),
    )
    for name in sorted(names)[:signers]:
        spec = spec.signed(name, keys[name])
    return spec


def started(peer: str) -> RunStarted:
    return RunStarted(
        at=STARTED_AT, peer=peer, run_id="ab" * 32, name="digits", members=NAMES, validators=7,
        contributors=7, f=2, quorum=5, rule="arc+nnm+trimmed_mean", codec="float32",
        engine="embedded", inner_steps=20, batch_size=32, encrypted=True, parameters=38_282,
        machine="two cores", versions={"torchbft": "0.1.0"},
    )  # fmt: skip


def outcome(number: int) -> tuple[tuple[str, ...], tuple[Exclusion, ...], dict[str, float]]:
    """The withholder never reveals. The poisoner is down-weighted, or sends NaN every 4th round."""
    refusals = [Exclusion(WITHHOLDER, "unopened", "committed, did not open")]
    if number % 4 == 3:
        refusals.append(Exclusion(POISONER, "malformed", NAN, "f+1 signed observations"))
    excluded = {refusal.peer for refusal in refusals}
    accepted = tuple(name for name in NAMES if name not in excluded)
    honest = [name for name in accepted if name != POISONER]
    weights = {name: 0.98 / len(honest) for name in honest}
    weights |= {POISONER: 0.02} if POISONER in accepted else {}
    return accepted, tuple(refusals), weights


def round_records(peer: str, number: int, *, void: bool = False) -> list[Record]:
    at, skew = STARTED_AT + 0.4 * (number + 1), 1 + 0.05 * NAMES.index(peer)
    accepted, refusals, weights = outcome(number)
    records: list[Record] = [
        PhaseTimed(at=at, round=number, name=name, seconds=length * skew)
        for name, length in PHASES.items()
    ]
    records += [
        BlockFinalized(at=at, height=3 * number + k + 1, view=0, txs=7, bytes=2000, seconds=0.01)
        for k in range(3)
    ]
    ended = RoundEnded(
        at=at, round=number, void=void, reason="4 of 5 contributions" if void else "",
        accepted=() if void else accepted, refusals=refusals, weights={} if void else weights,
        root="" if void else f"{number:064x}", blocks=3,
        sent_control=40_000, received_control=41_000,
        sent_payload=918_000, received_payload=900_000, payload_bytes=153_000,
        train_seconds=0.3 * skew, consensus_seconds=0.065 * skew,
    )  # fmt: skip
    loss = 2.3 * math.exp(-number / 6) + 0.08
    return [*records, ended, Evaluated(at=at, round=number, loss=loss, accuracy=1 - loss / 2.6)]


def write_peer(run_dir: Path, peer: str, records: list[Record]) -> Path:
    directory = run_dir / "peers" / peer
    directory.mkdir(parents=True, exist_ok=True)
    writer = TraceWriter(directory / "trace.jsonl")
    for record in records:
        writer.write(record)
    writer.close()
    return directory / "trace.jsonl"


@pytest.fixture
def keep_running() -> Iterator[Callable[..., None]]:
    """``keep_running(run_dir, *peers)`` holds their locks, as their nodes would."""
    with ExitStack() as stack:

        def hold(run_dir: Path, *peers: str) -> None:
            for peer in peers:
                (directory := run_dir / "peers" / peer).mkdir(parents=True, exist_ok=True)
                stack.enter_context(DirectoryLock(directory))

        yield hold


def peer_records(peer: str, rounds: int, *, void: frozenset[int] = frozenset()) -> list[Record]:
    records: list[Record] = [started(peer)]
    for number in range(rounds):
        records += round_records(peer, number, void=number in void)
    if peer != POISONER:
        records.append(Accused(at=STARTED_AT, peer=POISONER, fault="malformed-payload", round=3,
                               named=True, reason=NAN))  # fmt: skip
        records.append(Accused(at=STARTED_AT, peer=WITHHOLDER, fault="unopened", round=0,
                               named=False, reason="committed, did not open"))  # fmt: skip
    last = max({*range(rounds)} - void, default=0)
    end = RunEnded(at=STARTED_AT + 9, status="finished", rounds=rounds, root=f"{last:064x}")
    return [*records, end]


@pytest.fixture
def make_run(tmp_path: Path) -> Callable[..., Path]:
    """``make_run(rounds=20, void={7})`` writes a run directory and returns its path."""

    def make(rounds: int = 20, *, void: frozenset[int] = frozenset()) -> Path:
        (tmp_path / "run.toml").write_text(dump_run(make_spec(rounds=rounds)))
        for peer in NAMES:
            write_peer(tmp_path, peer, peer_records(peer, rounds, void=void))
        return tmp_path

    return make


# Real logs: four peers train a tiny model on the simulated network.

VERIFIED = tuple(f"peer-{letter}" for letter in "abcd")
ATTACKER = "peer-d"


class SimulatedRun:
    """Simulates four peers, handling their payloads and models as a node would.

    Args:
        rounds: Number of rounds.
        nan_rounds: Rounds in which the attacker's payload contains NaN.
        attack: Name of the protocol attack that the attacker runs.
        seed: Seed of the model and the network.
        engine: The engine in the run file. PBFT always orders the blocks, but ``write`` stores
            them in this engine's format.
        away: If positive, the fourth peer is honest, joins after this many rounds, and fetches
            the agreed state.
        version: The format version.
    """

    def __init__(
        self, rounds: int = 3, *, nan_rounds: tuple[int, ...] = (), attack: str = "", seed: int = 1,
        engine: str = "embedded", away: int = 0, version: int = LATEST_VERSION,
    ) -> None:  # fmt: skip
        self.nan_rounds = nan_rounds
        self.away = away
        self.version = version
        self.held: dict[str, set[bytes]] = {name: set() for name in VERIFIED}
        self.copies: list[AgreedState] = []
        self.engine = engine
        self.attack = attack
        self.keys = {name: SigningKey.derive(bytes(32), name) for name in VERIFIED}
        self.voting = {name: SigningKey.derive(bytes(32), name + "/voting") for name in VERIFIED}
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.BatchNorm1d(4))
        self.spec = self._spec(rounds, model)
        self.recipe = UpdatePipeline.from_run(self.spec)
        self.start = AgreedState.initial(model, rule=self.recipe.rule, version=version)
        self.states = dict.fromkeys(VERIFIED, self.start)
        self.payloads: dict[bytes, bytes] = {}
        self.rounds: dict[bytes, int] = {}
        self.events: list[object] = []
        self.cluster = Cluster(
            VERIFIED, self._build, Network(Random(seed), NetworkConditions()), Random(seed),
            on_effect=self._on_effect,
        )  # fmt: skip
        self.machines: dict[str, PbftPeer] = {}

    def _spec(self, rounds: int, model: torch.nn.Module) -> RunSpec:
        spec = RunSpec(
            name="tiny",
            version=self.version,
            seed="22" * 32,
            members=tuple(
                new_member(n, self.keys[n], self.voting[n], port=7000 + 10 * i)
                for i, n in enumerate(VERIFIED)
            ),
            ledger=Ledger(kind=self.engine),
            training=Training(rounds=rounds, inner_steps=2, batch_size=4),
            data=Data(samples=64),
        )
        rule = UpdatePipeline.from_run(spec).rule
        start = AgreedState.initial(model, rule=rule, version=self.version)
        spec = msgspec.structs.replace(spec, task=Task(start_root=start.root().hex()))
        for name in VERIFIED[:3]:
            spec = spec.signed(name, self.keys[name])
        return spec

    def _build(self, name: PeerId, records: Records) -> PbftPeer:
        secret = sha256("test/secret", name.encode())
        make: Any = PbftPeer
        if name == ATTACKER and self.attack:
            make = peer_builder(registry.get(self.attack), seed=bytes(32), attackers=[name])
        machine = make(self.spec, name, self.voting[name], secret, records)
        self.machines[name] = machine
        return machine

    def run(self) -> None:
        if self.away:
            self._start(*VERIFIED[:3])
            assert self.cluster.run(600.0, lambda: self.states["peer-a"].round >= self.away)
        self._start(*(VERIFIED[3:] if self.away else VERIFIED))
        assert self.cluster.run(600.0, self._finished), "the simulated run did not finish"

    def _start(self, *names: str) -> None:
        self.cluster.start(*(PeerId(name) for name in names))
        for name in names:
            genesis = interface.StateAdvanced(interface.GENESIS_ROUND, self.start.root())
            self.cluster.feed(PeerId(name), genesis)

    def _finished(self) -> bool:
        honest = [m for name, m in self.machines.items() if name != ATTACKER or self.away]
        phases = {machine.application.state.phase for machine in honest}
        return phases == {LedgerPhase.FINISHED}

    def _on_effect(self, peer: PeerId, effect: object, now: float) -> list[tuple[float, object]]:
        match effect:
            case interface.StartTraining():
                return [(0.01, self._trained(peer, effect.round))]
            case interface.OfferPayload():
                for other in VERIFIED:
                    if other != peer and self.cluster.is_up(PeerId(other)):
                        fetched = self._arrived(other, effect.round, peer, effect.payload_root)
                        self.cluster.feed(PeerId(other), fetched, 0.01)
            case interface.FetchPayload():
                return [
                    (0.01, self._arrived(peer, effect.round, effect.author, effect.payload_root))
                ]
            case interface.Advance():
                return [(0.001, self._advanced(peer, effect))]
            case interface.CatchUp():
                kept = [s for s in self.states.values() if s.root() == effect.root]
                if kept:  # otherwise no peer still has it, and a later one will be requested
                    self.states[peer] = kept[0]
                    self.copies.append(kept[0])
                    return [(0.001, interface.StateAdvanced(effect.round, effect.root))]
        return []

    def _trained(self, peer: PeerId, number: int) -> object:
        generator = torch.Generator().manual_seed(1000 * number + VERIFIED.index(peer))
        layout, state = self.start.layout, self.states[peer]
        parameters = torch.randn(layout.parameter_count, generator=generator)
        if peer == ATTACKER and number in self.nan_rounds:
            parameters[3] = math.nan
        update = Update(parameters, state.float_buffers_B, state.int_buffers_I)
        payload, _ = self.recipe.codec.encode(update)
        root = payload_root(payload)
        self.payloads[root], self.rounds[root] = payload, number
        self.held[peer].add(root)
        return interface.Trained(number, len(payload), root, bytes(32))

    def _arrived(self, peer: str, number: int, author: PeerId, root: bytes) -> object:
        self.held[peer].add(root)
        try:
            self.recipe.codec.decode(self.payloads[root], self.start.layout)
        except DecodeError:
            return interface.PayloadRejected(number, author, root, "not-finite")
        return interface.PayloadStored(number, author, root)

    def _advanced(self, peer: PeerId, effect: interface.Advance) -> object:
        before = self.states[peer]
        ended = self.machines[peer].application.state.round_of(effect.round)
        updates = [
            (PeerId(a.author), self.recipe.codec.decode(self.payloads[a.payload_root],
                                                        before.layout))
            for a in effect.accepted
        ]  # fmt: skip
        after, _ = advance(
            before, updates, rule=self.recipe.rule, f=ended.f_accepted, outer=self.recipe.outer,
            ledger=fields_after(self.spec, before, ended),
        )  # fmt: skip
        self.states[peer] = after
        return interface.StateAdvanced(effect.round, after.root())

    def write(self, run_dir: Path) -> Path:
        """Write the files that real nodes would have left, and return ``run_dir``."""
        (run_dir / "run.toml").write_text(dump_run(self.spec))
        for name in VERIFIED:
            directory = run_dir / "peers" / name
            directory.mkdir(parents=True)
            for log, records in self.cluster.nodes[PeerId(name)].disk.read().items():
                written = AppendLog(directory / f"{log}.log")
                for record in records:
                    written.append(record)
                written.close()
            if self.engine == "cometbft":
                self._replace_logs_with_chain(directory)
            self.start.save(directory / START_FILE)
            for root in self.held[name]:
                payload = self.payloads[root]
                path = directory / "payloads" / str(self.rounds[root]) / root.hex()
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(payload)
            CheckpointStore(directory / "checkpoints").save(
                Round(self.states[name].round), self.states[name].encode()
            )
        for state in self.copies:
            kept = CheckpointStore(run_dir / "peers" / ATTACKER / "checkpoints")
            kept.save(Round(state.round), state.encode())
        return run_dir

    def chain(self, peer: str = "peer-a") -> ChainBuilder:
        """Rebuild a peer's blocks in CometBFT's format, signed by all four validators."""
        application = create_application(self.spec)
        maker = ChainBuilder(
            chain_genesis(self.spec, application.info().last_app_hash), self.voting.values()
        )
        records = self.cluster.nodes[PeerId(peer)].disk.read()["blocks"]
        maker.drive(application, [decode_finalized(record).block.txs for record in records])
        return maker

    def _replace_logs_with_chain(self, directory: Path) -> None:
        """Replace the embedded ledger's logs with a log of CometBFT blocks."""
        for name in ("blocks.log", "votes.log"):
            (directory / name).unlink()
        written = AppendLog(directory / CHAIN_LOG)
        for record in self.chain().records:
            written.append(encode(record))
        written.close()


@pytest.fixture(scope="session")
def ordered_run(tmp_path_factory: pytest.TempPathFactory) -> tuple[SimulatedRun, Path]:
    """Like ``proven``, but on CometBFT. Returns the run and its directory. Do not modify."""
    run = SimulatedRun(3, nan_rounds=(1,), engine="cometbft")
    run.run()
    return run, run.write(tmp_path_factory.mktemp("ordered"))


@pytest.fixture(scope="session")
def proven(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished run of four peers and three rounds. Do not modify; use ``copied``."""
    run = SimulatedRun(3, nan_rounds=(1,))
    run.run()
    return run.write(tmp_path_factory.mktemp("proven"))


@pytest.fixture(scope="session")
def away(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run directory with only the peer that missed the first 2 of 5 rounds. Do not modify."""
    run = SimulatedRun(5, away=2)
    run.run()
    directory = run.write(tmp_path_factory.mktemp("away"))
    for name in VERIFIED[:3]:
        shutil.rmtree(directory / "peers" / name)
    return directory


@pytest.fixture
def attacked(tmp_path: Path) -> Callable[[str], Path]:
    """``attacked("equivocator")`` writes a finished run in which one of four peers attacks so."""

    def make(attack: str) -> Path:
        run = SimulatedRun(3, attack=attack)
        run.run()
        return run.write(tmp_path)

    return make


@pytest.fixture
def copied(proven: Path, tmp_path: Path) -> Path:
    """A copy of ``proven`` that a test may damage."""
    return Path(shutil.copytree(proven, tmp_path / "run"))
