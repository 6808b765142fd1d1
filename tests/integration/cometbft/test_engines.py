"""Real CometBFT engines on loopback: blocks, crashes, non-members and the remote signer."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import os
import shutil
import signal
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest
from comet_swarm import Swarm, needs_cometbft, until, wait_for_signature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from set_clock import set_back, unsupported_reason
from tiny_application import TinyApplication

from checks import raises
from torchbft.cometbft import process
from torchbft.cometbft.abci.server import AbciServer
from torchbft.cometbft.framing import encode_delimited
from torchbft.cometbft.genesis import genesis_document
from torchbft.cometbft.privval.signer import PRECOMMIT, canonical_vote
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.rpc.client import DUPLICATE_TX
from torchbft.primitives.errors import ConfigError, StorageError
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.keys import SigningKey

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def run_and_stop(swarm: Swarm, work: Callable[[], Awaitable[None]]) -> None:
    """Run ``work``, stop every engine, and check that no process or socket remains."""
    pids: list[int] = []

    async def main() -> None:
        try:
            await work()
        finally:
            pids.extend(e.process.pid for e in swarm.engines.values() if e.process.pid)
            await swarm.stop()

    asyncio.run(main())
    assert pids
    assert not any(map(alive, pids))
    assert not [e for e in swarm.engines.values() if Path(e.abci_socket).parent.exists()]


def test_four_engines_order_transactions_and_a_killed_one_recovers(tmp_path: Path) -> None:
    swarm = Swarm(tmp_path)
    first, *others = swarm.names
    last = others[-1]

    async def work() -> None:
        await swarm.start()
        rpc = swarm.engines[first].rpc

        document = (await rpc.call("genesis"))["genesis"]
        ours = genesis_document(swarm.run)
        assert document == {**ours, "app_state": document["app_state"]}
        assert json.loads(json.dumps(document["app_state"])) == ours["app_state"]

        height = await swarm.order(b"a=1", first)
        assert await rpc.submit(b"a=1") == (0, DUPLICATE_TX)
        await swarm.reached(height)
        block = await rpc.block(Height(height))
        assert block["block"]["data"]["txs"] == [base64.b64encode(b"a=1").decode()]
        await check_commit(swarm, height)

        victim = swarm.engines[last]
        pid = victim.process.pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        for key in range(4):  # includes the dead engine's turn to propose
            height = await swarm.order(b"b%d=1" % key, others[key % 2])
        await swarm.reached(height)
        assert victim.process.pid != pid
        assert victim.process.restarts == 1
        assert any("exit code -9" in line for line in swarm.notices[last])
        await until(lambda: swarm.is_synced(last), "the dead one is not back")
        await wait_for_signature(swarm, last)

    run_and_stop(swarm, work)


async def check_commit(swarm: Swarm, height: int) -> None:
    """Verify the signatures of a commit against the voting keys and our canonical bytes."""
    answer = await swarm.engines[swarm.names[0]].rpc.commit(Height(height))
    commit = answer["signed_header"]["commit"]
    found = await swarm.engines[swarm.names[0]].rpc.validators(Height(height))
    assert {v["voting_power"] for v in found["validators"]} == {"10"}
    keys = {v["address"]: base64.b64decode(v["pub_key"]["value"]) for v in found["validators"]}
    assert set(keys.values()) == {key.public for key in swarm.voting.values()}
    signed = [each for each in commit["signatures"] if each["block_id_flag"] == 2]
    assert len(signed) >= 3
    for each in signed:
        vote = pb.Vote(type=PRECOMMIT, height=height, round=commit["round"])
        vote.block_id.hash = bytes.fromhex(commit["block_id"]["hash"])
        vote.block_id.part_set_header.total = commit["block_id"]["parts"]["total"]
        vote.block_id.part_set_header.hash = bytes.fromhex(commit["block_id"]["parts"]["hash"])
        vote.timestamp.FromJsonString(each["timestamp"])
        message = encode_delimited(
            canonical_vote(vote, answer["signed_header"]["header"]["chain_id"])
        )
        public = Ed25519PublicKey.from_public_bytes(keys[each["validator_address"]])
        public.verify(base64.b64decode(each["signature"]), message)


def test_a_restored_sign_state_signs_nothing(tmp_path: Path) -> None:
    """A lost one prevents the start. The other members continue in both cases."""
    swarm = Swarm(tmp_path)
    first, last = swarm.names[0], swarm.names[-1]

    async def work() -> None:
        await swarm.start()
        await swarm.order(b"a=1", first)
        await wait_for_signature(swarm, last)
        [state] = (tmp_path / last / "cometbft").glob("signed-*.state")
        backup = tmp_path / "backup"
        shutil.copy(state, backup)
        await wait_for_signature(swarm, last)
        await swarm.engines[last].stop()

        state.unlink()
        with raises(StorageError, "sign-state-lost"):
            await swarm.engine(last).start()

        shutil.copy(backup, state)
        await swarm.start(last)
        before = await swarm.height(first)
        for key in range(3):
            await swarm.order(b"c%d=1" % key, first)
        await until(lambda: stale(), "the stale state is not logged", swarm.notices[last])
        address = hashlib.sha256(swarm.voting[last].public).hexdigest()[:40].upper()
        for height in range(before + 1, await swarm.height(first) + 1):
            commit = await swarm.engines[first].rpc.commit(Height(height))
            signatures = commit["signed_header"]["commit"]["signatures"]
            assert address not in {each["validator_address"] for each in signatures}

    async def stale() -> bool:
        return any("members rotate it" in line for line in swarm.notices[last])

    run_and_stop(swarm, work)


@pytest.mark.skipif(bool(unsupported_reason()), reason=unsupported_reason())
def test_an_engine_with_a_clock_set_back_restarts_and_the_others_continue(tmp_path: Path) -> None:
    """The clock is set back by an hour while it runs. The restarted process has the right time."""
    swarm = Swarm(tmp_path)
    first, *_, last = swarm.names

    async def work() -> None:
        await swarm.start()
        victim = swarm.engines[last].process
        assert victim.pid is not None
        try:
            set_back(victim.pid, 3600)
        except PermissionError as error:
            pytest.skip(f"no access to a child's memory: {error}")

        async def failed() -> bool:
            await swarm.order(os.urandom(8).hex().encode() + b"=1", first)
            return victim.restarts == 1

        await until(failed, "it keeps running with a wrong clock", swarm.notices[last])
        assert any("too far in the future" in line for line in swarm.notices[last])
        await wait_for_signature(swarm, last)
        assert [swarm.engines[name].process.restarts for name in swarm.names] == [0, 0, 0, 1]

    run_and_stop(swarm, work)


def test_a_non_member_cannot_connect(tmp_path: Path) -> None:
    """It knows the run file and the ports, but has no member's connection key."""
    swarm = Swarm(tmp_path)
    first, *others, last = swarm.names

    async def work() -> None:
        await swarm.start(first, *others)
        swarm.voting[last] = SigningKey.generate()
        outsider = swarm.engine(last)
        outsider._node_key = SigningKey.generate()
        await outsider.start()
        await until(lambda: is_rejected(), "it does not dial")
        for name in (first, *others):
            ids = {m.ledger_id for m in swarm.run.members if m.name not in (name, last)}
            await until(lambda ids=ids, name=name: connected(name, ids), f"{name} lost a member")  # type: ignore[misc]

    async def connected(name: PeerId, ids: set[str]) -> bool:
        return await swarm.engines[name].rpc.connected() == ids

    async def is_rejected() -> bool:
        """Whether every member has dropped it. None may ever list it as a peer."""
        known = {member.ledger_id for member in swarm.run.members}
        for name in (first, *others):
            assert await swarm.engines[name].rpc.connected() <= known
        return sum("Stopping peer for error" in line for line in swarm.notices[last]) >= 3

    run_and_stop(swarm, work)


