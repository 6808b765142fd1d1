"""``PbftPeer``: what passes between PBFT, the round machine and the host.

``Hosts`` runs up to four peers in memory. Every message arrives at once and in order unless a test
drops it, and time jumps from deadline to deadline.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest

from small_runs import run_among, voting_key
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import Height, PeerId, Round, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, RunSpec, Training
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import (
    Proposal,
    SignedVote,
    Transaction,
    Vote,
    VoteKind,
    decode_finalized,
    decode_message,
    sign_vote,
)
from torchbft.protocols.pbft.state import PbftAccusation, PbftSuspicion
from torchbft.protocols.peer import (
    LEDGER,
    ROUND,
    TRANSACTION,
    BlockCommitted,
    PbftPeer,
    PeerSuspected,
    create_application,
    evidence_checks,
    genesis_validators,
)
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.protocols.round.roles import interface as rounds

START_ROOT = sha256("test/start")
LIMIT = 60.0
"""Virtual seconds. Without losses, a round of four takes less than one."""
A, B, C, D = (PeerId(f"peer-{i}") for i in range(4))


def two_round_run(n: int = 4) -> RunSpec:
    run = run_among((A, B, C, D)[:n], data=Data(samples=1000), training=Training(rounds=2))
    run.check()
    return run


RUN = two_round_run()


def machine(
    name: PeerId = A, run: RunSpec = RUN, records: dict[str, list[bytes]] | None = None
) -> PbftPeer:
    return PbftPeer(run, name, voting_key(name), sha256("secret", name.encode()), records or {})


def of_type[T](effects: Iterable[Effect], kind: type[T]) -> list[T]:
    return [effect for effect in effects if isinstance(effect, kind)]


def transactions(effects: Iterable[Effect]) -> list[bytes]:
    """Return the broadcast transactions."""
    sent = [effect.message for effect in of_type(effects, Broadcast)]
    return [message[1:] for message in sent if message[:1] == TRANSACTION]


@dataclass
class Hosts:
    """Runs the peers. ``emitted[name]`` holds every effect of a peer."""

    run: RunSpec = RUN
    now: float = 0.0
    train: bool = False
    """Whether to simulate training, payloads and aggregation too."""
    lost: Callable[[PeerId, PeerId, bytes], bool] = lambda sender, to, message: False
    emitted: dict[PeerId, list[Effect]] = field(default_factory=lambda: defaultdict(list))
    records: dict[PeerId, dict[str, list[bytes]]] = field(default_factory=dict)
    inbox: deque[tuple[PeerId, object]] = field(default_factory=deque)

    def __post_init__(self) -> None:
        self.machines = {
            PeerId(member.name): machine(PeerId(member.name), self.run)
            for member in self.run.members
        }

    def start(self) -> None:
        for name, each in self.machines.items():
            self.carry_out(name, each.start(self.now))
        for name in self.machines:
            self.deliver(name, rounds.StateAdvanced(rounds.GENESIS_ROUND, START_ROOT))

    def deliver(self, name: PeerId, event: object) -> None:
        self.inbox.append((name, event))

    def carry_out(self, name: PeerId, effects: list[Effect]) -> None:
        """Carry out a peer's effects."""
        for effect in effects:
            self.emitted[name].append(effect)
            if isinstance(effect, Persist):
                logs = self.records.setdefault(name, {})
                logs.setdefault(effect.log, []).append(effect.record)
            elif isinstance(effect, Send):
                self.post(name, effect.to, effect.message)
            elif isinstance(effect, Broadcast):
                for other in self.machines:
                    if other != name:
                        self.post(name, other, effect.message)
            elif self.train:
                self.work(name, effect)

    def post(self, sender: PeerId, to: PeerId, message: bytes) -> None:
        if not self.lost(sender, to, message):
            self.deliver(to, Received(sender, message))

    def work(self, name: PeerId, effect: Effect) -> None:
        """Stand in for the trainer, the data plane and the model store."""
        match effect:
            case rounds.StartTraining(number):
                root = sha256("test/payload", name.encode(), bytes([number]))
                self.deliver(name, rounds.Trained(number, 100, root, sha256("test/trace")))
            case rounds.OfferPayload(number, root):
                for other in self.machines:
                    self.deliver(other, rounds.PayloadStored(number, name, root))
            case rounds.Advance():
                parts = [item.payload_root for item in effect.accepted]
                root = sha256("test/state", effect.from_root, *parts)
                self.deliver(name, rounds.StateAdvanced(effect.round, root))

    def drain(self) -> None:
        while self.inbox:
            name, event = self.inbox.popleft()
            self.carry_out(name, self.machines[name].handle(event, self.now))

    def until(self, done: Callable[[], bool]) -> None:
        """Advance time until the condition holds."""
        self.drain()
        while not done():
            deadlines = [at for each in self.machines.values() if (at := each.deadline())]
            self.now = max(self.now, min(deadlines))
            assert self.now < LIMIT, "the condition was never reached"
            for name, each in self.machines.items():
                if (at := each.deadline()) is not None and at <= self.now:
                    self.carry_out(name, each.handle(Tick(), self.now))
            self.drain()

    def all_at(self, height: int) -> bool:
        return all(each.height >= height for each in self.machines.values())

    def of[T](self, name: PeerId, kind: type[T]) -> list[T]:
        return of_type(self.emitted[name], kind)


