"""Unit tests of the Vyper contract, on titanoboa. ``make test-contract`` runs them.

They do not import torchbft: digests come from eth-account's own implementation of EIP-712.
"""

import json
import random
import runpy
from pathlib import Path

import boa
import pytest
from eth_abi import encode
from eth_account import Account
from eth_account.messages import encode_typed_data
from eth_utils import keccak

BUILD = runpy.run_path(str(Path(__file__).with_name("build_artifact.py")))
ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
RUN_ID, UNIT, MINIMUM, TIMEOUT, CHALLENGE, PERCENT = b"r" * 32, 10**9, 100, 10_000, 600, 10
KEYS = sorted(
    (Account.from_key(bytes([i]) * 32) for i in range(1, 8)), key=lambda k: int(k.address, 16)
)
A, B, C, D, E, SPONSOR, REPORTER = (key.address for key in KEYS)
FOUNDERS = [(address, 1) for address in (A, B, C, D)]
FIELDS = {
    "number": "uint256",
    "round": "uint256",
    "modelRoot": "bytes32",
    "contributionsRoot": "bytes32",
    "validatorsHash": "bytes32",
    "positionsHash": "bytes32",
    "burned": "uint256",
    "isFinal": "bool",
}
REENTRANT = """
target: address
reentered: public(bool)

@external
@payable
def call(target: address, data: Bytes[256]):
    self.target = target
    raw_call(target, data, value=msg.value)

@external
@payable
def __default__():
    data: Bytes[36] = abi_encode(self, method_id=method_id("withdraw(address)"))
    self.reentered = raw_call(self.target, data, revert_on_failure=False)
"""


@pytest.fixture(scope="module")
def deployer():
    for key in KEYS:
        boa.env.set_balance(key.address, 10**30)
    return boa.load_partial(str(BUILD["SOURCE"]))


def deploy(deployer, validators=FOUNDERS, run_id=RUN_ID):
    return deployer.deploy(run_id, UNIT, MINIMUM, TIMEOUT, CHALLENGE, PERCENT, validators)


@pytest.fixture(scope="module")
def contract(deployer):
    """Four validators with 1,000 units each, and a pool of 500. Each test starts from here."""
    deployed = deploy(deployer)
    for address in (A, B, C, D):
        deployed.deposit(b"claim", value=1000 * UNIT, sender=address)
    deployed.fund(value=500 * UNIT, sender=SPONSOR)
    return deployed


def header_of(number, positions=(), validators=FOUNDERS, *, burned=0, final=False, root=b"m" * 32):
    validators_hash = keccak(encode(["(address,uint64)[]"], [validators]))
    positions_hash = keccak(encode(["(address,uint64,uint64,uint64)[]"], [positions]))
    return (number, number, root, b"c" * 32, validators_hash, positions_hash, burned, final)


def sign(contract, header, address, **domain):
    own = {"name": "torchbft", "version": "1", "chainId": boa.env.evm.patch.chain_id}
    own |= {"verifyingContract": str(contract.address), "salt": RUN_ID}
    types = {"Checkpoint": [{"name": name, "type": kind} for name, kind in FIELDS.items()]}
    message = encode_typed_data(own | domain, types, dict(zip(FIELDS, header, strict=True)))
    signed = next(key for key in KEYS if key.address == address).sign_message(message)
    return signed.r, signed.s, signed.v


def anchor(contract, number, positions=(), validators=FOUNDERS, signers=(A, B, C), **fields):
    header = header_of(number, positions, validators, **fields)
    signatures = [sign(contract, header, address) for address in signers]
    contract.anchor(header, signatures, validators, list(positions))


def withdraw(contract, address):
    before = boa.env.get_balance(address)
    contract.withdraw(address, sender=address)
    return (boa.env.get_balance(address) - before) / UNIT


def conflict(contract, address):
    first, second = header_of(7), header_of(7, root=b"x" * 32)
    return first, sign(contract, first, address), second, sign(contract, second, address)


def test_the_artifact_matches_the_source():
    source, shipped = BUILD["SOURCE"].read_text(), json.loads(BUILD["ARTIFACT"].read_text())
    assert BUILD["compile_artifact"](source) == shipped, "run make contract"


# --- Checkpoints ----------------------------------------------------------------------------------


