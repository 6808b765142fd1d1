"""A chain of 28 heights recorded from CometBFT v0.40.0, with four validators running its kvstore.

All start with power 10. One was down for a while (absent votes, later rounds), signed two prevotes
at height 5 (the evidence is in block 14), was slashed to 9 for it, and was removed as of height 25.
Another's power became 13 at height 20.
"""

import json
import lzma
import sys
from pathlib import Path
from typing import Any

import pytest

from torchbft.cometbft.protocol.checks import Genesis
from torchbft.cometbft.protocol.messages import ChainRecord
from torchbft.cometbft.rpc.responses import parse_commit, parse_record, parse_validators

sys.path.insert(0, str(Path(__file__).parent))  # for ``kvstore_chain``

DATA = Path(__file__).resolve().parents[2] / "data"


@pytest.fixture(scope="session")
def recorded() -> dict[str, Any]:
    """The RPC responses by height and method, and the genesis file."""
    return dict(json.loads(lzma.decompress((DATA / "kvstore_chain.json.xz").read_bytes())))


@pytest.fixture(scope="session")
def chain(recorded: dict[str, Any]) -> tuple[ChainRecord, ...]:
    """The recorded chain as ``ChainRecord`` values, starting at height 1."""
    return tuple(
        parse_record(
            rpc["block"], parse_commit(rpc["commit"]), parse_validators(rpc["validators"])
        )[0]
        for rpc in recorded["heights"].values()
    )


@pytest.fixture(scope="session")
def genesis(recorded: dict[str, Any]) -> Genesis:
    from kvstore_chain import genesis_of

    return genesis_of(recorded)