# --- Inputs ---------------------------------------------------------------------------------------


@dataclass
class Stub:
    """Replaces one of the two machines: records its inputs and returns preset effects."""

    at: float | None = None
    effects: list[Effect] = field(default_factory=list)
    inputs: list[object] = field(default_factory=list)

    def deadline(self) -> float | None:
        return self.at

    def start(self, now: float) -> list[Effect]:
        return self.effects

    def handle(self, event: object, now: float) -> list[Effect]:
        self.inputs.append(event)
        found, self.effects = self.effects, []
        return found


@pytest.fixture
def stubbed() -> tuple[PbftPeer, Stub, Stub]:
    """Return a peer whose two machines are stubs, and the stubs."""
    peer, ledger, round_ = machine(), Stub(), Stub()
    peer._ledger, peer._round = ledger, round_  # type: ignore[assignment]
    return peer, ledger, round_


Stubbed = tuple[PbftPeer, Stub, Stub]


@pytest.mark.parametrize("body", [b"", b"x", b"\x00\x01\x02", bytes(1000)])
def test_the_first_byte_selects_the_machine(stubbed: Stubbed, body: bytes) -> None:
    peer, ledger, round_ = stubbed
    assert peer.handle(Received(B, LEDGER + body), 1.0) == []
    assert (ledger.inputs, round_.inputs) == ([Received(B, body)], [])
    ledger.inputs.clear()
    assert peer.handle(Received(C, ROUND + body), 1.0) == []
    assert (ledger.inputs, round_.inputs) == ([], [Received(C, body)])


def test_a_transaction_goes_to_both_machines(stubbed: Stubbed) -> None:
    peer, ledger, round_ = stubbed
    assert peer.handle(Received(B, TRANSACTION + b"tx"), 1.0) == []
    assert round_.inputs == [rounds.TxReceived(b"tx")]
    assert ledger.inputs == [Transaction(b"tx", B)]


@pytest.mark.parametrize("message", [b"", b"\x03", b"\x7f" + bytes(100), b"\xff\x00\x01\x02"])
def test_a_message_with_an_unknown_tag_only_makes_its_sender_suspected(
    stubbed: Stubbed, message: bytes
) -> None:
    peer, ledger, round_ = stubbed
    (effect,) = peer.handle(Received(D, message), 1.0)
    assert isinstance(effect, PeerSuspected)
    assert (effect.peer, effect.fault) == (D, "malformed-message")
    assert ledger.inputs == round_.inputs == []


@pytest.mark.parametrize("kind", [LEDGER, ROUND, TRANSACTION])
@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x00" * 64, bytes(range(256)) * 40])
def test_garbage_raises_nothing_and_is_not_forwarded(kind: bytes, body: bytes) -> None:
    peer = machine()
    peer.start(0.0)
    before = peer.application.state
    effects = peer.handle(Received(B, kind + body), 0.01)
    assert not [effect for effect in effects if isinstance(effect, Persist | Broadcast | Send)]
    assert {effect.peer for effect in of_type(effects, PeerSuspected)} <= {B}
    assert bool(of_type(effects, PeerSuspected)) == (kind == LEDGER)
    assert peer.application.state == before


def test_all_other_inputs_go_to_the_round_machine(stubbed: Stubbed) -> None:
    peer, ledger, round_ = stubbed
    given = [
        rounds.StateAdvanced(rounds.GENESIS_ROUND, START_ROOT),
        rounds.Trained(Round(0), 1, START_ROOT, START_ROOT),
        rounds.VoidRequested(Round(0), "slow"),
    ]
    for event in given:
        peer.handle(event, 1.0)
    assert round_.inputs == given
    assert ledger.inputs == []


