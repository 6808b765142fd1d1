"""A guest gains nothing by choosing when it is present."""

import pytest
from msgspec.structs import replace

from torchbft.features.credit.simulator.churn import Churn, Visit
from torchbft.features.screening.ledger.records import Checks
from torchbft.features.screening.simulator import SimulatedJudges
from torchbft.primitives.effects import Received
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.screening import Screening
from torchbft.protocols.peer import TRANSACTION
from torchbft.protocols.round.ledger.messages import WIRE_VERSION, Commitment, sign
from torchbft.protocols.round.ledger.state import extension
from torchbft.protocols.round.roles.interface import DropRound
from torchbft.sim.round.harness import RoundHarness, identity_of, key_of, simulated_run

OLD_AND_NEW = pytest.mark.parametrize(("version", "succeeds"), [(5, True), (LATEST_VERSION, False)])


def started(founders, guests, version, parts=(), **settings):
    stake = Stake(admission="stake", balances={identity_of(x).public.hex(): 10_000 for x in guests})
    run = simulated_run(founders, rounds=200, version=version)
    run = replace(run, credit=Credit(probation_rounds=2), stake=stake, **settings)
    harness = RoundHarness(run, joiners=guests, parts=parts)
    churn = Churn(harness, dict.fromkeys(guests, Visit(0, 200)))
    harness.start()
    return harness, churn


def advance(harness, rounds):
    last = harness.state.current.number + rounds
    assert harness.cluster.run(3600, lambda: harness.halted or harness.state.current.number >= last)


@OLD_AND_NEW
def test_staying_away_until_f_falls(version, succeeds):
    judges = SimulatedJudges()
    judges.harmful = {"x"}
    harness, churn = started("abc", "x", version, [judges], screening=Screening())

    def has_second_term():
        return any(x.count == 2 for x in extension(harness.state, Checks).history.exclusions)

    assert harness.cluster.run(600, has_second_term)
    judges.harmful = set()
    first = harness.state.current.number
    churn.vanish("x")
    advance(harness, 3)
    harness.switched_off.remove("x")
    harness.start("x")
    advance(harness, 7)
    sent = [n for n in judges.results if n >= first and "x" in harness.sets.decided[n]]
    assert sent
    assert any("x" not in judges.results[number].dropped for number in sent) == succeeds


@OLD_AND_NEW
def test_committing_once_each_round_is_void(version, succeeds):
    harness, churn = started("abcd", "xy", version)
    assert harness.cluster.run(600, lambda: ["x", "y"] in churn.counted.values())

    def commit_late(peer, effect):
        for guest in "xy" if isinstance(effect, DropRound) else "":
            header = WIRE_VERSION, harness.run.run_id, harness.state.epoch, effect.round, guest
            tx = sign(Commitment(*header, bytes(32), b""), key_of(guest))
            harness.cluster.feed(peer, Received(guest, TRANSACTION + tx), 0.1)

    churn.vanish("x")
    churn.vanish("y")
    harness.listeners.append(commit_late)
    advance(harness, 8)
    assert bool(harness.halted) == succeeds
