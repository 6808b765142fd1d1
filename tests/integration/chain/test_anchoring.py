"""A validator's anchoring against anvil, through outages, reorgs and stuck transactions.

The validator's clock is virtual. Each test has a contract of its own.
"""

import socket
import time

import pytest
from msgspec.structs import replace
from support.local_chain import address, rpc, settlement_of

from chain_runs import FOUNDERS, KEYS, SUCCESSORS, local_chain, signed_by
from checks import raises
from torchbft.features.chain.contract import anchoring
from torchbft.features.chain.contract.client import ChainError, Contract, ContractCall
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.features.chain.contract.signatures import newest_certified
from torchbft.features.chain.verifier import verify_anchors

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("anvil")]

INTERVAL, CONFIRMATIONS = 1000, 3
FIRST, *_, LAST = sorted(FOUNDERS.values(), key=address)
ALL_TURNS = 5 * anchoring.TURN_SECONDS


class Validator:
    def __init__(self, contract, key=FIRST):
        self.contract, self.now = contract, time.time()
        self.anchorer = anchoring.Anchorer(contract, key)

    def step(self, kept, after=0.0):
        """Let time pass, take one step, and return the number of the anchored checkpoint."""
        self.now += after
        self.anchorer.step(self.contract.status(), kept, self.now)
        if rpc(self.contract, "anvil_getAutomine"):
            rpc(self.contract, "evm_mine")  # anvil mines just after it replies
        return self.contract.status().number

    def catch_up(self, kept):
        self.step(kept)
        return self.step(kept, after=INTERVAL + ALL_TURNS)


@pytest.fixture
def contract(url):
    run = local_chain.run_of(FOUNDERS, anchor_interval=INTERVAL, confirmations=CONFIRMATIONS)
    contract = Contract(Deployment(run), url)
    before = rpc(contract, "evm_snapshot")
    local_chain.give_coins(contract, *KEYS.values())
    contract.transact(contract.prepare_deployment(), KEYS["a"])
    yield contract
    rpc(contract, "evm_setAutomine", True)
    rpc(contract, "evm_revert", before)


def history(contract, count):
    return signed_by(contract.deployment, [settlement_of(n + 1, FOUNDERS) for n in range(count)])


def test_validators_take_turns_and_keep_the_interval(contract):
    first, last, kept = Validator(contract), Validator(contract, LAST), history(contract, 3)
    assert last.step(kept[:1]) == 0
    assert first.step(kept[:1]) == 1
    assert last.step(kept) == 1
    assert last.step(kept, after=INTERVAL / 2) == 1
    assert last.step(kept, after=INTERVAL / 2 + ALL_TURNS) == 3, "the others did not anchor"


def test_anchoring_old_checkpoints_does_not_hold_back_new_ones(contract):
    validator, kept = Validator(contract), history(contract, 4)
    assert validator.step(kept[:1]) == validator.step(kept) == 1
    rpc(contract, "evm_increaseTime", INTERVAL)
    old = newest_certified(contract.deployment, kept[:2], 1, contract.validators(), 3)
    contract.transact(contract.prepare_anchor(*old), LAST)
    assert validator.step(kept, after=INTERVAL + ALL_TURNS) == 4


def test_a_checkpoint_that_a_reorg_removed_is_anchored_again(contract):
    validator, kept = Validator(contract), history(contract, 1)
    fork = rpc(contract, "evm_snapshot")
    assert validator.step(kept) == 1
    rpc(contract, "evm_revert", fork)
    rpc(contract, "anvil_mine", 3)
    assert contract.status().number == 0
    assert validator.catch_up(kept) == 1


def test_a_nonce_gap_and_a_dropped_transaction_are_filled(contract):
    validator, kept = Validator(contract), history(contract, 1)
    nonce = contract.nonce(FIRST, "latest")
    rpc(contract, "evm_setAutomine", False)
    validator.step(kept)
    rpc(contract, "anvil_dropAllTransactions")
    contract.send(ContractCall(address(FIRST), b""), FIRST, nonce + 1)
    rpc(contract, "evm_mine")
    assert contract.nonce(FIRST, "latest") == nonce
    validator.step(kept, after=anchoring.RESEND_SECONDS)
    rpc(contract, "evm_mine")
    assert (contract.status().number, contract.nonce(FIRST, "latest")) == (1, nonce + 2)