# --- Time -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ledger_at", "round_at", "ticked"),
    [
        (5.0, None, (True, False)),
        (None, 5.0, (False, True)),
        (5.0, 5.0, (True, True)),
        (4.0, 6.0, (True, False)),
        (6.0, 4.0, (False, True)),
        (6.0, 7.0, (False, False)),
        (None, None, (False, False)),
    ],
)
def test_a_tick_goes_only_to_machines_whose_deadline_has_passed(
    stubbed: Stubbed, ledger_at: float | None, round_at: float | None, ticked: tuple[bool, bool]
) -> None:
    peer, ledger, round_ = stubbed
    ledger.at, round_.at = ledger_at, round_at
    peer.handle(Tick(), 5.0)
    assert (ledger.inputs == [Tick()], round_.inputs == [Tick()]) == ticked
    assert len(ledger.inputs) + len(round_.inputs) == sum(ticked)


@pytest.mark.parametrize(
    ("ledger_at", "round_at", "at"),
    [(3.0, 2.0, 2.0), (1.0, 2.0, 1.0), (None, 2.0, 2.0), (1.0, None, 1.0), (None, None, None)],
)
def test_the_deadline_is_the_earlier_one(
    stubbed: Stubbed, ledger_at: float | None, round_at: float | None, at: float | None
) -> None:
    peer, ledger, round_ = stubbed
    ledger.at, round_.at = ledger_at, round_at
    assert peer.deadline() == at


# --- Effects --------------------------------------------------------------------------------------


def test_outgoing_messages_are_tagged_and_other_effects_pass_through(
    stubbed: Stubbed,
) -> None:
    peer, ledger, round_ = stubbed
    record = Persist("votes", b"record")
    ledger.effects = [record, Broadcast(b"all"), Send(C, b"one")]
    round_.effects = [Broadcast(b"vote"), Send(B, b"root"), rounds.Finished(3)]
    assert peer.start(0.0) == [
        record,
        Broadcast(LEDGER + b"all"),
        Send(C, LEDGER + b"one"),
        Broadcast(ROUND + b"vote"),
        Send(B, ROUND + b"root"),
        rounds.Finished(3),
    ]


def test_a_submission_is_broadcast_and_given_to_the_peers_own_engine(stubbed: Stubbed) -> None:
    peer, ledger, round_ = stubbed
    round_.effects = [rounds.SubmitTx(b"mine")]
    ledger.effects = [Broadcast(b"proposal")]
    effects = peer.handle(rounds.VoidRequested(Round(0), "slow"), 1.0)
    assert effects == [Broadcast(TRANSACTION + b"mine"), Broadcast(LEDGER + b"proposal")]
    assert ledger.inputs == [Transaction(b"mine", A)]


def test_suspicions_go_to_the_host_and_evidence_to_the_round_machine(stubbed: Stubbed) -> None:
    peer, ledger, round_ = stubbed
    evidence = Evidence(Fault.DOUBLE_VOTE, D, 1, (b"one", b"two"))
    ledger.effects = [PbftSuspicion(C, "malformed-message", "no message"), PbftAccusation(evidence)]
    effects = peer.handle(Received(B, LEDGER + b"x"), 1.0)
    assert effects == [PeerSuspected(C, "malformed-message", "no message")]
    assert round_.inputs == [rounds.EvidenceFound(evidence)]


def test_a_peer_proposes_its_own_submission_when_it_leads() -> None:
    hosts = Hosts()
    leader = hosts.machines[A].leader
    peer = hosts.machines[leader]
    peer.start(0.0)
    initial = rounds.StateAdvanced(rounds.GENESIS_ROUND, START_ROOT)
    (ready,) = transactions(peer.handle(initial, 0.0))
    statement = m.parse(ready).statement
    assert isinstance(statement, m.Ready)
    assert statement.author == leader
    deadline = peer.deadline()
    assert deadline is not None
    sent = [effect.message for effect in of_type(peer.handle(Tick(), deadline), Broadcast)]
    proposals = [
        message
        for data in sent
        if data[:1] == LEDGER and isinstance(message := decode_message(data[1:]), Proposal)
    ]
    assert [proposal.block.txs for proposal in proposals] == [(ready,)]