def test_a_quorum_anchors_newer_checkpoints_only(contract):
    anchor(contract, 1)
    anchor(contract, 5, root=b"n" * 32)
    status = contract.status()
    assert (status.number, status.round, status.model_root) == (5, 5, b"n" * 32)
    assert [contract.anchors(i).number for i in range(status.anchor_count)] == [1, 5]
    for number in (5, 4):
        with boa.reverts("out of order"):
            anchor(contract, number)
    earlier_round = (6, 4, *header_of(6)[2:])
    with boa.reverts("out of order"):
        contract.anchor(
            earlier_round, [sign(contract, earlier_round, x) for x in (A, B, C)], [], []
        )


@pytest.mark.parametrize(
    ("signers", "reason"),
    [
        ((), "no quorum"),
        ((A, B), "no quorum"),
        ((A, B, E), "no quorum"),
        ((A, B, B), "signers not ascending"),
        ((A, B, A), "signers not ascending"),
    ],
)
def test_outsiders_and_repeated_signers_do_not_make_a_quorum(contract, signers, reason):
    with boa.reverts(reason):
        anchor(contract, 1, signers=signers)


def test_the_quorum_is_counted_in_voting_power(deployer):
    weighted = [(A, 1), (B, 1), (C, 1), (D, 4)]
    contract = deploy(deployer, weighted)
    for signers in ((A, B, C), (D,)):
        with boa.reverts("no quorum"):
            anchor(contract, 1, validators=weighted, signers=signers)
    anchor(contract, 1, validators=weighted, signers=(A, D))


def test_malleated_and_invalid_signatures_are_rejected(contract):
    header = header_of(1)
    good = [sign(contract, header, address) for address in (A, B, C)]
    r, s, v = good[2]
    for bad in ((r, ORDER - s, 55 - v), (r, s, 0), (0, 0, 27)):
        with boa.reverts("invalid signature"):
            contract.anchor(header, [*good[:2], bad], [], [])
    contract.anchor(header, good, [], [])


@pytest.mark.parametrize(
    "domain", [{"chainId": 999}, {"salt": b"x" * 32}, {"verifyingContract": E}]
)
def test_signatures_for_another_chain_run_or_contract_do_not_count(deployer, domain):
    contract, header = deploy(deployer, [(A, 1)]), header_of(1, validators=[(A, 1)])
    with boa.reverts("no quorum"):
        contract.anchor(header, [sign(contract, header, A, **domain)], [], [])
    contract.anchor(header, [sign(contract, header, A)], [], [])


def test_the_sender_cannot_change_what_was_signed(contract):
    positions, validators = [(A, 1000, 10, 1000)], FOUNDERS[1:]
    header = header_of(1, positions, validators)
    signatures = [sign(contract, header, address) for address in (A, B, C)]
    with boa.reverts("wrong positions"):
        contract.anchor(header, signatures, validators, [(A, 1000, 11, 1000)])
    with boa.reverts("wrong validators"):
        contract.anchor(header, signatures, [(E, 1)], positions)
    for index, value in enumerate([2, 2, *[b"x" * 32] * 4, 1, True]):
        changed = (*header[:index], value, *header[index + 1 :])
        with pytest.raises(boa.BoaError, match=r"no quorum|signers not ascending"):
            contract.anchor(changed, signatures, validators, positions)


def test_the_old_validators_hand_over_and_then_lose_their_say(contract):
    new = [(C, 1), (D, 1), (E, 1)]
    with boa.reverts("no quorum"):
        anchor(contract, 1, validators=new, signers=(C, D, E))
    anchor(contract, 1, validators=new)
    assert [tuple(one) for one in contract.validators()] == new
    with boa.reverts("no quorum"):
        anchor(contract, 2, validators=new, signers=(A, B, C, D))
    anchor(contract, 2, validators=new, signers=(C, D, E))


@pytest.mark.parametrize(
    ("validators", "reason"),
    [([], "no voting power"), ([(A, 1), (A, 1)], "validators not ascending")],
)
def test_an_unusable_validator_set_is_rejected(contract, validators, reason):
    with boa.reverts(reason):
        anchor(contract, 1, validators=validators)


# --- Funds ----------------------------------------------------------------------------------------


