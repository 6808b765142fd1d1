"""Chains signed by keys that the tests hold."""

from collections.abc import Callable

import pytest

from cometbft_chain import ChainBuilder
from torchbft.cometbft.protocol.checks import Genesis
from torchbft.cometbft.protocol.hashes import consensus_hash
from torchbft.cometbft.protocol.messages import CometValidator, Timestamp
from torchbft.primitives.keys import SigningKey


@pytest.fixture
def make_chain() -> Callable[..., ChainBuilder]:
    """Return a factory: ``make_chain(6)`` is an empty chain with six validators of power 10."""

    def make(members: int, power: int = 10) -> ChainBuilder:
        keys = [SigningKey.derive(bytes(32), f"chain/{i}") for i in range(members)]
        genesis = Genesis(
            "a-chain",
            Timestamp(1_700_000_000, 0),
            tuple(CometValidator(key.public, power) for key in keys),
            consensus_hash(1 << 20, -1),
            b"start",
        )
        return ChainBuilder(genesis, keys)

    return make
