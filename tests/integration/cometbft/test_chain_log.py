"""Chain logs copied from four real engines pass our verification from genesis to head."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path

import pytest
from comet_swarm import Swarm, double_vote_evidence, light_client_attack, needs_cometbft, until

from checks import raises
from torchbft.cometbft.genesis import chain_genesis, chain_id
from torchbft.cometbft.protocol.checks import first_block_error, link_error, record_error
from torchbft.cometbft.protocol.evidence import (
    duplicate_vote_error,
    evidence_in,
    is_double_vote_proof,
    light_client_attack_error,
)
from torchbft.cometbft.protocol.hashes import header_hash
from torchbft.cometbft.protocol.messages import (
    MAX_UNVERIFIED_SIGNATURE,
    BlockIdFlag,
    ChainRecord,
    LightClientAttack,
    address_of,
    decode_record,
)
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG, BlockFollower
from torchbft.primitives.ids import Height, PeerId
from torchbft.storage.wal import read_log

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

KVSTORE_HASH = bytes(8)
"""The initial hash of CometBFT's key-value application."""


def records(directory: Path) -> list[ChainRecord]:
    return [decode_record(data) for data in read_log(directory / CHAIN_LOG)]


def assert_valid_chain(swarm: Swarm, found: list[ChainRecord]) -> None:
    """Verify the records from the run file's genesis onwards."""
    assert first_block_error(found[0], chain_genesis(swarm.run, KVSTORE_HASH)) is None
    assert found[0].header.app_hash == KVSTORE_HASH
    for record in found:
        assert record_error(record, chain_id(swarm.run)) is None
    for before, record in pairwise(found):
        assert link_error(before, record) is None


def test_chain_logs_verify_and_contain_the_most_unusual_valid_evidence(tmp_path: Path) -> None:
    swarm = Swarm(tmp_path)
    first, second, _, attacker = swarm.names
    seen: list[ChainRecord] = []
    signers = [swarm.voting[second], swarm.voting[attacker]]

    genesis = chain_genesis(swarm.run, KVSTORE_HASH)

    def follower(name: PeerId, seen_records: list[ChainRecord]) -> BlockFollower:
        path = tmp_path / name / CHAIN_LOG
        return BlockFollower(path, swarm.engines[name].rpc, genesis, seen_records.append)

    async def work() -> None:
        await swarm.start()
        steady, restarted = follower(first, seen), follower(second, [])
        height = await swarm.order(b"a=1", first)
        await swarm.reached(height)
        await restarted.close(30.0)
        await swarm.engines[attacker].stop()
        for key in range(4):
            height = await swarm.order(b"b%d=1" % key, first)
        await steady.catch_up()
        rpc = swarm.engines[first].rpc
        block = (await rpc.block(Height(2)))["block"]

        async def submit_double_vote(padding: int) -> None:
            key, extension = swarm.voting[attacker], bytes(20_000)
            evidence = double_vote_evidence(key, block, extension, bytes(padding))
            await rpc.call("broadcast_evidence", evidence=evidence)

        with raises(RpcError, "rpc-rejected"):
            await submit_double_vote(MAX_UNVERIFIED_SIGNATURE + 1)
        await submit_double_vote(MAX_UNVERIFIED_SIGNATURE)
        common, later = await rpc.commit(Height(2)), await rpc.commit(Height(3))
        await rpc.call("broadcast_evidence", evidence=light_client_attack(signers, common, later))

        async def has_evidence() -> bool:
            await swarm.order(b"c%d=1" % await swarm.height(first), first)
            await steady.catch_up()
            return sum(len(record.evidence) for record in seen) == 2

        await until(has_evidence, "no block holds the evidence")
        await swarm.reached(await swarm.height(first), second)
        await steady.close(30.0)
        await follower(second, []).close(30.0)

    async def main() -> None:
        try:
            await work()
        finally:
            await swarm.stop()

    asyncio.run(main())
    one, two = records(tmp_path / first), records(tmp_path / second)
    assert one == seen
    assert_valid_chain(swarm, one)
    assert_valid_chain(swarm, two)
    for left, right in zip(one, two, strict=False):
        assert header_hash(left.header) == header_hash(right.header)
    assert abs(len(one) - len(two)) <= 2, "both were closed at about the same height"
    assert any(sig.flag == BlockIdFlag.ABSENT for record in one for sig in record.commit.signatures)
    (attack,) = [e for record in one for e in record.evidence if isinstance(e, LightClientAttack)]
    assert light_client_attack_error(attack, one[1]) is None
    assert {each.public for each in attack.accused} == {key.public for key in signers}
    (record,) = [record for record in one if record.double_votes]
    (duplicate,) = record.double_votes
    assert len(duplicate.first.extension_signature) == MAX_UNVERIFIED_SIGNATURE
    assert duplicate_vote_error(duplicate, one[1]) is None
    public = swarm.voting[attacker].public
    (evidence,) = evidence_in(record, {address_of(public): attacker})
    assert is_double_vote_proof(evidence, public, chain_id(swarm.run))
