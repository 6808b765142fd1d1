"""A blocking client for the contract of one run, over JSON-RPC."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Literal, NamedTuple

from eth_abi.abi import decode, encode
from eth_abi.exceptions import DecodingError
from eth_account import Account
from eth_keys.datatypes import PrivateKey
from eth_typing import HexStr
from eth_utils.abi import function_abi_to_4byte_selector, get_abi_input_types, get_abi_output_types
from msgspec import MsgspecError
from web3 import HTTPProvider, Web3
from web3.exceptions import ContractLogicError, TimeExhausted, Web3Exception, Web3RPCError
from web3.types import RPCEndpoint

from torchbft.features.chain.contract.encoding import (
    FACTORY,
    Checkpoint,
    Deployment,
    split_signatures,
)
from torchbft.features.chain.contract.wallet import check_rpc_url
from torchbft.features.credit.ledger.bridge import ChainEvent
from torchbft.primitives.errors import INPUT_ERRORS, TorchbftError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.redaction import redact_secrets

RPC_SECONDS = 10.0
RECEIPT_SECONDS = 300.0
EVENT_KINDS: tuple[Literal["stake", "pool", "slash"], ...] = ("stake", "pool", "slash")
"""By their number in the contract."""

checksum = Web3.to_checksum_address


class ChainError(TorchbftError):
    """The RPC endpoint failed, or the chain rejected a transaction."""

    code = "chain"


class ContractStatus(NamedTuple):
    """The contract's state in one block. ``number`` is that of the newest checkpoint, or 0."""

    block: int
    time: int
    closes_at: int
    is_final: bool
    number: int
    round: int
    model_root: bytes
    anchor_count: int
    event_count: int
    pool: int
    burned: int
    quorum: int
    validators_hash: bytes

    @property
    def is_closed(self) -> bool:
        """Whether everything can be withdrawn, and no checkpoint is accepted any more."""
        return self.time >= self.closes_at


class ContractCall(NamedTuple):
    """The recipient, calldata and value in wei of a transaction."""

    to: bytes
    data: bytes
    value: int = 0


class _BoundedProvider(HTTPProvider):
    @staticmethod
    def decode_rpc_response(raw_response: bytes) -> Any:
        return decode_json(raw_response)


