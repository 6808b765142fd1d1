"""What the contract of a run is made of, where it lives, and what its validators sign.

Everything here follows from the run file, without asking a chain. The contract is created with
CREATE2, so its address commits to its code and to every parameter: whoever deploys it has no say.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import cache, lru_cache
from importlib.resources import files
from typing import Any, NamedTuple

import msgspec
from eth_abi.abi import encode
from eth_keys.datatypes import PrivateKey, Signature
from eth_keys.exceptions import BadSignature
from eth_utils.crypto import keccak
from eth_utils.exceptions import ValidationError

from torchbft.features.credit.ledger.bridge import Settlement
from torchbft.primitives import formats
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec

FACTORY = bytes.fromhex("4e59b44847b379578588920ca78fbf26c0b4956c")
"""The deterministic deployment proxy, which has this address on every chain that has it."""

MAX_S = 0x7FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF5D576E7357A4501DDFE92F46681B20A0
"""Half the order of secp256k1. The contract rejects signatures with a higher ``s`` (EIP-2)."""

_VALIDATORS, _POSITIONS = "(address,uint64)[]", "(address,uint64,uint64,uint64)[]"
_HEADER = "(uint256,uint256,bytes32,bytes32,bytes32,bytes32,uint256,bool)"
_DOMAIN_TYPE = (
    b"EIP712Domain(string name,string version,uint256 chainId,address verifyingContract,"
    b"bytes32 salt)"
)
_HEADER_TYPE = (
    b"Checkpoint(uint256 number,uint256 round,bytes32 modelRoot,bytes32 contributionsRoot,"
    b"bytes32 validatorsHash,bytes32 positionsHash,uint256 burned,bool isFinal)"
)


class Header(NamedTuple):
    """The signed part of a checkpoint, in the field order of the contract."""

    number: int
    round: int
    model_root: bytes
    contributions_root: bytes
    validators_hash: bytes
    positions_hash: bytes
    burned: int
    is_final: bool


class Checkpoint(NamedTuple):
    """A settlement in the form that the contract takes."""

    header: Header
    validators: list[tuple[bytes, int]]
    positions: list[tuple[bytes, int, int, int]]

    @classmethod
    def of(cls, settlement: Settlement) -> Checkpoint:
        """Convert a settlement of the ledger."""
        validators = sorted((signer.address, signer.power) for signer in settlement.validators)
        positions = [(p.address, p.deposited, p.released, p.held) for p in settlement.accounts]
        header = Header(
            settlement.number,
            settlement.round,
            settlement.model_root,
            settlement.contributions_root,
            keccak(encode([_VALIDATORS], [validators])),
            keccak(encode([_POSITIONS], [positions])),
            settlement.burned,
            settlement.final,
        )
        return cls(header, validators, positions)


@cache
def artifact(version: int = LATEST_VERSION) -> dict[str, Any]:
    """Return the contract of a run file version, with the keys ``abi`` and ``bytecode``.

    The address commits to the code, so version 2 keeps the code that it was released with.
    """
    name = "Settlement.json" if formats.of(version).limits_self_reports else "Settlement-v2.json"
    compiled: dict[str, Any] = json.loads((files(__package__) / name).read_bytes())
    return compiled


class Deployment:
    """The contract of one run.

    Attributes:
        run_id: The run id, which is also the salt of the address.
        settings: The run file's ``[chain]`` table.
        minimum: The smallest deposit, in units.
        addresses: The addresses of the founders, by name.
        validators: The address and voting power of each founding validator, sorted.
        abi: The contract's interface.
        init_code: The creation code with the constructor's arguments.
        address: Where the contract is once it has been deployed.

    Raises:
        ConfigError: The run does not settle on a chain.
    """

    def __init__(self, run: RunSpec) -> None:
        if run.chain is msgspec.UNSET or run.stake is msgspec.UNSET:
            raise ConfigError(
                f"run {run.name!r} has no [chain] table",
                where="run file",
                code="no-chain",
                hint="add [stake] and [chain] before the members sign;"
                " see docs/guides/public-runs.md",
            )
        chain, stake = run.chain, run.stake
        self.run_id, self.settings, self.minimum = run.run_id, chain, stake.minimum
        self.addresses = {name: bytes.fromhex(text[2:]) for name, text in stake.addresses.items()}
        self.validators = sorted((self.addresses[one.name], one.power) for one in run.validators)
        numbers = (chain.unit_wei, stake.minimum, chain.timeout, chain.challenge_period)
        arguments = encode(
            ["bytes32", *["uint256"] * 5, _VALIDATORS],
            [self.run_id, *numbers, stake.reporter_percent, self.validators],
        )
        self.abi = artifact(run.version)["abi"]
        self.init_code = bytes.fromhex(artifact(run.version)["bytecode"][2:]) + arguments
        self.address = keccak(b"\xff" + FACTORY + self.run_id + keccak(self.init_code))[12:]
        names = map(keccak, (_DOMAIN_TYPE, b"torchbft", b"1"))
        self._domain = keccak(
            encode(
                [*["bytes32"] * 3, "uint256", "address", "bytes32"],
                [*names, chain.chain_id, self.address, self.run_id],
            )
        )

    def digest(self, header: Header) -> bytes:
        """Return the EIP-712 digest of a checkpoint. It is valid for this contract only."""
        body = encode(["bytes32", _HEADER], [keccak(_HEADER_TYPE), header])
        return keccak(b"\x19\x01" + self._domain + keccak(body))


def sign(digest: bytes, key: PrivateKey) -> bytes:
    """Return the deterministic 65-byte signature ``r | s | parity`` of a digest."""
    return key.sign_msg_hash(digest).to_bytes()


@lru_cache(maxsize=1024)
def recover(digest: bytes, signature: bytes) -> bytes | None:
    """Return the signer's address, or None if the contract would reject the signature."""
    try:
        parsed = Signature(signature)
        if parsed.s > MAX_S:
            return None
        return bytes(parsed.recover_public_key_from_msg_hash(digest).to_canonical_address())
    except BadSignature, ValidationError:
        return None


def split_signatures(signatures: Iterable[bytes]) -> list[tuple[int, int, int]]:
    """Convert signatures to the contract's ``(r, s, v)``."""
    return [(int.from_bytes(s[:32]), int.from_bytes(s[32:64]), s[64] + 27) for s in signatures]
