"""The remote signer's socket, and its scan of the chain before the first signature."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from comet_run import CHAIN, NAMES, VOTING, proposal, vote
from torchbft.cometbft.framing import DelimitedDecoder, encode_delimited
from torchbft.cometbft.genesis import validator_address
from torchbft.cometbft.privval import server
from torchbft.cometbft.privval.key_schedule import KeySchedule
from torchbft.cometbft.privval.server import PrivvalServer, StaleSignStateError, check_sign_state
from torchbft.cometbft.privval.sign_state import LastSigned, SignState, state_path
from torchbft.cometbft.privval.signer import PrivvalSigner
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.rpc.client import RpcError
from torchbft.primitives.ids import Height

KEY = VOTING[NAMES[0]]
LIMIT = 60.0
Ask = Callable[[pb.Message], Awaitable[pb.Message]]


class Chain:
    """A fake chain. ``signed`` maps heights to the round and our key's signature."""

    def __init__(self, first: int = 1) -> None:
        self.first = first
        self.signed: dict[int, tuple[int, bytes]] = {}
        self.fetched: list[int] = []
        self.down = False

    async def commit(self, height: Height) -> Any:
        self.fetched.append(height)
        if self.down:
            raise RpcError("no response", where="commit")
        if height < self.first:
            raise RpcError("rejected (height is not available)", where="commit", rpc_code=-32603)
        round_, signature = self.signed.get(height, (0, b""))
        absent = {"block_id_flag": 1, "validator_address": "", "signature": None}
        mine = {
            "block_id_flag": 2,
            "validator_address": validator_address(KEY.public),
            "signature": base64.b64encode(signature).decode(),
        }
        signatures = [absent, mine] if signature else [absent]
        return {"signed_header": {"commit": {"round": round_, "signatures": signatures}}}


def last(height: int, round_: int = 0, step: int = 3, signature: bytes = b"s" * 64) -> LastSigned:
    return LastSigned(KEY.public, CHAIN, 1, height, round_, step, b"x", signature)


def scan(chain: Chain, state: LastSigned, below: int) -> None:
    asyncio.run(check_sign_state(state, below, chain.commit))


# The scan of the chain


def test_a_current_sign_state_passes_the_scan() -> None:
    chain = Chain()
    chain.signed = {3: (0, b"a" * 64), 5: (1, b"s" * 64)}
    scan(chain, last(5, 1), 6)
    scan(chain, last(5, 1), 9)
    assert chain.fetched == [5, 5, 6, 7, 8]


@pytest.mark.parametrize(
    "state",
    [
        last(4),
        last(5, 0),
        last(5, 1, step=2),
        last(5, 1, signature=b"t" * 64),
        last(0, step=0, signature=b""),
    ],
    ids=["older", "older-round", "older-step", "another-signature", "recreated"],
)
def test_a_sign_state_older_than_the_chain_is_detected(state: LastSigned) -> None:
    """That happens after restoring a backup, or after the state was deleted and recreated."""
    chain = Chain()
    chain.signed = {5: (1, b"s" * 64)}
    with pytest.raises(StaleSignStateError, match="height 5"):
        scan(chain, state, 9)


def test_the_scan_is_bounded_and_skips_heights_below_a_snapshot() -> None:
    chain = Chain(first=960)
    scan(chain, last(0, step=0), 1000)
    assert chain.fetched == list(range(1000 - server.SCAN_HEIGHTS, 1000))


def test_the_first_height_needs_no_scan() -> None:
    chain = Chain()
    scan(chain, last(0, step=0), 1)
    assert chain.fetched == []


def test_an_unresponsive_engine_does_not_pass_the_scan() -> None:
    chain = Chain()
    chain.down = True
    with pytest.raises(RpcError):
        scan(chain, last(0, step=0), 5)


# The socket


