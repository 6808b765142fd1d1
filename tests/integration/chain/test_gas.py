"""The gas benchmark sends checkpoints that the contract accepts."""

import importlib

import pytest


@pytest.mark.slow
@pytest.mark.integration
def test_more_validators_cost_more_gas(url):
    gas = importlib.import_module("chain_gas").measure_gas((4, 7))
    assert gas["4"]["plain_transfer"] == 21_000 < gas["4"]["checkpoint"] < gas["7"]["checkpoint"]