def test_deposits_are_numbered_and_must_be_whole_units_above_the_minimum(contract):
    assert [contract.messages(i).kind for i in range(5)] == [0, 0, 0, 0, 1]
    first = contract.messages(0)
    assert (first.account, first.amount, first.claim) == (A, 1000, b"claim")
    for value, reason in [
        (MINIMUM * UNIT + 1, "fraction of a unit"),
        ((MINIMUM - 1) * UNIT, "below the minimum"),
        (2**62 * UNIT, "too many units"),
    ]:
        with boa.reverts(reason):
            contract.deposit(b"", value=value, sender=E)


def test_only_released_units_can_be_withdrawn_and_only_once(contract):
    anchor(contract, 1, [(A, 1000, 30, 1020)])
    assert withdraw(contract, A) == 30
    for address in (A, B, SPONSOR):
        with boa.reverts("nothing to withdraw"):
            withdraw(contract, address)
    anchor(contract, 2, [(A, 1000, 1050, 0)])
    with boa.reverts("no recipient"):
        contract.withdraw("0x" + "00" * 20, sender=A)
    assert withdraw(contract, A) == 1020


@pytest.mark.parametrize(
    ("positions", "burned", "reason"),
    [
        ([(A, 1000, 10, 1491)], 5, "units created"),
        ([(E, 0, 0, 300), (B, 1000, 0, 1300)], 5, "units created"),
        ([], 501, "units created"),
        ([(A, 1001, 10, 1000)], 5, "unknown deposit"),
        ([(A, 1000, 9, 1000)], 5, "release revoked"),
        ([], 4, "burned units restored"),
    ],
)
def test_not_even_a_quorum_can_create_units(contract, positions, burned, reason):
    anchor(contract, 1, [(A, 1000, 10, 990)], burned=5)
    with boa.reverts(reason):
        anchor(contract, 2, positions, burned=burned)


def test_after_the_timeout_everyone_leaves_with_the_last_settlement(contract):
    boa.env.time_travel(seconds=TIMEOUT - 100)
    anchor(contract, 1, [(A, 1000, 0, 1150), (B, 1000, 0, 0)], burned=950)
    contract.deposit(b"", value=100 * UNIT, sender=B)  # the ledger never sees it
    boa.env.time_travel(seconds=TIMEOUT - 100)
    assert contract.withdrawable(A) == 0, "a checkpoint restarts the timeout"
    boa.env.time_travel(seconds=100)
    with boa.reverts("closed"):
        anchor(contract, 2)
    with boa.reverts("closed"):
        contract.deposit(b"", value=100 * UNIT, sender=E)
    paid = [withdraw(contract, address) for address in (A, B, C, D, SPONSOR)]
    assert paid == [1150, 100, 1000, 1000, 400]
    assert boa.env.get_balance(contract.address) == 950 * UNIT
    with boa.reverts("nothing to withdraw"):
        withdraw(contract, SPONSOR)


def test_the_final_checkpoint_frees_the_stakes_after_the_challenge_period(contract):
    anchor(contract, 1, [(A, 1000, 0, 1000)], final=True)
    with boa.reverts("closed"):
        anchor(contract, 2)
    assert contract.withdrawable(A) == 0
    boa.env.time_travel(seconds=CHALLENGE)
    assert withdraw(contract, A) == 1000


def test_a_recipient_cannot_reenter(contract):
    wallet = boa.loads(REENTRANT)
    wallet.call(
        contract.address, contract.deposit.prepare_calldata(b""), value=100 * UNIT, sender=E
    )
    boa.env.time_travel(seconds=TIMEOUT)
    wallet.call(contract.address, contract.withdraw.prepare_calldata(wallet.address))
    assert (wallet.reentered(), boa.env.get_balance(wallet.address)) == (False, 100 * UNIT)


# --- Conflicting checkpoints ----------------------------------------------------------------------


def test_only_two_checkpoints_with_one_number_and_one_signer_slash(contract):
    first, signature, second, _ = conflict(contract, A)
    later, (r, s, v) = header_of(8), signature
    for arguments, reason in [
        ((first, signature, first, (r, ORDER - s, 55 - v)), "no conflict"),
        ((first, signature, later, sign(contract, later, A)), "no conflict"),
        ((first, signature, second, sign(contract, second, B)), "different signers"),
        ((first, signature, second, sign(contract, second, A, chainId=999)), "different signers"),
        ((first, (0, 0, 27), second, (0, 0, 27)), "invalid signature"),
        (conflict(contract, E), "not a validator"),
    ]:
        with boa.reverts(reason):
            contract.slash(*arguments)


