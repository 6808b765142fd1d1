"""Reports of conflicting checkpoints on anvil, with the contract of each run file version."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace
from support.local_chain import address, settlement_of

from chain_runs import FOUNDERS, KEYS, local_chain, signed_by
from checks import raises
from torchbft.features.chain.contract.client import ChainError, Contract
from torchbft.features.chain.contract.encoding import Checkpoint, Deployment, sign, split_signatures
from torchbft.features.chain.contract.signatures import newest_certified

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("anvil")]


@pytest.mark.parametrize(("version", "recovered"), [(2, 1000), (3, 0)])
def test_a_convicted_contributor_recovers_nothing_since_version_3(url, version, recovered):
    deployment = Deployment(replace(local_chain.run_of(FOUNDERS), version=version))
    contract, auditor, cheat = Contract(deployment, url), KEYS["a"], KEYS["e"]
    local_chain.give_coins(contract, auditor, cheat)
    contract.transact(contract.prepare_deployment(), auditor)
    contract.transact(contract.prepare("deposit", b"", units=10_000), cheat)
    accounts = [(cheat, 10_000, 0, 0), (auditor, 0, 1000, 0)]
    conviction = replace(settlement_of(1, FOUNDERS, accounts), burned=9000)
    proof = []
    for round in (1, 2):
        header = Checkpoint.of(conviction).header._replace(round=round)
        proof += [header, *split_signatures([sign(deployment.digest(header), cheat)])]
    with nullcontext() if recovered else raises(ChainError, "reverted"):
        contract.transact(contract.prepare("slash", *proof), cheat)
    kept = signed_by(deployment, [conviction])
    signed = newest_certified(deployment, kept, 0, contract.validators(), 3)
    contract.transact(contract.prepare_anchor(*signed), auditor)
    assert contract.read("bounty", address(cheat)) == recovered
    contract.transact(contract.prepare("withdraw", address(auditor)), auditor)
