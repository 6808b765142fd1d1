"""Real CometBFT engines of one run on loopback."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from torchbft.cometbft.binary import find_binary
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.genesis import validator_address
from torchbft.cometbft.protocol.hashes import header_hash, merkle_root, sign_bytes
from torchbft.cometbft.protocol.messages import BlockId, SignedMsgType
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.rpc.responses import ED25519, parse_signed_header, parse_time
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, Ledger, RunSpec, new_member

SECONDS = 120.0
"""Timeout in seconds for any wait. An idle machine needs less than ten."""
PAUSE = 0.05
SECP256K1_KEY = bytes.fromhex("0279BE667EF9DCBBAC55A06295CE870B07029BFCDB2DCE28D959F2815B16F81798")
TOOLS = ("ip", "tc", "unshare", "mount")


def missing_binary() -> str:
    """Return why CometBFT is unavailable, or an empty string."""
    try:
        find_binary()
    except ConfigError as error:
        return f"{error} ({error.hint})"
    return ""


def skip_reason(command: list[str], what: str) -> str:
    """Return why this system cannot run the command, or an empty string."""
    if sys.platform != "linux" or os.getuid() != 0:
        return f"{what} needs Linux and root"
    if missing := [tool for tool in command if tool in TOOLS and shutil.which(tool) is None]:
        return f"{what} needs {', '.join(missing)}"
    tried = subprocess.run(command, capture_output=True, text=True, check=False)
    return "" if tried.returncode == 0 else f"{what}: {tried.stderr.strip()}"


def run_isolated(scenario: str, *arguments: object, namespaces: list[str]) -> dict[str, Any]:
    """Run a script from this directory in new namespaces, and return its last line as JSON."""
    script = str(Path(__file__).with_name(scenario))
    ran = subprocess.run(
        ["unshare", *namespaces, sys.executable, script, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=4 * SECONDS,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr[-4000:]
    found: dict[str, Any] = json.loads(ran.stdout.splitlines()[-1])
    return found


needs_cometbft = pytest.mark.skipif(bool(missing_binary()), reason=missing_binary())


async def until(reached: Callable[[], Awaitable[Any]], what: str, context: object = "") -> None:
    """Poll until ``reached`` is true, ignoring RPC errors. ``context`` is shown on timeout."""
    end = time.monotonic() + SECONDS
    while True:
        try:
            if await reached():
                return
        except RpcError:
            pass
        assert time.monotonic() < end, f"{what}: {context}"
        await asyncio.sleep(PAUSE)


class Swarm:
    """The engines of ``count`` members, running CometBFT's built-in key-value application."""

    def __init__(self, directory: Path, count: int = 4) -> None:
        self.directory = directory
        self.names = [PeerId(f"peer-{number}") for number in range(count)]
        self.identity = {name: SigningKey.generate() for name in self.names}
        self.voting = {name: SigningKey.generate() for name in self.names}
        ports = free_ports(2 * count)
        self.run = RunSpec(
            name="engines",
            version=LATEST_VERSION,
            seed="33" * 32,
            members=tuple(
                new_member(
                    name,
                    self.identity[name],
                    self.voting[name],
                    port=ports[2 * number],
                    ledger_port=ports[2 * number + 1],
                )
                for number, name in enumerate(self.names)
            ),
            data=Data(samples=100),
            ledger=Ledger(kind="cometbft"),
        )
        self.run.check()
        self.notices: dict[PeerId, list[str]] = {name: [] for name in self.names}
        self.engines: dict[PeerId, CometBftEngine] = {}

    def engine(self, name: PeerId, **options: Any) -> CometBftEngine:
        """Create a member's engine without starting it. It replaces the previous one."""
        made = CometBftEngine(
            self.run,
            name,
            self.directory / name,
            identity=self.identity[name],
            voting=self.voting[name],
            notice=self.notices[name].append,
            **{"application": "kvstore", **options},
        )
        self.engines[name] = made
        return made

    async def start(self, *names: PeerId) -> None:
        """Start these members' engines, or all, and wait until they accept transactions."""
        for name in names or self.names:
            await self.engine(name).start()
        for name in names or self.names:
            await until(lambda name=name: self.is_synced(name), f"{name} is not synced")  # type: ignore[misc]

    async def is_synced(self, name: PeerId) -> bool:
        engine = self.engines[name]
        assert not engine.process.failed.done()
        return bool(await engine.rpc.connected()) and not await engine.rpc.catching_up()

    async def height(self, name: PeerId) -> int:
        return await self.engines[name].rpc.height()

    async def order(self, tx: bytes, at: PeerId) -> int:
        """Submit a transaction and return the height of the block that contains it."""
        before = await self.height(at)
        answer = await self.engines[at].rpc.submit(tx)
        assert answer.code == 0, answer
        held: list[int] = []
        await until(lambda: self._held(at, before, tx, held), "no block")
        return held[0]

    async def _held(self, name: PeerId, after: int, tx: bytes, held: list[int]) -> bool:
        """Record the height of the block with ``tx``. Empty blocks may precede it."""
        wanted, rpc = base64.b64encode(tx).decode(), self.engines[name].rpc
        for height in range(after + 1, await rpc.height() + 1):
            block = await rpc.block(Height(height))
            if wanted in (block["block"]["data"]["txs"] or ()):
                held.append(height)
        return bool(held)

    async def _grown(self, name: PeerId, before: int) -> bool:
        return await self.height(name) > before

    async def reached(self, height: int, *names: PeerId) -> None:
        for name in names or self.names:
            await until(
                lambda name=name: self._grown(name, height - 1),  # type: ignore[misc]
                f"{name} is not at {height}",
                self.notices[name],
            )

    async def stop(self) -> None:
        for engine in self.engines.values():
            await engine.stop()