def test_a_depositor_can_be_reported_only_once_it_has_been_a_validator(contract):
    contract.deposit(b"", value=1000 * UNIT, sender=E)
    with boa.reverts("not a validator"):
        contract.slash(*conflict(contract, E))
    anchor(contract, 1, validators=[*FOUNDERS, (E, 1)])
    anchor(contract, 2, validators=FOUNDERS[:3], signers=(A, B, C, D))
    for former in (D, E):
        contract.slash(*conflict(contract, former), sender=REPORTER)
    assert contract.reported_by(REPORTER) == [D, E]


@pytest.mark.parametrize(("reports_first", "recovered"), [(True, 10 * PERCENT), (False, 0)])
def test_a_convicted_validator_recovers_at_most_the_reporters_share(
    contract, reports_first, recovered
):
    anchor(contract, 1, [(D, 1000, 0, 1000)])
    if reports_first:
        contract.slash(*conflict(contract, D), sender=D)
    anchor(contract, 2, [(A, 0, 100, 0), (D, 1000, 0, 0)], FOUNDERS[:3], burned=900)
    if not reports_first:
        contract.slash(*conflict(contract, D), sender=D)
    boa.env.time_travel(seconds=TIMEOUT)
    assert (contract.bounty(D), contract.withdrawable(D)) == (recovered, 0)


@pytest.mark.parametrize("ledger_lives", [True, False])
def test_a_double_signer_loses_its_account_and_the_reporter_is_paid(contract, ledger_lives):
    contract.slash(*conflict(contract, D), sender=REPORTER)
    assert (contract.messages(5).kind, contract.messages(5).account) == (2, D)
    assert contract.reported_by(REPORTER) == [D]
    with boa.reverts("already slashed"):
        contract.slash(*conflict(contract, D), sender=E)
    with boa.reverts("already slashed"):
        contract.deposit(b"", value=100 * UNIT, sender=D)
    if ledger_lives:
        anchor(contract, 1, [(D, 1000, 0, 0)], burned=1000)
    else:
        boa.env.time_travel(seconds=TIMEOUT)
    with boa.reverts("not the reporter"):
        contract.claim_bounty(D, E, sender=E)
    before = boa.env.get_balance(REPORTER)
    contract.claim_bounty(D, REPORTER, sender=REPORTER)
    assert boa.env.get_balance(REPORTER) - before == 100 * UNIT
    boa.env.time_travel(seconds=TIMEOUT)
    with boa.reverts("nothing to withdraw"):
        contract.claim_bounty(D, REPORTER, sender=REPORTER)
    with boa.reverts("nothing to withdraw"):
        withdraw(contract, D)


@pytest.mark.parametrize("seed", range(3))
def test_random_histories_pay_everyone_exactly_what_the_ledger_says(contract, seed):
    """The model is a plain ledger. The contract must end with only the burned units."""
    rng, members = random.Random(seed), (A, B, C, D)
    credited, held = dict.fromkeys(members, 1000), dict.fromkeys(members, 1000)
    released, paid = dict.fromkeys(members, 0), dict.fromkeys(members, 0)
    pool, burned = 500, 0
    for number in range(1, 9):
        earner, leaver, loser, depositor = (rng.choice(members) for _ in range(4))
        reward, unbonded = rng.randint(0, pool // 2), rng.randint(0, held[leaver])
        pool, held[earner] = pool - reward, held[earner] + reward
        held[leaver], released[leaver] = held[leaver] - unbonded, released[leaver] + unbonded
        lost = rng.randint(0, held[loser])
        held[loser], burned = held[loser] - lost, burned + lost
        contract.deposit(b"", value=100 * UNIT, sender=depositor)
        credited[depositor], held[depositor] = credited[depositor] + 100, held[depositor] + 100
        if number == 8 or rng.random() < 0.6:
            positions = [(x, credited[x], released[x], held[x]) for x in members]
            anchor(contract, number, positions, burned=burned)
        if contract.withdrawable(leaver):
            paid[leaver] += withdraw(contract, leaver)
            assert paid[leaver] <= released[leaver]
    boa.env.time_travel(seconds=TIMEOUT)
    for address in members:
        paid[address] += withdraw(contract, address) if contract.withdrawable(address) else 0
    assert paid == {address: released[address] + held[address] for address in members}
    assert withdraw(contract, SPONSOR) == pool
    assert boa.env.get_balance(contract.address) == burned * UNIT
