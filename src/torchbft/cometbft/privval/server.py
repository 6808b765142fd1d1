"""The remote signer's socket: dials CometBFT's ``priv_validator_laddr`` and serves its requests.

Before a key signs for the first time in this process, the latest commits are scanned. If they
contain a signature that the key's signing state does not know, the state is stale: it was restored
from a backup, or the key was used elsewhere. The key then signs nothing until it is rotated.

The chain cannot reveal signatures at a height that was never decided. An operator who restores a
peer's directory from a backup should therefore always rotate the key.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable
from typing import Any

from torchbft.cometbft.framing import DelimitedDecoder, encode_delimited
from torchbft.cometbft.genesis import validator_address
from torchbft.cometbft.privval import signer
from torchbft.cometbft.privval.key_schedule import KeySchedule
from torchbft.cometbft.privval.sign_state import LastSigned
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.rpc.client import RpcError
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.ids import Height

DIAL_SECONDS = 0.05
"""Interval between dials while CometBFT is not up. It waits only 3 s for its signer."""
SCAN_HEIGHTS = 100
"""Commits to scan. An instance of this key that could have signed the next height took part in the
latest ones.
"""
SCAN_SECONDS = 3.0
"""How long a request waits for the scan before it is rejected. CometBFT times out after 5 s, and
asks again later.
"""
MAX_NOTICES = 100
"""Limit on distinct notices. Each is logged once."""

FetchCommit = Callable[[Height], Awaitable[Any]]
"""Returns CometBFT's ``commit`` result for a height. Raises RpcError."""


class StaleSignStateError(Exception):
    """The chain contains a signature that the signing state does not know."""


async def check_sign_state(last: LastSigned, below: int, fetch: FetchCommit) -> None:
    """Raise StaleSignStateError if a commit under ``below`` has a signature newer than ``last``."""
    address = validator_address(last.public)
    for height in range(max(last.height, below - SCAN_HEIGHTS, 1), below):
        try:
            result = await fetch(Height(height))
        except RpcError as error:
            if error.rpc_code:  # the height is below a restored snapshot
                continue
            raise
        commit = result["signed_header"]["commit"]
        signed = {s["validator_address"]: s["signature"] for s in commit["signatures"]}
        if not signed.get(address):
            continue
        slot = (height, int(commit["round"]), signer.STEPS[signer.PRECOMMIT])
        same = slot == last.slot and base64.b64decode(signed[address]) == last.signature
        if slot > last.slot or (slot == last.slot and not same):
            raise StaleSignStateError(
                f"this key signed height {height}, but its signing state ends at {last.height};"
                " not signing until the members rotate it"
            )


class PrivvalServer:
    """Serves one CometBFT's signing requests while ``run`` is running.

    Args:
        path: The Unix socket on which CometBFT listens.
        keys: The member's voting keys.
        fetch: Fetches commits for the scan.
        notice: Receives messages for the operator. They contain no secrets.
    """

    def __init__(
        self, path: str, keys: KeySchedule, fetch: FetchCommit, notice: Callable[[str], None]
    ) -> None:
        self._path, self._keys, self._fetch, self._notice = path, keys, fetch, notice
        self._scans: dict[bytes, asyncio.Task[None]] = {}
        """The scan of each public key."""
        self._noticed: set[str] = set()

    async def run(self) -> None:
        """Serve requests until cancelled, redialing whenever the connection ends."""
        try:
            while True:
                try:
                    reader, writer = await asyncio.open_unix_connection(self._path)
                except OSError:
                    await asyncio.sleep(DIAL_SECONDS)
                    continue
                await self._serve(reader, writer)
        finally:
            for scan in self._scans.values():
                scan.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        decoder = DelimitedDecoder(signer.MAX_REQUEST_BYTES)
        try:
            while data := await reader.read(signer.MAX_REQUEST_BYTES):
                for body in decoder.feed(data):
                    writer.write(encode_delimited(await self._answer(signer.parse_message(body))))
                await writer.drain()
        except OSError:
            pass  # CometBFT exited or dropped the connection
        except DecodeError as error:
            self._notice_once(f"the signer dropped its connection to CometBFT: {error}")
        finally:
            writer.close()

    async def _answer(self, request: pb.Message) -> pb.Message:
        """Return the signer's response, or an error while its signing state may be stale."""
        if request.WhichOneof("sum") in ("sign_vote_request", "sign_proposal_request"):
            reason = await self._staleness_error(signer.request_height(request))
            if reason is not None:
                return signer.error_response(request, reason)
        answer = self._keys.answer(request)
        for response in (answer.signed_vote_response, answer.signed_proposal_response):
            if response.error.code == signer.REJECTED:
                self._notice_once(f"the signer rejected a request: {response.error.description}")
        return answer

    async def _staleness_error(self, height: int) -> str | None:
        """Return why the key for ``height`` must not sign yet, or None once its scan has passed."""
        try:
            last = self._keys.signer_at(height).state.last
        except StorageError as error:
            self._notice_once(f"{error}; {error.hint}")
            return str(error)
        scan = self._scans.get(last.public)
        if scan is not None and scan.done() and scan.exception() is None:
            return None  # fast path: a block is waiting
        if scan is None or (scan.done() and not isinstance(scan.exception(), StaleSignStateError)):
            scan = asyncio.ensure_future(check_sign_state(last, height, self._fetch))
            self._scans[last.public] = scan
        done, _ = await asyncio.wait({scan}, timeout=SCAN_SECONDS)
        if not done:
            return "the signer is still scanning the chain"
        try:
            scan.result()
        except StaleSignStateError as error:
            self._notice_once(str(error))
            return str(error)
        except Exception as error:
            return f"the signer could not scan the chain ({error})"
        return None

    def _notice_once(self, text: str) -> None:
        if text not in self._noticed and len(self._noticed) < MAX_NOTICES:
            self._noticed.add(text)
            self._notice(text)
