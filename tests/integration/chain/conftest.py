"""A real anvil node on loopback for each test module."""

import pytest

from chain_runs import local_chain
from torchbft.features.chain.contract import wallet


@pytest.fixture(scope="module")
def url():
    if local_chain.find_anvil() is None:
        pytest.skip("needs anvil: run make chain")
    with local_chain.anvil() as started:
        yield started


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    monkeypatch.delenv(wallet.PASSWORD_VARIABLE, raising=False)
    monkeypatch.delenv(wallet.RPC_VARIABLE, raising=False)
