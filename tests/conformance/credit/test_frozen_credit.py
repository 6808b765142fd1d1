"""Frozen bytes of credit and stake. A change here makes stored runs with them unreadable."""

import hashlib

from credit_runs import NAMES, staked_run
from torchbft.features.credit.ledger import accounts, records, scores
from torchbft.features.credit.ledger.bridge import (
    contributions_root,
    next_settlement,
    stake_state,
)
from torchbft.features.credit.ledger.queries import score_digest
from torchbft.features.credit.ledger.statements import (
    DepositVote,
    ScoreCommitment,
    ScoreReveal,
    ScoreTimeout,
    SeatRequest,
    SetStake,
)
from torchbft.features.credit.role.scorer import batch_seed
from torchbft.features.credit.simulator.part import application_of
from torchbft.features.scoring.ledger import encode_scores
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.state import PayloadRef

FROZEN = {
    "run id": "ffc5f7c0e226afd78d97c5fe96f0f980",
    "statements": "89af6a022a901d5dda16e699b57cfc31",
    "settings": "53c0e5df5680b54aa8a1d6962e41a0bd",
    "digests": "bfa062b2ba8ed3f7b23c152693ca3c47",
    "credit": "6bf104eb1715be5814fd739af3daead5",
    "stake": "def3b8586a84269ddf4ea024e696caed",
}


def generated() -> dict[str, object]:
    addresses = {name: "0x" + (name.encode() * 20).hex() for name in NAMES}
    run = staked_run(3, version=2, admission="stake", balances={"ab" * 32: 7})
    on_chain = staked_run(3, version=2, on_chain=True, addresses=addresses)
    on_chain = create_application(on_chain).state
    header, claim = (WIRE_VERSION, bytes(32), 0, 1, "a"), application_of(run, "e", b"e" * 20)
    reveal = ScoreReveal(*header, b"s" * 32, encode_scores([1000, -4000, 0]))
    updates = (PayloadRef("a", b"p" * 32, 9, bytes(32)), PayloadRef("b", b"q" * 32, 9, bytes(32)))
    funds = stake_state(create_application(run).state).funds
    first, second = (account.identity for account in funds.accounts[:2])
    funds = accounts.pay(accounts.unbond(funds, first, 5, 9), {first: 7, second: 2}, 11, 1000, 4)
    standing = records.CreditStanding("a", 500)
    for column in ([900, 1300, 150, -70], [190, 90, -30, 0], [190, 199, -400, -900]):
        (rating,) = scores.rate_updates([[score] for score in column], f=1)
        standing = scores.after_rating(standing, rating, True, 4)
    return {
        "run id": run.run_id,
        "statements": (
            ScoreCommitment(*header, score_digest(reveal)),
            reveal,
            ScoreTimeout(*header, 0, True),
            SeatRequest(*header, claim, True),
            SetStake(*header, 5),
            DepositVote(*header, records.ChainEvent(2, "stake", b"e" * 20, 5, encode(claim))),
        ),
        "settings": records.credit_features(run),
        "digests": (contributions_root(updates), batch_seed(b"s" * 32, updates)),
        "credit": records.CreditState(
            (standing,), (records.RoundScores(0, b"", ("a",), NAMES, 1),)
        ),
        "stake": records.StakeState(
            accounts.slash(funds, second, [first], 10),
            (claim.admit,),
            (records.Newcomer(claim.admit, 3),),
            settlement=next_settlement(on_chain, final=False),
        ),
    }


def test_encodings_and_arithmetic_are_unchanged() -> None:
    found = {name: hashlib.sha256(encode(x)).hexdigest()[:32] for name, x in generated().items()}
    assert found == FROZEN
