"""A chain of 28 heights that CometBFT v0.40.0 made: four validators of power 10 around its kvstore.

One of them was down for a while (absent votes, later rounds), signed two prevotes at height 5 (the
evidence stands in block 14), was slashed to 9 for it and removed at the end (in force at 25);
another's power was set to 13 (at 20).
"""

import json
import lzma
import sys
from pathlib import Path
from typing import Any

import pytest

from torchbft.cometbft.rpc.responses import parse_commit, parse_record, parse_validators
from torchbft.protocols.cometbft.checks import Genesis
from torchbft.protocols.cometbft.messages import ChainRecord

sys.path.insert(0, str(Path(__file__).parent))  # for ``kvstore_chain``

DATA = Path(__file__).resolve().parents[2] / "data"


@pytest.fixture(scope="session")
def recorded() -> dict[str, Any]:
    """RPC answers by height and method, and the genesis file."""
    return dict(json.loads(lzma.decompress((DATA / "kvstore_chain.json.xz").read_bytes())))


@pytest.fixture(scope="session")
def chain(recorded: dict[str, Any]) -> tuple[ChainRecord, ...]:
    """The same as records; the first is of height 1."""
    return tuple(
        parse_record(
            told["block"], parse_commit(told["commit"]), parse_validators(told["validators"])
        )[0]
        for told in recorded["heights"].values()
    )


@pytest.fixture(scope="session")
def genesis(recorded: dict[str, Any]) -> Genesis:
    from kvstore_chain import genesis_of

    return genesis_of(recorded)