def test_a_stuck_transaction_is_replaced_by_a_newer_checkpoint(contract):
    validator, kept = Validator(contract), history(contract, 2)
    nonce = contract.nonce(FIRST, "latest")
    rpc(contract, "evm_setAutomine", False)
    validator.step(kept[:1])
    validator.step(kept, after=1)  # too early to replace it
    validator.step(kept, after=anchoring.RESEND_SECONDS)
    rpc(contract, "evm_mine")
    status = contract.status()
    assert (status.number, status.anchor_count) == (2, 1)
    assert contract.nonce(FIRST, "pending") == nonce + 1


def test_the_contract_follows_a_change_of_validators_that_happened_in_an_outage(contract):
    deployment = contract.deployment
    old = signed_by(deployment, [settlement_of(1, SUCCESSORS)], "dab")
    new = signed_by(deployment, [settlement_of(n, SUCCESSORS) for n in (2, 3)], "def")
    validator = Validator(contract, KEYS["e"])
    assert validator.catch_up(new) == 0
    assert validator.step(old + new) == 1
    assert set(contract.validators()) == set(map(address, SUCCESSORS.values()))
    assert validator.step(old + new, after=ALL_TURNS) == 3


def test_a_deposit_is_reported_only_once_it_is_confirmed(contract):
    fork, minimum = rpc(contract, "evm_snapshot"), contract.deployment.minimum
    contract.transact(contract.prepare("deposit", b"gone", units=minimum), KEYS["e"])
    rpc(contract, "anvil_mine", CONFIRMATIONS - 1)
    assert contract.confirmed_events(0, 10) == []
    rpc(contract, "evm_revert", fork)
    contract.transact(contract.prepare("fund", units=minimum + 1), KEYS["f"])
    rpc(contract, "anvil_mine", CONFIRMATIONS)
    (event,) = contract.confirmed_events(0, 10)
    assert (event.kind, event.address, event.amount) == ("pool", address(KEYS["f"]), minimum + 1)
    assert contract.confirmed_events(1, 10) == []


def test_a_checkpoint_that_differs_from_the_ledger_is_noticed(contract):
    validator, kept = Validator(contract), history(contract, 1)
    own = kept[0].settlement
    assert verify_anchors(contract, [own]).problems, "nothing is anchored"
    validator.step(kept)
    assert not verify_anchors(contract, [own]).problems
    for change in ({"model_root": bytes(32)}, {"contributions_root": bytes(32)}, {"burned": 1}):
        assert verify_anchors(contract, [replace(own, **change)]).problems
    with raises(ChainError, "anchor-mismatch"):
        validator.step(signed_by(contract.deployment, [replace(own, model_root=bytes(32))]))


def test_a_validator_reports_a_contract_that_has_timed_out(contract):
    rpc(contract, "evm_increaseTime", contract.deployment.settings.timeout)
    rpc(contract, "evm_mine")
    with raises(ChainError, "contract-closed"):
        Validator(contract).step(history(contract, 1))


def test_failures_have_a_code_and_do_not_show_the_url(contract, url):
    run = local_chain.run_of(FOUNDERS)
    with raises(ChainError, "not-deployed"):
        Contract(Deployment(run), url).status()
    with raises(ChainError, "wrong-chain"):
        Contract(Deployment(replace(run, chain=replace(run.chain, chain_id=1))), url).check_chain()
    with raises(ChainError, "reverted"):
        contract.transact(contract.prepare("withdraw", address(FIRST)), FIRST)
    with raises(ChainError, "insufficient-funds"):
        contract.transact(contract.prepare("fund", units=10**12), FIRST)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        down = f"http://127.0.0.1:{closed.getsockname()[1]}/api-secret"
        with raises(ChainError, "rpc-unreachable") as caught:
            Contract(contract.deployment, down).status()
    assert "api-secret" not in str(caught.value)