async def wait_for_signature(swarm: Swarm, name: PeerId) -> None:
    """Make blocks until a commit contains the member's signature."""
    address = hashlib.sha256(swarm.voting[name].public).hexdigest()[:40].upper()
    rpc = swarm.engines[swarm.names[0]].rpc

    async def seen() -> bool:
        height = await swarm.order(os.urandom(8).hex().encode() + b"=1", swarm.names[0])
        commit = (await rpc.commit(Height(height)))["signed_header"]["commit"]
        return address in {each["validator_address"] for each in commit["signatures"]}

    await until(seen, f"{name} does not sign", swarm.notices[name])


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def double_vote_evidence(
    key: SigningKey, block: dict[str, Any], extension: bytes = b"", extension_signature: bytes = b""
) -> dict[str, Any]:
    """Return JSON evidence of two conflicting precommits by one of four validators."""
    header = block["header"]

    def vote(letter: int) -> dict[str, Any]:
        hash_ = bytes([letter]) * 32
        text = sign_bytes(
            header["chain_id"], SignedMsgType.PRECOMMIT, int(header["height"]), 0,
            BlockId(hash_, 1, hash_), parse_time(header["time"]),
        )  # fmt: skip
        named = hash_.hex().upper()
        return {
            "type": 2, "height": header["height"], "round": 0, "timestamp": header["time"],
            "block_id": {"hash": named, "parts": {"total": 1, "hash": named}},
            "validator_address": validator_address(key.public), "validator_index": 0,
            "signature": _base64(key.sign_foreign(text)), "extension": _base64(extension),
            "extension_signature": _base64(extension_signature),
        }  # fmt: skip

    value = {"vote_a": vote(1), "vote_b": vote(2), "TotalVotingPower": "40",
             "ValidatorPower": "10", "Timestamp": header["time"]}  # fmt: skip
    return {"type": "tendermint/DuplicateVoteEvidence", "value": value}


def light_client_attack(
    keys: list[SigningKey], common: dict[str, Any], later: dict[str, Any]
) -> dict[str, Any]:
    """Return JSON evidence that some of four validators signed a false version of a block.

    The false block is as unusual as CometBFT allows: empty hashes, a long application hash, the
    largest version, another chain id, and a validator with no power and another type of key.

    Args:
        keys: The signers.
        common: The ``commit`` result of an earlier height.
        later: The ``commit`` result of the block to falsify.
    """
    keys = sorted(keys, key=lambda key: validator_address(key.public))
    signers = [
        {"address": validator_address(key.public), "voting_power": "10", "proposer_priority": "-7",
         "pub_key": {"type": ED25519, "value": _base64(key.public)}}
        for key in keys
    ]  # fmt: skip
    other = {  # the generator of secp256k1, and its address
        "address": "751E76E8199196D454941C45D1B3A323F1433BD6", "voting_power": "0",
        "proposer_priority": "0",
        "pub_key": {"type": "tendermint/PubKeySecp256k1", "value": _base64(SECP256K1_KEY)},
    }  # fmt: skip
    leaves = [b"\x0a\x22\x0a\x20" + key.public + b"\x10\x0a" for key in keys]
    validators_hash = merkle_root([*leaves, b"\x0a\x23\x12\x21" + SECP256K1_KEY])
    real, _ = parse_signed_header(later)
    false = msgspec.structs.replace(
        real, app_version=2**64 - 1, chain_id="é", validators_hash=validators_hash,
        app_hash=bytes(100), data_hash=b"",
    )  # fmt: skip
    header = later["signed_header"]["header"] | {
        "version": {"block": "11", "app": str(false.app_version)}, "chain_id": false.chain_id,
        "validators_hash": validators_hash.hex(), "app_hash": false.app_hash.hex(), "data_hash": "",
    }  # fmt: skip
    id_ = BlockId(header_hash(false), 0, b"")
    text = sign_bytes(real.chain_id, SignedMsgType.PRECOMMIT, real.height, 5, id_, real.time)
    votes = [
        {"block_id_flag": 2, "validator_address": validator_address(key.public),
         "timestamp": header["time"], "signature": _base64(key.sign_foreign(text))}
        for key in keys
    ]  # fmt: skip
    absent = {"block_id_flag": 1, "validator_address": "", "timestamp": "0001-01-01T00:00:00Z"}
    commit = {"height": header["height"], "round": 5, "signatures": [*votes, absent],
              "block_id": {"hash": id_.hash.hex(), "parts": {"total": 0, "hash": ""}}}  # fmt: skip
    value = {
        "ConflictingBlock": {
            "signed_header": {"header": header, "commit": commit},
            "validator_set": {"validators": [*signers, other], "proposer": signers[0]},
        },
        "CommonHeight": common["signed_header"]["header"]["height"],
        "ByzantineValidators": signers,
        "TotalVotingPower": "40",
        "Timestamp": common["signed_header"]["header"]["time"],
    }
    return {"type": "tendermint/LightClientAttackEvidence", "value": value}
