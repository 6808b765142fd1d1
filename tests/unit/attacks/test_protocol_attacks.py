"""Each protocol attack in isolation, wrapped around a scripted machine."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from torchbft import attacks
from torchbft.attacks.protocol.agent import MAX_SCHEDULED, Agent, Intercepted
from torchbft.attacks.protocol.contribution import OVERSIZED_LENGTH
from torchbft.attacks.protocol.delivery import REMEMBERED
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import Height, PeerId, Round, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import MAX_ITEM_BYTES, WIRE_VERSION, encode
from torchbft.protocols.pbft.certificates import double_vote_evidence, is_double_vote_proof
from torchbft.protocols.pbft.messages import (
    PbftBlock,
    Proposal,
    Vote,
    VoteKind,
    block_digest,
    decode_message,
    sign_vote,
    vote_is_signed,
)
from torchbft.protocols.peer import LEDGER, ROUND, TRANSACTION
from torchbft.protocols.round.ledger.messages import (
    Attestation,
    Commitment,
    Ready,
    Reveal,
    Statement,
    WindowTimeout,
    commitment_digest,
    parse,
    sign,
)
from torchbft.protocols.round.ledger.outcomes import check_bad_opening
from torchbft.protocols.round.ledger.validation import check_equivocation
from torchbft.protocols.round.roles.interface import OfferPayload, PayloadStored, Trained

RUN, ME = b"\7" * 32, PeerId("mallory")
PEERS = tuple(PeerId(name) for name in ("anna", "bert", "mallory", "mate", "zoe"))
KEY = SigningKey.derive(bytes(32), "mallory")
AGENTS = [name for name, attack in attacks.known().items() if attack.kind == "agent"]


@dataclass
class Script(Intercepted):
    """A machine that returns preset effects and records its inputs."""

    effects: list[Effect] = field(default_factory=list)
    inputs: list[Any] = field(default_factory=list)
    wake_at: float | None = None
    application: Any = field(
        default_factory=lambda: SimpleNamespace(
            state=SimpleNamespace(genesis=SimpleNamespace(run_id=RUN))
        )
    )

    def start(self, now: float) -> list[Effect]:
        return self._drain()

    def handle(self, event: Any, now: float) -> list[Effect]:
        self.inputs.append(event)
        return self._drain()

    def deadline(self) -> float | None:
        return self.wake_at

    def _drain(self) -> list[Effect]:
        effects, self.effects = self.effects, []
        return effects


def agent(attack: str, script: Script | None = None, **options: Any) -> Agent:
    kind = attacks.get(attack)
    assert issubclass(kind, Agent)
    machine = Script() if script is None else script
    values = {"name": ME, "keys": KEY, "seed": b"s" * 32, "peers": PEERS, "byzantine": [ME, "mate"]}
    return kind(machine, **(values | options))


def emitted(attacker: Agent, *effects: Effect, now: float = 0.0) -> list[Effect]:
    """Return what the attacker emits when its honest machine returns these effects."""
    assert isinstance(attacker.machine, Script)
    attacker.machine.effects = list(effects)
    return attacker.handle(Tick(), now)


def head(round: int, author: str = ME) -> tuple[int, bytes, int, int, str]:
    return (WIRE_VERSION, RUN, 0, round, author)


def reveal(round: int) -> Reveal:
    roots = (b"\1" * 32, 1000, b"\2" * 32, b"\3" * 32, b"\4" * 32)
    return Reveal(*head(round), *roots, b"\5" * 32, b"")


def commitment(round: int) -> Commitment:
    return Commitment(*head(round), commitment_digest(reveal(round)), b"")


def attestation(round: int) -> Attestation:
    return Attestation(*head(round), bytes([1, 1, 1, 2, 0]))


def tx(statement: Statement, key: SigningKey = KEY) -> bytes:
    return sign(statement, key)


def broadcast(statement: Statement) -> Broadcast:
    return Broadcast(TRANSACTION + tx(statement))


def vote(kind: VoteKind = VoteKind.PREPARE, digest: bytes = b"\6" * 32) -> Vote:
    return sign_vote(KEY, RUN, ME, kind, Height(3), View(1), digest)


def statements(effects: Sequence[Effect]) -> list[Statement]:
    return [
        parse(e.message[1:]).statement
        for e in effects
        if isinstance(e, Send | Broadcast) and e.message[:1] == TRANSACTION
    ]


# The base class


def test_the_base_agent_changes_nothing_and_delegates_attributes() -> None:
    class Honest(Agent):
        name = "honest"

    script = Script(wake_at=4.0)
    honest = Honest(script, name=ME, keys=KEY, seed=b"", peers=PEERS)
    effects = [Persist("votes", b"x"), broadcast(commitment(0)), Send(PEERS[0], b"y")]
    assert emitted(honest, *effects) == effects
    assert script.inputs == [Tick()]
    assert honest.deadline() == 4.0
    assert honest.application.state.genesis.run_id == RUN
    assert script.screen(tx(reveal(0)))
    assert "\0" * 32 not in repr(honest)


@pytest.mark.parametrize("name", AGENTS)
def test_agents_are_deterministic_and_keep_persisted_records(name: str) -> None:
    effects: list[Effect] = [Persist("statements", tx(reveal(2)))]
    for round in range(3):
        effects += [
            broadcast(commitment(round)),
            broadcast(reveal(round)),
            broadcast(attestation(round)),
        ]
        effects += [Broadcast(LEDGER + encode(vote())), OfferPayload(Round(round), b"r" * 32, 9)]

    def run() -> list[Effect]:
        attacker = agent(name)
        started = attacker.start(0.0)
        return [*started, *emitted(attacker, *effects, now=0.1), *emitted(attacker, now=60.0)]

    first = run()
    assert first == run()
    if name != "crasher":  # its machine is not called while it is down
        assert effects[0] in first


# Conflicting signatures


@pytest.mark.parametrize(
    ("round", "statement"),
    [(0, attestation(0)), (1, commitment(1)), (2, reveal(2))],
)
def test_equivocator_sends_each_half_a_different_signed_statement(
    round: int, statement: Statement
) -> None:
    sent = emitted(agent("equivocator"), broadcast(statement))
    assert [e.to for e in sent if isinstance(e, Send)] == ["anna", "bert", "mate", "zoe"]
    first, second = ({e.message[1:] for e in half} for half in (sent[:2], sent[2:]))  # type: ignore[union-attr]
    assert first == {tx(statement)}
    evidence = Evidence(Fault.EQUIVOCATION, ME, round, (*first, *second))
    assert check_equivocation(evidence, KEY.public)


def test_equivocator_is_honest_in_the_other_slots() -> None:
    for statement in (commitment(0), reveal(1), Ready(*head(0))):
        assert emitted(agent("equivocator"), broadcast(statement)) == [broadcast(statement)]


def test_bad_opener_leaves_transferable_evidence() -> None:
    attacker = agent("bad_opener")
    sent = emitted(attacker, broadcast(commitment(1)), broadcast(reveal(1)))
    pair = tuple(e.message[1:] for e in sent)  # type: ignore[union-attr]
    assert pair[0] == tx(commitment(1))
    evidence = Evidence(Fault.BAD_OPENING, ME, 1, pair)
    assert check_bad_opening(evidence, KEY.public)
    assert attacker.should_submit(tx(commitment(1)))
    assert not attacker.should_submit(tx(reveal(1)))


@pytest.mark.parametrize("kind", [VoteKind.PREPARE, VoteKind.FINALIZE])
def test_double_voter_sends_a_second_valid_vote_in_the_slot(kind: VoteKind) -> None:
    own = Broadcast(LEDGER + encode(vote(kind)))
    sent = emitted(agent("double_voter"), own)
    assert sent[0] == own
    second = decode_message(sent[1].message[1:])  # type: ignore[attr-defined]
    assert isinstance(second, Vote)
    assert is_double_vote_proof(double_vote_evidence(RUN, vote(kind), second), KEY.public, RUN)


def test_double_voter_proposes_once() -> None:
    own = Broadcast(LEDGER + encode(vote(VoteKind.PROPOSE)))
    assert emitted(agent("double_voter"), own) == [own]


# Omissions


def test_withholder_commits_and_never_reveals() -> None:
    attacker = agent("withholder")
    offer = OfferPayload(Round(1), b"r" * 32, 9)
    sent = emitted(
        attacker, broadcast(commitment(1)), broadcast(reveal(1)), offer, broadcast(attestation(1))
    )
    assert sent == [broadcast(commitment(1)), broadcast(attestation(1))]
    assert not attacker.machine.screen(tx(reveal(1)))  # type: ignore[attr-defined]


def test_flickerer_is_absent_every_third_round() -> None:
    attacker = agent("flickerer")
    rounds = [
        statements(emitted(attacker, broadcast(commitment(r)), broadcast(reveal(r))))
        for r in range(7)
    ]
    assert [len(sent) for sent in rounds] == [2, 2, 0, 2, 2, 0, 2]
    assert emitted(attacker, broadcast(attestation(2))) == [broadcast(attestation(2))]


def test_silent_validator_contributes_but_sends_no_timeout_votes_or_attestations() -> None:
    attacker = agent("silent_validator")
    timeout = WindowTimeout(*head(0), "open", b"\1")
    offer = OfferPayload(Round(0), b"r" * 32, 9)
    sent = emitted(
        attacker, broadcast(commitment(0)), broadcast(timeout), broadcast(attestation(0)), offer
    )
    assert sent == [broadcast(commitment(0)), offer]
    assert not attacker.should_submit(tx(timeout))


def test_omissions_concern_only_own_statements() -> None:
    foreign = Broadcast(TRANSACTION + tx(reveal(0).__class__(*head(0, "anna"), *_tail(reveal(0)))))
    for name in ("withholder", "flickerer", "silent_validator", "bad_opener", "equivocator"):
        assert emitted(agent(name), foreign) == [foreign]


def _tail(statement: Reveal) -> tuple[Any, ...]:
    return tuple(getattr(statement, name) for name in statement.__struct_fields__[5:])


# Delivery


def test_straggler_sends_everything_late_and_in_order() -> None:
    attacker = agent("straggler", strength=7.0)
    offer = OfferPayload(Round(0), b"r" * 32, 9)
    record = Persist("votes", b"v")
    assert emitted(attacker, record, broadcast(commitment(0)), offer, now=1.0) == [record]
    assert emitted(attacker, broadcast(reveal(0)), now=2.0) == []
    assert attacker.deadline() == 8.0
    assert emitted(attacker, now=8.0) == [broadcast(commitment(0)), offer]
    assert attacker.deadline() == 9.0
    assert emitted(attacker, now=9.5) == [broadcast(reveal(0))]
    assert attacker.deadline() is None


def test_delayed_effects_are_bounded() -> None:
    attacker = agent("straggler")
    emitted(attacker, *(Broadcast(bytes([0, i % 256])) for i in range(MAX_SCHEDULED + 50)))
    assert len(emitted(attacker, now=1e6)) == MAX_SCHEDULED


def test_crasher_drops_messages_but_queues_host_inputs_while_down() -> None:
    script = Script()
    attacker = agent("crasher", script)
    attacker.start(0.0)
    down = attacker.deadline()
    assert down is not None
    script.wake_at = down + 1e-3
    stored = PayloadStored(Round(0), PEERS[0], b"r" * 32)
    script.effects = [broadcast(commitment(0))]
    assert attacker.handle(Received(PEERS[0], b"lost"), down) == []
    assert attacker.handle(stored, down) == []
    assert script.inputs == []
    up = attacker.deadline()
    assert up is not None
    assert up > down
    assert attacker.handle(Tick(), up) == [broadcast(commitment(0))]
    assert script.inputs == [stored, Tick()]


def test_crashers_go_down_at_different_times() -> None:
    def moments(name: str) -> list[float]:
        attacker = agent("crasher", name=PeerId(name))
        attacker.start(0.0)
        found: list[float] = []
        for _ in range(20):
            at = attacker.deadline()
            assert at is not None
            found.append(at)
            attacker.handle(Tick(), at)
        return found

    first, second = moments("mallory"), moments("mate")
    assert first == sorted(first)
    assert set(first).isdisjoint(second)


def test_replayer_repeats_own_and_foreign_bytes_and_its_last_payload() -> None:
    attacker = agent("replayer")
    foreign = [TRANSACTION + b"tx", LEDGER + b"vote", ROUND + b"root"]
    for message in foreign:
        assert attacker.handle(Received(PEERS[0], message), 0.0) == []
    first, second = (OfferPayload(Round(r), bytes([r]) * 32, 9) for r in (0, 1))
    emitted(attacker, broadcast(commitment(0)), first)
    sent = emitted(attacker, second)
    assert sent[-2:] == [first, second]
    assert {e.message for e in sent if isinstance(e, Broadcast)} == {
        *foreign,
        broadcast(commitment(0)).message,
    }
    for i in range(5 * REMEMBERED):
        attacker.handle(Received(PEERS[0], TRANSACTION + bytes([i % 256, i // 256])), 0.0)
    assert len(emitted(attacker, second)) <= REMEMBERED + 6


def test_forger_impersonates_honest_peers_with_invalid_signatures() -> None:
    attacker = agent("forger")
    sent = emitted(attacker, broadcast(commitment(0)), Broadcast(LEDGER + encode(vote())))
    forged = [s for s in statements(sent) if s.author != ME]
    assert {s.author for s in forged} <= {"anna", "bert", "zoe"}
    assert len(forged) == 2
    publics = {name: SigningKey.derive(bytes(32), name).public for name in PEERS}
    for effect in sent:
        assert isinstance(effect, Broadcast)
        if effect.message[:1] == LEDGER:
            message = decode_message(effect.message[1:])
            assert isinstance(message, Vote)
            assert vote_is_signed(publics[message.author], RUN, message) == (message.author == ME)  # type: ignore[index]
        else:
            parsed = parse(effect.message[1:])
            author = parsed.statement.author
            assert parsed.is_signed_by(publics[author]) == (author == ME)  # type: ignore[index]


def test_selective_sender_offers_to_one_honest_peer() -> None:
    attacker = agent("selective_sender")
    for round in range(8):
        (offer,) = emitted(attacker, OfferPayload(Round(round), b"r" * 32, 9))
        assert isinstance(offer, OfferPayload)
        assert len(offer.to) == 1
        assert set(offer.to) <= {"anna", "bert", "zoe"}


def test_oversized_claims_too_much_and_spams() -> None:
    script = Script()
    attacker = agent("oversized", script)
    attacker.handle(Trained(Round(0), 1000, b"r" * 32, b"t" * 32), 0.0)
    assert script.inputs == [Trained(Round(0), OVERSIZED_LENGTH, b"r" * 32, b"t" * 32)]
    sent = emitted(attacker, OfferPayload(Round(0), b"r" * 32, OVERSIZED_LENGTH))
    assert all(isinstance(e, Broadcast) and len(e.message) > MAX_ITEM_BYTES for e in sent)
    assert len(sent) == 2


def test_censoring_leader_drops_its_victims_transactions_and_proposals_with_them() -> None:
    script = Script()
    attacker = agent("censoring_leader", script)

    def proposal(*txs: bytes) -> bytes:
        block = PbftBlock(1, RUN, Height(3), bytes(32), bytes(32), "bert", txs)
        leader = sign_vote(
            KEY, RUN, PEERS[1], VoteKind.PROPOSE, Height(3), View(1), block_digest(block)
        )
        return LEDGER + encode(Proposal(leader, block, None))

    item = {n: tx(Ready(*head(0, n)), SigningKey.derive(bytes(32), n)) for n in ("anna", "bert")}
    kept = [TRANSACTION + item["bert"], proposal(item["bert"]), LEDGER + encode(vote()), b"?"]
    dropped = [TRANSACTION + item["anna"], proposal(item["bert"], item["anna"])]
    for message in (*kept, *dropped):
        attacker.handle(Received(PEERS[1], message), 0.0)
    assert [e.message for e in script.inputs] == kept