def test_a_single_peer_orders_its_own_transactions() -> None:
    hosts = Hosts(two_round_run(1))
    hosts.start()
    hosts.until(lambda: hosts.all_at(1))
    (block,) = hosts.of(A, BlockCommitted)
    record = decode_finalized(hosts.records[A]["blocks"][0])
    assert (block.height, block.txs) == (1, 1)
    assert block.size == sum(map(len, record.block.txs))
    assert record.block.txs == (hosts.records[A]["statements"][0],)


# --- Four peers -----------------------------------------------------------------------------------


def test_a_block_is_reported_to_the_host_and_advances_the_round() -> None:
    hosts = Hosts()
    hosts.start()
    assert not any(hosts.of(name, rounds.StartTraining) for name in hosts.machines)
    hosts.until(lambda: hosts.all_at(1))
    for name, each in hosts.machines.items():
        assert hosts.of(name, BlockCommitted)[0].height == 1
        assert each.application.state.phase == RoundPhase.COMMIT
        (training,) = hosts.of(name, rounds.StartTraining)
        assert (training.round, training.from_root) == (0, START_ROOT)
    assert len({each.application.state.digest() for each in hosts.machines.values()}) == 1


def test_four_peers_agree_on_the_roots_of_two_rounds() -> None:
    hosts = Hosts(train=True)
    hosts.start()
    hosts.until(lambda: all(hosts.of(name, rounds.Finished) for name in hosts.machines))
    agreed = {
        name: {(effect.round, effect.root) for effect in hosts.of(name, rounds.RootAgreed)}
        for name in hosts.machines
    }
    assert len({frozenset(roots) for roots in agreed.values()}) == 1
    assert {number for number, _ in agreed[A]} == {0, 1}
    for name in hosts.machines:
        (first, second) = hosts.of(name, rounds.Advance)
        assert [item.author for item in first.accepted] == [A, B, C, D]
        assert second.from_root in {root for _, root in agreed[A]}
        assert hosts.machines[name].round_result(1).members == (A, B, C, D)
        assert not hosts.of(name, PeerSuspected)
        assert not hosts.of(name, rounds.ReportFault)


def test_the_arrival_of_the_last_commitment_is_reported() -> None:
    hosts = Hosts(train=True)
    assert hosts.machines[A].last_commitment(0) is None
    hosts.start()
    hosts.until(lambda: bool(hosts.of(A, rounds.Advance)))
    inputs = hosts.machines[A].last_commitment(0)
    assert inputs is not None
    assert 0.0 <= inputs <= hosts.now
    assert hosts.machines[A].last_commitment(7) is None


def test_the_others_continue_without_a_peer_whose_messages_are_lost() -> None:
    hosts = Hosts(lost=lambda sender, to, message: sender == D)
    hosts.start()
    hosts.until(lambda: all(hosts.machines[name].height >= 1 for name in (A, B, C)))
    first = {decode_finalized(hosts.records[name]["blocks"][0]).block for name in (A, B, C)}
    assert len(first) == 1
    assert {m.parse(tx).statement.author for tx in first.pop().txs} == {A, B, C}


def test_transactions_reach_every_peer_without_the_engine() -> None:
    """Authors broadcast them, so they arrive even if all PBFT messages are lost."""
    hosts = Hosts(lost=lambda sender, to, message: message[:1] == LEDGER)
    hosts.start()
    hosts.drain()
    for name in hosts.machines:
        assert hosts.machines[name]._round.last_arrival(0, "ready") is not None, name
    assert not any(each.height for each in hosts.machines.values())


def test_a_restarted_peer_resumes_where_its_logs_end() -> None:
    hosts = Hosts(train=True)
    hosts.start()
    hosts.until(lambda: bool(hosts.of(A, rounds.Advance)))
    old = hosts.machines[A]
    again = machine(A, records=hosts.records[A])
    assert again.height == old.height > 0
    assert again.application.state == old.application.state
    for effect in again.start(hosts.now):
        if isinstance(effect, Persist):  # Nothing is signed again.
            assert effect.record not in hosts.records[A].get(effect.log, [])
            assert effect.log != "votes"


# --- A double vote --------------------------------------------------------------------------------


def vote(
    author: PeerId = D,
    digest: bytes = sha256("a"),
    kind: VoteKind = VoteKind.PREPARE,
    view: int = 0,
    run_id: bytes = RUN.run_id,
    key: SigningKey | None = None,
) -> Vote:
    key = key or voting_key(author)
    return sign_vote(key, run_id, author, kind, Height(1), View(view), digest)


OTHER = sha256("b")


def evidence_in(effects: Iterable[Effect]) -> list[Evidence]:
    found = [m.parse(tx).statement for tx in transactions(effects)]
    return [statement.evidence for statement in found if isinstance(statement, m.EvidenceTx)]


