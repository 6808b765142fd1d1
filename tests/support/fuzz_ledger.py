"""Fuzz targets: correctly signed statements with extreme values, in runs with every feature."""

from contextlib import suppress
from functools import cache
from typing import get_args

from msgspec.structs import replace

from credit_runs import staked_run
from fuzz_input import INTEGERS, fields_of, mutated
from torchbft.attacks.protocol.byzantine_peer import ByzantinePbftPeer
from torchbft.features.audit.ledger.statements import (
    AuditProbe,
    AuditReceipt,
    AuditTimeout,
    AuditVerdict,
    Finding,
)
from torchbft.features.audit.ledger.summary import summarize
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.ledger.bridge import next_chain_event
from torchbft.features.credit.ledger.claims import sign_claim
from torchbft.features.credit.ledger.records import (
    MAX_CLAIM_BYTES,
    ChainEvent,
    StakeSettings,
)
from torchbft.features.credit.ledger.statements import (
    DepositVote,
    ScoreTimeout,
    SeatRequest,
    SetStake,
)
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.features.credit.simulator.part import application_of, funds_violations
from torchbft.features.pacing.ledger.statements import Pace
from torchbft.features.rollouts.ledger.records import Finding as RolloutFinding
from torchbft.features.rollouts.ledger.statements import RolloutVerdict
from torchbft.features.rollouts.simulator import rollout_run
from torchbft.primitives.effects import Broadcast
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.runspec import Audit
from torchbft.primitives.wire import WIRE_VERSION, decode, encode
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import TRANSACTION, create_application
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.changes import Admit, Move
from torchbft.protocols.round.ledger.state import decode_state, feature
from torchbft.protocols.round.ledger.transition import apply_block
from torchbft.sim.round.adversaries import ByzantineWrapper
from torchbft.sim.round.harness import RoundHarness, certificate_of, identity_of, key_of

RUNS = ("exact", "tolerance", "chain", "pace", "rollouts")
VERSIONS = (LATEST_VERSION, 2)
"""The latest, and the first that has these features."""
WORDS = (*get_args(Finding), *get_args(RolloutFinding), "stake", "pool", "slash", "127.0.0.1")
HEADER_FIELDS, ROUNDS, ADDRESS = 6, 3, b"n" * 20
CORE = (m.Ready, m.Commitment, m.Reveal, m.Attestation, m.WindowTimeout, m.RootCertificate)
"""``test_fuzz_round.py`` covers these."""


@cache
def run_of(name, version):
    if name == "rollouts":
        run = rollout_run(4, 1, rounds=ROUNDS, version=version)
        members = tuple(replace(member, rollouts=True) for member in run.members)
        return replace(run, members=members, credit=Credit(), stake=Stake())
    stake = {"admission": "stake"}
    if name == "chain":
        addresses = {x: "0x" + (x.encode() * 20).hex() for x in "abcd"}
        stake |= {"on_chain": True, "addresses": addresses}
    else:
        stake["balances"] = {identity_of(x).public.hex(): 10**6 for x in ("d", "new")}
    run = staked_run(ROUNDS, version=version, **stake)
    if name == "pace":
        return replace(run, training=replace(run.training, adaptive_steps=True, overlap=True))
    return run if name == "chain" else replace(run, audit=Audit(rate=1.0, exact=name == "exact"))


def harness_of(name, version, **options):
    """Return a run in which ``d`` cheats in round 1, so that a dispute reaches a panel."""
    run = run_of(name, version)
    parts = [Audits(lambda claim: (claim.member, claim.round) == ("d", 1))]
    return RoundHarness(run, parts=parts, **options)


def play(harness):
    harness.start()
    has_ended = harness.cluster.run(3000.0, lambda: harness.finished.issuperset(harness.honest))
    assert has_ended, f"the run stalled or halted: {harness.halted}"


@cache
def history(name, version):
    """Return each block of a run without forgeries, and the state before it."""
    play(harness := harness_of(name, version))
    state, blocks = create_application(harness.run).state, []
    for record in harness.cluster.nodes[harness.names[0]].disk.read()["blocks"]:
        blocks.append((state, txs := decode_finalized(record).block.txs))
        state = apply_block(state, txs).state
    return blocks


def forged(statement, c):
    """Change the fields after the header, and sign the result with the author's key."""
    fields = fields_of(statement)
    body = encode(fields[:HEADER_FIELDS] + mutated(fields[HEADER_FIELDS:], c, WORDS))
    return encode(m.SignedStatement(body, key_of(statement.author).sign(m.SIGN_DOMAIN, body)))


def forged_claim(run, address, c):
    """Return a correctly signed application with a changed member entry."""
    admit = application_of(run, "new").admit
    with suppress(DecodeError):
        admit = decode(encode(mutated(fields_of(admit), c, WORDS)), Admit)
    admit = replace(admit, certificate=certificate_of(run, admit.name, key_of("new")))
    return sign_claim(run.run_id, identity_of(c.pick(("new", "new", "new", "d"))), address, admit)


