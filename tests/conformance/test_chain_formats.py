"""The contract's code and address, and what validators sign, send and store, must never change."""

import hashlib

from msgspec.structs import replace

from chain_runs import FOUNDERS, KEYS, local_chain, signed_by
from torchbft.features.chain.contract.encoding import Checkpoint, Deployment, artifact
from torchbft.features.chain.contract.signatures import SignaturePool
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec, new_member
from torchbft.primitives.wire import encode

FROZEN = {
    "code": "ae8a74ba0caaf91c",
    "address": "9f0a71fb6f614ee6",
    "digest": "5b5124c39e47ceed",
    "message": "3d4345b8cb54e18f",
    "stored": "61814c5b1dee4072",
}


def test_the_formats_of_a_run_on_a_chain_are_frozen():
    members = tuple(
        new_member(name, SigningKey(name.encode() * 32), SigningKey(name.upper().encode() * 32))
        for name in FOUNDERS
    )
    run = local_chain.on_chain(RunSpec(name="frozen", seed="00" * 32, members=members), FOUNDERS)
    deployment = Deployment(replace(run, version=2))
    settlement = local_chain.settlement_of(1, FOUNDERS, [(KEYS["a"], 3, 1, 2)])
    kept = signed_by(deployment, [settlement])
    found = {
        "code": artifact(2)["bytecode"].encode(),
        "address": deployment.address,
        "digest": deployment.digest(Checkpoint.of(settlement).header),
        "message": SignaturePool(deployment, "a", KEYS["a"], kept).messages()[0],
        "stored": encode(kept),
    }
    found = {name: hashlib.sha256(data).hexdigest()[:16] for name, data in found.items()}
    assert found == FROZEN