class Contract:
    """Reads a run's contract and sends transactions to it. Every request may raise ``ChainError``.

    Args:
        deployment: The run's contract.
        url: The HTTP endpoint. Errors show only its host.

    Attributes:
        web3: The underlying connection.
    """

    def __init__(self, deployment: Deployment, url: str) -> None:
        self.deployment, self._host = deployment, check_rpc_url(url)
        self._url = url
        provider = _BoundedProvider(
            url, {"timeout": RPC_SECONDS}, exception_retry_configuration=None
        )
        provider.global_ccip_read_enabled = False  # or a reply could name another URL to fetch
        self.web3 = Web3(provider, middleware=[])
        self._functions = {a["name"]: a for a in deployment.abi if a["type"] == "function"}
        self._finalized = 0

    def check_chain(self) -> None:
        """Check that the endpoint serves the chain that the run file names."""
        with self._errors():
            found, wanted = self.web3.eth.chain_id, self.deployment.settings.chain_id
        if found != wanted:
            what, hint = f"serves chain {found}, not {wanted}", "use an endpoint of the run's chain"
            raise ChainError(what, where=self._host, hint=hint, code="wrong-chain")

    def has_code(self, address: bytes) -> bool:
        """Return whether there is a contract at an address."""
        with self._errors():
            return bool(self.web3.eth.get_code(checksum(address)))

    def prepare(self, name: str, *arguments: object, units: int = 0) -> ContractCall:
        """Encode a call of one of the contract's functions, which pays ``units``."""
        abi = self._functions[name]
        data = function_abi_to_4byte_selector(abi) + encode(get_abi_input_types(abi), arguments)
        value = units * self.deployment.settings.unit_wei
        return ContractCall(self.deployment.address, data, value)

    def prepare_deployment(self) -> ContractCall:
        """Return the call that creates the contract."""
        if not self.has_code(FACTORY):
            raise ChainError(
                f"the chain has no deterministic deployment proxy at {checksum(FACTORY)}",
                where=self._host,
                hint="deploy the proxy first, or choose another chain;"
                " see docs/guides/public-runs.md",
                code="no-deployment-proxy",
            )
        return ContractCall(FACTORY, self.deployment.run_id + self.deployment.init_code)

    def prepare_anchor(self, checkpoint: Checkpoint, signatures: Sequence[bytes]) -> ContractCall:
        """Return the call that anchors a checkpoint, given signatures in order of address."""
        header, validators, positions = checkpoint
        return self.prepare("anchor", header, split_signatures(signatures), validators, positions)

    def read(self, name: str, *arguments: object, block: Any = "latest") -> Any:
        """Call a view function, and return its result."""
        call = self.prepare(name, *arguments)
        with self._errors():
            reply = self.web3.eth.call({"to": checksum(call.to), "data": call.data}, block)
            if reply:
                return decode(get_abi_output_types(self._functions[name]), reply)[0]
        raise ChainError(
            f"the run's contract {checksum(call.to)} is not deployed",
            where=self._host,
            hint="run torchbft chain deploy. Any edit of the run file needs a new contract",
            code="not-deployed",
        )

    def status(self) -> ContractStatus:
        """Return the contract's state in the newest block."""
        return ContractStatus(*self.read("status"))

    def validators(self) -> dict[bytes, int]:
        """Return the voting power of each address that may sign the next checkpoint."""
        return {bytes.fromhex(address[2:]): power for address, power in self.read("validators")}

    def confirmed_events(self, first: int, limit: int) -> list[ChainEvent]:
        """Return up to ``limit`` confirmed deposits and slashes, from index ``first`` on.

        An event is confirmed once ``confirmations`` blocks follow it and, if the chain finalizes
        blocks, its own is final. With no confirmations, for trials, it waits for neither.
        """
        confirmations = self.deployment.settings.confirmations
        with self._errors():
            finalized = self._finalized_block() if confirmations else 0
            head = self.web3.eth.block_number
        status = ContractStatus(*self.read("status", block=head))
        newest = min(status.block - confirmations, finalized or status.block)
        events: list[ChainEvent] = []
        for index in range(first, min(status.event_count, first + limit)):
            kind, address, amount, block, claim = self.read("messages", index, block=head)
            if not 0 < block <= newest:
                break  # 0 means that a reorg has just removed it
            sender = bytes.fromhex(address[2:])
            events.append(ChainEvent(index, EVENT_KINDS[kind], sender, amount, claim))
        return events

    def nonce(self, key: PrivateKey, block: Literal["latest", "pending"]) -> int:
        """Return the number of the key's transactions that are mined, or mined or pending."""
        with self._errors():
            return self.web3.eth.get_transaction_count(key.public_key.to_checksum_address(), block)

    def send(self, call: ContractCall, key: PrivateKey, nonce: int, fee_factor: float = 1) -> bytes:
        """Sign and send a transaction unless it would revert, and return its hash.

        Args:
            call: What to send.
            key: The sender, who pays for the gas.
            nonce: A pending transaction with this nonce is replaced if it offers a lower fee.
            fee_factor: Multiplies the current fee.
        """
        eth, sender = self.web3.eth, key.public_key.to_checksum_address()
        tx: Any = {"from": sender, "to": checksum(call.to), "data": call.data, "value": call.value}
        with self._errors(sender):
            tx["gas"] = eth.estimate_gas(tx, "latest") * 5 // 4
            if (base := self._block_field("latest", "baseFeePerGas")) is None:
                tx["gasPrice"] = int(eth.gas_price * fee_factor)
            else:
                tip = max(eth.max_priority_fee, 100)  # so that a factor makes a difference
                tx["maxPriorityFeePerGas"] = int(tip * fee_factor)
                tx["maxFeePerGas"] = int((2 * base + tip) * fee_factor)
            tx |= {"nonce": nonce, "chainId": self.deployment.settings.chain_id}
            signed = Account.sign_transaction(tx, key.to_bytes())
            return bytes(eth.send_raw_transaction(signed.raw_transaction))

    def transact(self, call: ContractCall, key: PrivateKey) -> tuple[str, int]:
        """Send a transaction, wait until it is mined, and return its hash and the gas it used."""
        sent = "0x" + self.send(call, key, self.nonce(key, "pending")).hex()
        try:
            with self._errors():
                receipt = self.web3.eth.wait_for_transaction_receipt(
                    HexStr(sent), RECEIPT_SECONDS, poll_latency=0.25
                )
        except ChainError as error:
            raise ChainError(
                f"transaction {sent} was sent, but its result is unknown: {error.what}",
                where=self._host,
                hint="it may still be mined, so check torchbft chain status before you repeat it",
                code="transaction-pending",
            ) from None
        if not receipt["status"]:
            what, hint = f"transaction {sent} reverted", "see torchbft chain status"
            raise ChainError(what, where=self._host, hint=hint, code="reverted")
        return sent, receipt["gasUsed"]

    def _block_field(self, tag: str, field: str) -> int | None:
        """Read one number of a block. ``get_block`` rejects an ``extraData`` above 32 bytes."""
        block = self.web3.manager.request_blocking(
            RPCEndpoint("eth_getBlockByNumber"), [tag, False]
        )
        value = (block or {}).get(field)
        return None if value is None else int(value, 16)

    def _finalized_block(self) -> int:
        """Return the last finalized block that the endpoint has named, or 0 if it never has."""
        with suppress(Web3RPCError):  # the reply of a chain without finality
            self._finalized = self._block_field("finalized", "number") or self._finalized
        return self._finalized

    @contextmanager
    def _errors(self, sender: str = "") -> Iterator[None]:
        """Convert a request's exceptions, without the URL's secrets, which a reply may quote."""
        where, hint = self._host, "check the RPC URL and that the endpoint is up"
        try:
            yield
        except ContractLogicError as error:
            reason = redact_secrets(str(error.message), self._url)
            what, hint = f"the contract rejects this ({reason})", "see torchbft chain status"
            raise ChainError(what[:200], where=where, hint=hint, code="reverted") from None
        except TimeExhausted:
            what = f"not mined within {RECEIPT_SECONDS:.0f} s"
            raise ChainError(what, where=where, code="transaction-pending") from None
        except OSError as error:
            answer = getattr(getattr(error, "response", None), "status_code", None)
            what = f"request failed ({f'HTTP {answer}' if answer else type(error).__name__})"
            raise ChainError(what, where=where, hint=hint, code="rpc-unreachable") from None
        except (Web3Exception, DecodingError, MsgspecError, *INPUT_ERRORS) as error:
            text = redact_secrets(str(error), self._url)[:200]
            if sender and any(word in text.lower() for word in ("funds", "exceeds allowance")):
                what, hint = f"{sender} cannot pay for this transaction", "send funds to it"
                raise ChainError(what, where=where, hint=hint, code="insufficient-funds") from None
            what = f"the endpoint returned an error: {text}"
            raise ChainError(what, where=where, hint=hint, code="rpc-error") from None
