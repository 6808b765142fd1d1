"""The genesis of the recorded chain in ``conftest.py``."""

from typing import Any

import msgspec

from torchbft.cometbft.protocol.checks import Genesis
from torchbft.cometbft.protocol.hashes import consensus_hash
from torchbft.cometbft.protocol.messages import CometValidator
from torchbft.cometbft.rpc.responses import parse_time


def genesis_of(recorded: dict[str, Any]) -> Genesis:
    """Build it from the genesis file, plus the kvstore's version and initial hash."""
    file = recorded["genesis"]
    block = file["consensus_params"]["block"]
    return Genesis(
        file["chain_id"],
        parse_time(file["genesis_time"]),
        tuple(
            CometValidator(msgspec.convert(v["pub_key"]["value"], bytes), int(v["power"]))
            for v in file["validators"]
        ),
        consensus_hash(int(block["max_bytes"]), int(block["max_gas"])),
        bytes(8),
        1,
    )
