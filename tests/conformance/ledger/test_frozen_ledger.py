"""PBFT's wire formats and one simulated history, frozen by hash.

A changed message needs a new wire version. A changed history means that two versions of the machine
would decide differently. To approve a change, run this file as a script, which rewrites
``frozen.json``.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from pathlib import Path

import pytest

from pbft_harness import PbftCluster
from pbft_scripted import ScriptedValidators
from torchbft.primitives.ids import Height
from torchbft.primitives.wire import Wire, encode
from torchbft.protocols.pbft.certificates import double_vote_evidence
from torchbft.protocols.pbft.messages import (
    BlockBatch,
    BlockRequest,
    BlockResponse,
    HeightStatus,
    PreparedRecord,
    SignedVote,
    SignerRecord,
    VoteKind,
    block_digest,
)

FROZEN = Path(__file__).parent / "frozen.json"
NET = ScriptedValidators()
BLOCK = NET.block(b"first", b"second")
DIGEST = block_digest(BLOCK)
PREPARED = NET.certificate(VoteKind.PREPARE, DIGEST)


def wire() -> dict[str, Wire]:
    """Return one value of each format. They are generated, so a new field changes the hash."""
    vote = NET.vote("p1", VoteKind.PREPARE, DIGEST)
    return {
        "block": BLOCK,
        "certificate": PREPARED,
        "finalized-block": NET.finalized(BLOCK),
        "vote": vote,
        "signed-vote": SignedVote(NET.run_id, vote),
        "proposal": NET.proposal(BLOCK),
        "later-proposal": NET.proposal(BLOCK, view=1, justification=NET.timeouts(0, PREPARED)),
        "time-out": NET.timeout("p2"),
        "time-out-with-lock": NET.timeout("p2", 3, PREPARED),
        "time-out-certificate": NET.timeouts(3),
        "status": HeightStatus(Height(7)),
        "want": BlockRequest(Height(7), DIGEST),
        "body": BlockResponse(BLOCK),
        "blocks": BlockBatch(Height(2), (encode(NET.finalized(BLOCK)),)),
        "signer-state": SignerRecord(NET.run_id, NET.keys["p0"].public),
        "prepared": PreparedRecord(PREPARED),
        "evidence": double_vote_evidence(
            NET.run_id, vote, NET.vote("p1", VoteKind.PREPARE, b"x" * 32)
        ),
    }


def history() -> bytes:
    """Return all blocks of a run in which a leader crashes."""
    pbft = PbftCluster(7, seed=1)
    pbft.cluster.start()
    for i in range(8):
        if i == 3:
            pbft.cluster.crash(pbft.machine(pbft.names[0]).leader)
        pbft.submit(b"tx-%d" % i)
        up = [name for name in pbft.names if pbft.cluster.is_up(name)]
        assert pbft.cluster.run(10.0, lambda i=i, up=up: pbft.applied([b"tx-%d" % i], up))
    log = pbft.cluster.nodes[pbft.names[0]].disk.read()
    return b"".join(log["blocks"])


CASES: dict[str, Callable[[], bytes]] = {
    **{name: lambda value=value: encode(value) for name, value in wire().items()},
    "block-digest": lambda: DIGEST,
    "validators-digest": lambda: NET.validators.digest,
    "history": history,
}


def found(name: str) -> str:
    return hashlib.sha256(CASES[name]()).hexdigest()


def test_every_case_is_frozen() -> None:
    assert json.loads(FROZEN.read_text()).keys() == CASES.keys()


@pytest.mark.parametrize("name", CASES)
def test_encodings_match_the_frozen_hashes(name: str) -> None:
    assert found(name) == json.loads(FROZEN.read_text())[name]


def test_different_values_have_different_hashes() -> None:
    assert len({found(name) for name in CASES}) == len(CASES)


if __name__ == "__main__":
    FROZEN.write_text(json.dumps({name: found(name) for name in CASES}, indent=1) + "\n")
