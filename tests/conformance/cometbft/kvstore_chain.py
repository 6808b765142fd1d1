"""Where the recorded chain of ``conftest.py`` starts."""

from typing import Any

import msgspec

from torchbft.cometbft.rpc.responses import parse_time
from torchbft.protocols.cometbft.checks import Genesis
from torchbft.protocols.cometbft.hashes import consensus_hash
from torchbft.protocols.cometbft.messages import CometValidator


def genesis_of(recorded: dict[str, Any]) -> Genesis:
    """From the genesis file alone, but for the kvstore's own version and first hash."""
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