def receive(peer: PbftPeer, *votes: Vote, sender: PeerId = D) -> list[Effect]:
    return [
        effect
        for each in votes
        for effect in peer.handle(Received(sender, LEDGER + encode(each)), 0.01)
    ]


def test_a_double_vote_reaches_the_ledger_as_evidence_and_convicts() -> None:
    hosts = Hosts()
    hosts.start()
    for each in (vote(), vote(digest=OTHER)):
        hosts.carry_out(A, hosts.machines[A].handle(Received(D, LEDGER + encode(each)), hosts.now))
    (evidence,) = evidence_in(hosts.emitted[A])
    assert (evidence.fault, evidence.accused, evidence.round) == (Fault.DOUBLE_VOTE, D, 1)
    assert evidence_checks(RUN)[Fault.DOUBLE_VOTE](evidence, voting_key(D).public)
    persisted = [m.parse(record).statement for record in hosts.records[A]["statements"]]
    assert any(isinstance(statement, m.EvidenceTx) for statement in persisted)

    def convicted() -> bool:
        members = [each.application.state.member(D) for each in hosts.machines.values()]
        return all(member is not None and member.convicted for member in members)

    hosts.until(convicted)
    on_ledger = {
        tx
        for record in hosts.records[B]["blocks"]
        for tx in decode_finalized(record).block.txs
        if isinstance(m.parse(tx).statement, m.EvidenceTx)
    }
    assert {m.parse(tx).statement.author for tx in on_ledger} == {A}
    for name in (A, B, C):
        (effect,) = hosts.of(name, rounds.ReportFault)
        assert (effect.peer, effect.fault, effect.named) == (D, Fault.DOUBLE_VOTE, True)
        assert effect.evidence == evidence


def test_evidence_is_submitted_once_however_often_the_votes_arrive() -> None:
    peer = machine()
    peer.start(0.0)
    both = (vote(), vote(digest=OTHER))
    assert len(evidence_in(receive(peer, *both))) == 1
    assert evidence_in(receive(peer, *both, vote(digest=sha256("c")))) == []


@pytest.mark.parametrize(
    "votes",
    [
        (vote(), vote()),
        (vote(), vote(digest=OTHER, view=1)),
        (vote(), vote(digest=OTHER, kind=VoteKind.FINALIZE)),
        (vote(author=C), vote(digest=OTHER)),
        (vote(), vote(digest=OTHER, run_id=sha256("another run"))),
        (vote(), vote(digest=OTHER, key=voting_key(C))),
    ],
    ids=["the same", "two views", "two kinds", "two authors", "another run", "forged"],
)
def test_votes_that_do_not_contradict_accuse_nobody(votes: tuple[Vote, Vote]) -> None:
    peer = machine()
    peer.start(0.0)
    effects = receive(peer, *votes)
    assert evidence_in(effects) == []
    assert peer.application.state.member(D).convicted is False  # type: ignore[union-attr]


def test_evidence_is_valid_only_in_its_own_run() -> None:
    def proof(run_id: bytes) -> Evidence:
        pair = (vote(run_id=run_id), vote(digest=OTHER, run_id=run_id))
        signed = tuple(encode(SignedVote(run_id, each)) for each in pair)
        return Evidence(Fault.DOUBLE_VOTE, D, 1, signed)

    check = evidence_checks(RUN)[Fault.DOUBLE_VOTE]
    assert check(proof(RUN.run_id), voting_key(D).public)
    assert not check(proof(sha256("another run")), voting_key(D).public)
    assert not check(proof(RUN.run_id), voting_key(C).public)


# --- Genesis --------------------------------------------------------------------------------------


def test_the_genesis_validators_come_from_the_run_file() -> None:
    changed: dict[PeerId, dict[str, Any]] = {A: {"power": 2}, D: {"validator": False}}
    members = tuple(
        msgspec.structs.replace(member, **changed.get(PeerId(member.name), {}))
        for member in RUN.members
    )
    found = genesis_validators(msgspec.structs.replace(RUN, members=members))
    assert dict(found.powers) == {A: 2, B: 1, C: 1}


def test_every_peer_begins_with_the_same_application() -> None:
    first, second = create_application(RUN), create_application(RUN)
    assert first.state == second.state
    assert first.state.phase == RoundPhase.READY
    other = create_application(msgspec.structs.replace(RUN, seed="08" * 32))
    assert other.state.digest() != first.state.digest()
