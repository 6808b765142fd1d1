"""Invariants of the accounts and of the tally, under arbitrary operations and Byzantine members."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from credit_runs import NAMES, accounts_of, credit_harness, events_of, staked_run
from thinning import further
from torchbft.attacks.protocol.agent import Agent
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.credit.interface import Scored
from torchbft.features.credit.ledger import accounts
from torchbft.features.credit.ledger.bridge import ChainEvent, stake_state
from torchbft.features.credit.ledger.events import RoundRated
from torchbft.features.credit.ledger.scores import rate_updates
from torchbft.features.credit.ledger.staking import update_stake
from torchbft.features.credit.ledger.statements import (
    DepositVote,
    ScoreReveal,
    ScoreTimeout,
    SeatRequest,
    SetStake,
)
from torchbft.features.credit.simulator.part import application_of, funds_violations
from torchbft.features.scoring.ledger import MAX_SCORE
from torchbft.primitives.effects import Broadcast
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.wire import WIRE_VERSION, decode, encode
from torchbft.protocols.peer import BlockCommitted, create_application
from torchbft.protocols.round.ledger import messages as m
from torchbft.sim.round.harness import identity_of

KEYS = st.sampled_from([bytes([index]) * 32 for index in range(4)])
AMOUNTS, ROUNDS = st.integers(0, 2**40), st.integers(0, 9)
OPERATIONS = st.one_of(
    st.tuples(st.just(accounts.bond), KEYS, KEYS, AMOUNTS),
    st.tuples(st.just(accounts.unbond), KEYS, AMOUNTS, ROUNDS),
    st.tuples(st.just(accounts.pay), st.dictionaries(KEYS, AMOUNTS), AMOUNTS, AMOUNTS, ROUNDS),
    st.tuples(st.just(accounts.release), ROUNDS, st.frozensets(KEYS)),
    st.tuples(st.just(accounts.slash), KEYS, st.lists(KEYS), st.integers(0, 50)),
    st.tuples(st.just(accounts.return_escrow), KEYS),
    st.tuples(st.just(accounts.fund_pool), AMOUNTS),
)


@settings(max_examples=60)
@given(st.lists(OPERATIONS, min_size=8, max_size=24))
def test_units_are_conserved_and_no_amount_is_negative(operations: list[tuple]) -> None:
    opened = (
        accounts.Account(bytes([index]) * 32, balance=2**39, stake=999, deposited=2**39 + 999)
        for index in range(3)
    )
    funds = accounts.fund_pool(accounts.Accounts().put(*opened), 2**39)
    for operation, *arguments in operations:
        before, funds = funds, operation(funds, *arguments)
        funded = arguments[0] if operation is accounts.fund_pool else 0
        assert funds.total == funds.issued == before.issued + funded
        assert decode(encode(funds), accounts.Accounts, limit=2**16) == funds, (
            "counts are at least 0"
        )
        if operation is accounts.release:
            assert all(funds.get(key) == before.get(key) for key in arguments[1])


def test_the_funds_checker_sees_minted_and_negative_units() -> None:
    state = create_application(staked_run(2)).state
    funds = stake_state(state).funds
    assert funds_violations(state, NAMES) == []
    assert len(funds_violations(update_stake(state, funds=replace(funds, burned=1)), NAMES)) == 1
    negative = replace(funds, burned=-1, pool=funds.pool + 1)
    assert len(funds_violations(update_stake(state, funds=negative), NAMES)) == 1


@settings(max_examples=60)
@given(st.data(), st.integers(0, 3))
def test_f_scorers_cannot_move_a_rating_outside_the_honest_range(data, f: int) -> None:
    scores = st.integers(-MAX_SCORE, MAX_SCORE)
    honest = data.draw(st.lists(scores, min_size=f + 1, max_size=2 * f + 3))
    forged = data.draw(st.lists(scores, min_size=f, max_size=f))
    (rating,) = rate_updates([[score] for score in honest + forged], f)
    lowest = rating.support - rating.spread
    assert min(honest) <= lowest <= rating.median <= rating.support <= max(honest)


def test_more_than_f_scorers_can() -> None:
    assert rate_updates([[0], [MAX_SCORE], [MAX_SCORE]], f=1)[0].median == MAX_SCORE


class Saboteur(Agent):
    """Scores at random, and after each block signs arbitrary statements about others' stake."""

    name = "saboteur"

    def on_input(self, event, now):
        if isinstance(event, Scored) and event.scores:
            return [
                Scored(event.round, tuple(self.random.randint(-5000, 4000) for _ in event.scores))
            ]
        return [event]

    def on_effect(self, effect, now):
        if not isinstance(effect, BlockCommitted):
            return [effect]
        state, random = self.application.state, self.random
        number, victim = state.current.number, random.choice(self.victims)
        own, theirs = (
            (WIRE_VERSION, state.genesis.run_id, state.epoch, number, name)
            for name in (self.me, victim)
        )
        seen = [
            slot.txs[0] for part in state.rounds for slot in part.slots if slot.author == victim
        ]
        pair = tuple(random.sample(seen, min(len(seen), 2)))
        claim = application_of(self.run, random.choice(["x", "y", victim]))
        statements = [
            SetStake(*theirs, 0),
            SetStake(*own, random.choice([0, 10_000, 15_000, 2**62])),
            SeatRequest(*own, claim, random.random() < 0.5),
            SeatRequest(*theirs, claim, True),
            DepositVote(*own, ChainEvent(0, "slash", victim.encode() * 20, 1)),
            m.EvidenceTx(*own, Evidence(Fault.EQUIVOCATION, victim, number, pair)),
            ScoreReveal(*own, bytes(32), random.randbytes(random.choice([0, 7, 8]))),
            ScoreTimeout(*own, max(number - 1, 0), random.random() < 0.5),
        ]
        return [effect, *(Broadcast(self.signed(one)) for one in random.sample(statements, 4))]


@pytest.mark.parametrize(
    "seed", [0, pytest.param(1, marks=pytest.mark.slow), *map(further, range(2, 8))]
)
def test_no_action_of_f_members_costs_an_honest_member_its_stake(seed: int) -> None:
    balances = {identity_of(name).public.hex(): 20_000 for name in NAMES}
    run, random = staked_run(5, admission="stake", balances=balances), Random(seed)
    saboteur = type("Saboteur", (Saboteur,), {"run": run})
    build = peer_builder(saboteur, seed=bytes([seed]), attackers=["d"])
    harness = credit_harness(run, seed=seed, byzantine={"d": build})
    harness.start()
    harness.cluster.run(random.uniform(0.3, 3.0))
    harness.cluster.crash(random.choice("abc"))
    harness.start()
    assert harness.cluster.run(600.0, lambda: set("abc") <= harness.finished), harness.halted
    assert harness.violations() == []
    assert events_of(harness, RoundRated)
    for name in "abc":
        account = accounts_of(harness)[name]
        assert (account.stake, account.balance - account.earned) == (10_000, 20_000)
