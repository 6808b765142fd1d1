"""Which checkpoints a member signs, keeps and would anchor."""

import hashlib
from importlib.resources import files

import pytest
from msgspec.structs import replace

from chain_runs import FOUNDERS, KEYS, SUCCESSORS, local_chain, signed_by
from checks import raises
from torchbft.features.chain.contract import signatures as s
from torchbft.features.chain.contract.encoding import (
    MAX_S,
    Checkpoint,
    Deployment,
    artifact,
    recover,
    sign,
)
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.wire import encode

DEPLOYMENT = Deployment(local_chain.run_of(FOUNDERS))
FIRST = local_chain.settlement_of(1, FOUNDERS)
DIGEST = DEPLOYMENT.digest(Checkpoint.of(FIRST).header)


def pool_of(name, saved=()):
    return s.SignaturePool(DEPLOYMENT, name, KEYS[name], saved)


def certified(kept, after=0, validators=FOUNDERS):
    power = {local_chain.address(key): 1 for key in validators.values()}
    found = s.newest_certified(DEPLOYMENT, kept, after, power, 3)
    return found and found[0].header.number


def votes(*pairs):
    return encode(s.CheckpointVotes(pairs))


def test_the_artifact_was_built_from_the_shipped_source():
    source = (files("torchbft.features.chain.contract") / "Settlement.vy").read_text()
    assert artifact()["source_sha256"] == hashlib.sha256(source.encode()).hexdigest()


def test_a_checkpoint_needs_a_quorum_and_must_be_newer():
    assert certified(signed_by(DEPLOYMENT, [FIRST], "ab")) is None
    kept = signed_by(DEPLOYMENT, [FIRST])
    assert (certified(kept), certified(kept, after=1)) == (1, None)


def test_a_byzantine_signature_neither_counts_nor_blocks():
    good = sign(DIGEST, KEYS["d"])
    high_s = (2 * MAX_S + 1 - int.from_bytes(good[32:64])).to_bytes(32)
    malleated = good[:32] + high_s + bytes([1 - good[64]])
    copied, outsider = sign(DIGEST, KEYS["a"]), sign(DIGEST, KEYS["e"])
    assert recover(DIGEST, good) == local_chain.address(KEYS["d"])
    for bad in (bytes(65), b"\xff" * 65, b"\x05" * 64 + b"\x00", malleated, copied, outsider):
        pool = pool_of("a", signed_by(DEPLOYMENT, [FIRST], "ab"))
        pool.receive("d", votes((1, bad)))
        assert certified(pool.kept) is None
        pool.receive("c", votes((1, sign(DIGEST, KEYS["c"]))))
        assert certified(pool.kept) == 1


def test_signatures_that_arrive_before_the_settlement_count():
    pool = pool_of("a")
    for name in "bc":
        pool.receive(name, votes((1, sign(DIGEST, KEYS[name]))))
        pool.receive(name, votes((2, bytes(65))))
    pool.add(FIRST)
    assert certified(pool.kept) == 1


@pytest.mark.parametrize("message", [b"", votes((1, b"short")), votes(*[(1, bytes(65))] * 65)])
def test_a_malformed_message_is_rejected(message):
    with pytest.raises(DecodeError):
        pool_of("a").receive("b", message)


def test_a_restarted_member_never_signs_a_second_checkpoint_with_one_number(tmp_path):
    s.save_checkpoints(tmp_path, DEPLOYMENT.run_id, signed_by(DEPLOYMENT, [FIRST]))
    pool = pool_of("a", s.load_checkpoints(tmp_path, DEPLOYMENT.run_id))
    assert not pool.add(replace(FIRST, model_root=bytes(32)))
    assert pool.messages() == [votes((1, sign(DIGEST, KEYS["a"])))]
    assert certified(pool.kept) == 1
    assert s.load_checkpoints(tmp_path, bytes(32)) == ()
    (tmp_path / s.CHECKPOINTS_FILE).write_bytes(b"damaged")
    with raises(StorageError, "corrupt-file"):
        s.load_checkpoints(tmp_path, DEPLOYMENT.run_id)


def test_a_change_of_validators_is_kept_while_older_checkpoints_are_dropped():
    history = [FIRST, *(local_chain.settlement_of(n, SUCCESSORS) for n in range(2, 13))]
    kept = signed_by(DEPLOYMENT, history[:2], "dab")
    pool = pool_of("d", kept)
    for settlement in history[2:]:
        pool.add(settlement)
    assert [one.settlement.number for one in pool.kept] == [2, *range(13 - s.RECENT, 13)]
    assert certified(pool.kept) == 2


def test_a_member_signs_only_once_it_is_a_validator():
    pool = pool_of("e")
    pool.add(FIRST)
    assert pool.messages() == []
    pool.add(local_chain.settlement_of(2, SUCCESSORS))
    assert len(pool.messages()) == 1


def test_only_a_member_that_signed_both_versions_is_in_conflict():
    honest = signed_by(DEPLOYMENT, [FIRST])
    other = signed_by(DEPLOYMENT, [replace(FIRST, model_root=bytes(32))], "cd")
    assert s.find_conflicts(DEPLOYMENT, honest + honest) == {}
    assert list(s.find_conflicts(DEPLOYMENT, honest + other)) == [local_chain.address(KEYS["c"])]
