"""Derives CometBFT's genesis from the signed run file, so that every member writes the same bytes.

CometBFT neither compares genesis files between peers nor notices later edits: a node with a
different evidence age or ``app_state`` would run undetected. So the file is canonical, the home
directory rejects any other content, and the application rejects a different ``init_chain``.
"""

from __future__ import annotations

import base64
import json
from typing import Any

from torchbft.cometbft.protocol.checks import Genesis
from torchbft.cometbft.protocol.hashes import consensus_hash
from torchbft.cometbft.protocol.messages import CometValidator, address_of, chain_id_of
from torchbft.cometbft.rpc.responses import ED25519, parse_time
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Member, RunSpec
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.state import GenesisConfig

GENESIS_TIME = "2024-01-01T00:00:00Z"
"""Fixed and in the past. An empty time means "now" and would differ between members. A future time
makes CometBFT wait silently.
"""
VOTING_POWER_SCALE = 10
"""Multiplies the run file's voting power for CometBFT. With a scale of 1, its integer rounding lets
one validator with a stale clock stall the chain.
"""
MAX_BLOCK_BYTES = 1 << 20
"""The same as in the embedded engine. Blocks hold only small statements."""
MAX_GAS = -1
"""Unlimited. Gas is not used."""
MAX_TX_BYTES = 64 * 1024
"""Ample for the largest transaction, which is evidence made of two 4 KiB statements."""
EVIDENCE_BLOCKS = 100_000
EVIDENCE_NANOSECONDS = 14 * 86_400 * 10**9
"""Evidence expires only when it is older than both limits. Two weeks allows for rounds that take
hours.
"""
EVIDENCE_BYTES = 64 * 1024
"""Per block. A double vote takes 1 KB, so one block can convict every member."""
APP_VERSION = 1
"""Changes whenever the application's state transition does."""


def chain_id(run: RunSpec) -> str:
    """Return the run's chain ID, which every CometBFT signature covers."""
    return chain_id_of(run.run_id)


def validator_address(public: bytes) -> str:
    """Return CometBFT's address of a voting key, as 40 uppercase hex digits."""
    return address_of(public).hex().upper()


def genesis_document(run: RunSpec) -> dict[str, Any]:
    """Return the genesis as JSON data. CometBFT expects 64-bit numbers as strings."""
    return {
        "genesis_time": GENESIS_TIME,
        "chain_id": chain_id(run),
        "initial_height": "1",
        "consensus_params": {
            "block": {"max_bytes": str(MAX_BLOCK_BYTES), "max_gas": str(MAX_GAS)},
            "evidence": {
                "max_age_num_blocks": str(EVIDENCE_BLOCKS),
                "max_age_duration": str(EVIDENCE_NANOSECONDS),
                "max_bytes": str(EVIDENCE_BYTES),
            },
            "validator": {"pub_key_types": ["ed25519"]},
            "version": {"app": str(APP_VERSION)},
            "abci": {"vote_extensions_enable_height": "0"},
            "authority": {"authority": ""},
        },
        "validators": [_validator(member) for member in run.validators],
        "app_hash": "",
        "app_state": {"genesis": encode(GenesisConfig.from_run(run)).hex()},
    }


def genesis_validator_set(run: RunSpec) -> tuple[CometValidator, ...]:
    """Return the run file's validators, with their power in CometBFT's units."""
    return tuple(
        CometValidator(bytes.fromhex(member.voting), VOTING_POWER_SCALE * member.power)
        for member in run.validators
    )


def chain_genesis(run: RunSpec, app_hash: bytes) -> Genesis:
    """Return what the first block is verified against, given the application's initial hash."""
    return Genesis(
        chain_id_of(run.run_id),
        parse_time(GENESIS_TIME),
        genesis_validator_set(run),
        consensus_hash(MAX_BLOCK_BYTES, MAX_GAS),
        app_hash,
        APP_VERSION,
    )


def _validator(member: Member) -> dict[str, Any]:
    public = bytes.fromhex(member.voting)
    return {
        "address": validator_address(public),
        "pub_key": {"type": ED25519, "value": base64.b64encode(public).decode()},
        "power": str(VOTING_POWER_SCALE * member.power),
        "name": member.name,
    }


def genesis_bytes(run: RunSpec) -> bytes:
    """Return the canonical content of ``genesis.json``."""
    return json.dumps(genesis_document(run), sort_keys=True, separators=(",", ":")).encode()


def check_genesis(found: bytes, run: RunSpec, where: str) -> None:
    """Raise ConfigError unless ``found`` is exactly the run's ``genesis.json``."""
    if found != genesis_bytes(run):
        raise ConfigError(
            "the genesis does not match the run file",
            where=where,
            code="genesis-mismatch",
            hint="use this run's directory, or move this one away and join again",
        )