def unprompted(run, state, author, c):
    """Return a statement that no honest role of the run would make at this point."""
    number = max(state.current.number + c.pick((0, 0, 0, 1, -1)), 0)
    head = WIRE_VERSION, run.run_id, state.epoch, number, author
    case, turn = c.below(12), c.below(3)
    return c.pick(
        (
            m.Abstention(*head, "no update"),
            m.StartChoice(*head, bytes([turn % 2]) * 32),
            m.StopVote(*head),
            m.StopWithdrawal(*head),
            m.MoveNotice(*head, Move(c.pick((author, "d")), c.pick(("moved", "")), turn, 0)),
            Pace(*head, 1),
            SetStake(*head, c.pick((0, 1000, 10**6))),
            SeatRequest(*head, forged_claim(run, b"", c), False),
            DepositVote(*head, ChainEvent(0, "pool", ADDRESS, 1)),
            ScoreTimeout(*head, number, False),
            AuditTimeout(*head, case, turn, False),
            AuditReceipt(*head, case, turn),
            AuditProbe(*head, case, bytes(32), turn, bytes(32), 1),
            AuditVerdict(*head, case, turn, "fail", 1, b""),
            RolloutVerdict(*head, case, "unavailable"),
        )
    )


def attested_event(run, state, c):
    """Anyone can send the contract any amount and data, and all validators then attest that."""
    address = c.pick((ADDRESS, ADDRESS, b"a" * 20, b"d" * 20))
    data = encode(forged_claim(run, address, c)) if c.below(4) else c.take(c.below(64))
    amount = c.pick((10**6, 10**6, 10**6, *(x for x in INTEGERS if 0 <= x <= 2**62)))
    kind = c.pick(("stake", "stake", "pool", "slash"))
    event = ChainEvent(next_chain_event(state), kind, address, amount, data[:MAX_CLAIM_BYTES])
    head = WIRE_VERSION, run.run_id, state.epoch, state.current.number
    voters = (member.name for member in state.current.validators)
    return [m.sign(DepositVote(*head, name, event), key_of(name)) for name in voters]


def check_state(state):
    assert decode_state(encode(state)) == state
    encode(summarize(state)), encode(summarize_accounts(state))
    assert not feature(state, StakeSettings) or funds_violations(state, ()) == []


def transition(c):
    """Forge statements of any members in some blocks of a run, and apply the rest of it."""
    name, version = c.pick(RUNS), c.pick(VERSIONS)
    run, blocks = run_of(name, version), history(name, version)
    start, outcome = c.below(len(blocks)), "rejected"
    state = blocks[start][0]
    for index, (_, txs) in enumerate(blocks[start : start + 8]):
        made = []
        for _ in range(1 + c.below(4) if index < 3 else 0):
            found = [x.statement for x in map(m.parse, txs) if not isinstance(x.statement, CORE)]
            if name == "chain" and c.below(2):
                made += attested_event(run, state, c)
            elif found and c.below(3):
                made.append(forged(c.pick(found), c))
            else:
                made.append(forged(unprompted(run, state, c.pick(run.members).name, c), c))
        applied = apply_block(state, [*made, *txs])
        if any(result.code == 0 for result in applied.results[: len(made)]):
            outcome = "accepted"
        check_state(state := applied.state)
    return outcome


class Forging(ByzantineWrapper):
    """A peer that forges some of its feature statements, and adds others."""

    def __init__(self, c, run, name, *arguments):
        super().__init__(ByzantinePbftPeer(run, name, *arguments))
        self.machine.screen = lambda tx: isinstance(m.parse(tx).statement, CORE)
        self._c, self._run, self._name, self._sent = c, run, name, {}

    def _filter(self, effects):
        return [out for effect in effects for out in self._rewrite(effect)]

    def _rewrite(self, effect):
        if not isinstance(effect, Broadcast) or effect.message[:1] != TRANSACTION:
            return [effect]
        c, tx = self._c, effect.message[1:]
        if tx not in self._sent:
            statement = m.parse(tx).statement
            self._sent[tx] = [tx if isinstance(statement, CORE) else forged(statement, c)]
            if c.rarely():
                extra = unprompted(self._run, self.application.state, self._name, c)
                self._sent[tx].append(forged(extra, c))
        return [Broadcast(TRANSACTION + each) for each in self._sent[tx]]


def roles(c):
    """Run complete peers beside one that forges. The others must finish, and blame only that."""
    name, version = c.pick(RUNS), c.pick(VERSIONS)
    forger = "l3" if name == "rollouts" else "d"
    harness = harness_of(name, version, byzantine={forger: lambda *args: Forging(c, *args)})
    play(harness)
    assert harness.violations() == []
    check_state(harness.application(harness.honest[0]).state)
    return "accepted"