class FakeEngine:
    """Listens for the signer as CometBFT does."""

    def __init__(self, path: Path) -> None:
        self.path = str(path / "signer")
        self.connections: asyncio.Queue[tuple[Any, asyncio.StreamWriter]] = asyncio.Queue()

    async def __aenter__(self) -> FakeEngine:
        self._server = await asyncio.start_unix_server(
            lambda reader, writer: self.connections.put_nowait((reader, writer)), self.path
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        while not self.connections.empty():
            self.connections.get_nowait()[1].close()

    async def accept(self) -> tuple[Ask, asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await self.connections.get()
        frames = DelimitedDecoder()

        async def ask(request: pb.Message) -> pb.Message:
            writer.write(encode_delimited(request))
            while data := await reader.read(1 << 16):
                for body in frames.feed(data):
                    return pb.Message.FromString(body)
            raise EOFError

        return ask, reader, writer


def serve(
    path: Path,
    chain: Chain,
    scenario: Callable[[FakeEngine, PrivvalSigner], Awaitable[None]],
    *,
    commit: Callable[[Height], Awaitable[Any]] | None = None,
) -> list[str]:
    """Run a scenario against a privval server, and return its notices."""
    notices: list[str] = []

    async def main() -> None:
        home = path / "home"
        home.mkdir()
        SignState.create(state_path(home, KEY.public), KEY.public, CHAIN)
        keys = KeySchedule(home, CHAIN, KEY)
        signer = keys.signer_at(1)
        async with asyncio.timeout(LIMIT), FakeEngine(path) as engine:
            privval = PrivvalServer(engine.path, keys, commit or chain.commit, notices.append)
            task = asyncio.create_task(privval.run())
            try:
                await scenario(engine, signer)
            finally:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
                signer.state.close()

    asyncio.run(main())
    return notices


def test_requests_are_answered_in_order(tmp_path: Path) -> None:
    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        ask, _, _ = await engine.accept()
        asked = pb.Message(pub_key_request=pb.PubKeyRequest(chain_id=CHAIN))
        assert (await ask(asked)).pub_key_response.pub_key.ed25519 == KEY.public
        assert (await ask(pb.Message(ping_request=pb.Ping()))).HasField("ping_response")
        assert (await ask(proposal(1))).signed_proposal_response.proposal.signature
        assert (await ask(vote(1, 1))).signed_vote_response.vote.signature
        rejected = (await ask(vote(1, 1, of=2))).signed_vote_response
        assert "conflicting" in rejected.error.description
        passed = (await ask(proposal(1))).signed_proposal_response
        assert "precedes" in passed.error.description, "normal after a restart, so not logged"

    notices = serve(tmp_path, Chain(), scenario)
    assert ["conflicting" in line for line in notices] == [True]


def test_the_signer_redials_after_a_disconnect(tmp_path: Path) -> None:
    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        for _ in range(3):
            ask, _, writer = await engine.accept()
            assert (await ask(pb.Message(ping_request=pb.Ping()))).HasField("ping_response")
            writer.close()

    assert serve(tmp_path, Chain(), scenario) == []


@pytest.mark.parametrize(
    "garbage", [b"\xff" * 9, b"\x03abc", encode_delimited(pb.Message()), b"\x81\x80\x7f"]
)
def test_garbage_only_drops_the_connection(tmp_path: Path, garbage: bytes) -> None:
    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        _, reader, writer = await engine.accept()
        writer.write(garbage)
        assert await reader.read() == b""
        ask, _, _ = await engine.accept()
        assert (await ask(vote(1, 1))).signed_vote_response.vote.signature

    notices = serve(tmp_path, Chain(), scenario)
    assert len(notices) == 1
    assert "dropped" in notices[0]


def test_a_stale_sign_state_signs_nothing_and_is_logged_once(tmp_path: Path) -> None:
    chain = Chain()
    chain.signed = {4: (0, b"s" * 64)}

    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        ask, _, _ = await engine.accept()
        for request in (vote(1, 5), vote(2, 5), vote(1, 500)):
            answer = (await ask(request)).signed_vote_response
            assert "rotate" in answer.error.description
        assert "rotate" in (await ask(proposal(6))).signed_proposal_response.error.description
        assert signer.state.last.sequence == 0

    notices = serve(tmp_path, chain, scenario)
    assert len(notices) == 1


def test_the_chain_is_scanned_once_per_key(tmp_path: Path) -> None:
    chain = Chain()

    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        ask, _, _ = await engine.accept()
        for height in (3, 4, 9):
            assert (await ask(vote(1, height))).signed_vote_response.vote.signature

    serve(tmp_path, chain, scenario)
    assert chain.fetched == [1, 2]


def test_a_failed_scan_is_retried(tmp_path: Path) -> None:
    chain = Chain()
    chain.down = True

    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        ask, _, _ = await engine.accept()
        answer = (await ask(vote(1, 3))).signed_vote_response
        assert "could not scan" in answer.error.description
        chain.down = False
        assert (await ask(vote(1, 3))).signed_vote_response.vote.signature

    serve(tmp_path, chain, scenario)


def test_a_slow_scan_does_not_block_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "SCAN_SECONDS", 0.01)
    chain, opened = Chain(), asyncio.Event()

    async def slow(height: Height) -> Any:
        await opened.wait()
        return await chain.commit(height)

    async def scenario(engine: FakeEngine, signer: PrivvalSigner) -> None:
        ask, _, _ = await engine.accept()
        answer = (await ask(vote(1, 3))).signed_vote_response
        assert "still scanning" in answer.error.description
        opened.set()
        while not (await ask(vote(1, 3))).signed_vote_response.vote.signature:
            pass

    serve(tmp_path, chain, scenario, commit=slow)