def test_a_busy_port_is_reported_before_the_process_starts(tmp_path: Path) -> None:
    swarm = Swarm(tmp_path)
    first = swarm.names[0]

    async def work() -> None:
        with socket.create_server(swarm.run.members[0].ledger_address):
            engine = swarm.engine(first)
            with raises(ConfigError, "port-in-use"):
                await engine.start()
            assert engine.process.pid is None

    asyncio.run(work())


def test_a_mismatched_ledger_id_is_rejected(tmp_path: Path) -> None:
    swarm = Swarm(tmp_path)
    first = swarm.names[0]
    member = msgspec.structs.replace(swarm.run.members[0], ledger_id="0" * 40)
    swarm.run = msgspec.structs.replace(swarm.run, members=(member, *swarm.run.members[1:]))

    async def work() -> None:
        with raises(ConfigError, "ledger-id-mismatch"):
            swarm.engine(first)

    asyncio.run(work())


CALLS = (
    *("info", "init_chain", "check_tx", "prepare_proposal", "process_proposal"),
    *("finalize_block", "commit"),
)


def test_an_application_failure_at_any_call_costs_a_restart_but_no_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """CometBFT then exits with code 0, hangs, or just disconnects. It must recover in each case."""
    swarm = Swarm(tmp_path, 1)
    [only] = swarm.names
    monkeypatch.setattr(process, "MAX_BACKOFF", 0.1)
    application = TinyApplication(CALLS)
    server = AbciServer(application.answer, lambda error: swarm.notices[only].append(str(error)))

    async def ordered() -> bool:
        rpc = swarm.engines[only].rpc
        if not application.txs:
            await rpc.submit(b"the one")
        return bool(application.txs)

    async def work() -> None:
        engine = swarm.engine(only, application="")
        await server.open(engine.abci_socket)
        await engine.start()
        await until(ordered, "not ordered", (application.failed, swarm.notices[only]))
        assert application.failed == list(CALLS)
        assert application.txs == [b"the one"]
        await engine.stop()
        again = swarm.engine(only, application="")  # the same chain
        await again.start()
        await again.ready()
        await swarm.order(b"another", only)

        async def committed() -> bool:  # the engine stores a block before the application has it
            return len(application.txs) > 1

        await until(committed, "not committed", application.txs)
        assert application.txs == [b"the one", b"another"]

    async def main() -> None:
        try:
            await work()
        finally:
            pid = swarm.engines[only].process.pid
            assert pid is not None
            await swarm.stop()
            await server.close()
            assert not alive(pid)
            swarm.engines[only].remove_sockets()
            assert not Path(swarm.engines[only].abci_socket).parent.exists()

    asyncio.run(main())
    assert swarm.engines[only].process.restarts == 0
