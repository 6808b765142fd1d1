"""The hashed and signed formats of audits must not change."""

import hashlib
import io

import torch

from torchbft.features.audit.ledger import commitments
from torchbft.features.audit.ledger.records import (
    AuditSettings,
    AuditState,
    Case,
    Claim,
    Standing,
)
from torchbft.features.audit.ledger.selection import drawn_member
from torchbft.features.audit.ledger.statements import (
    AuditAnswer,
    AuditOpening,
    AuditTimeout,
    AuditVerdict,
)
from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.bundle import BundleWriter
from torchbft.features.audit.trainer.evidence import EvidenceHeader
from torchbft.features.audit.trainer.opening import OpeningHeader, Transcript
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.assignment import Slice

A, B, C = (bytes([value]) * 32 for value in (1, 2, 3))
HEAD = (1, A, 0, 7, "a")
CLAIM = Claim(7, "a", A, B, C, (Slice(A, 0, 100, 10, 20),), 2, (C,))


def fingerprints():
    state = {"weight/w": torch.arange(6.0).view(2, 3), "gradient/w": torch.ones(2, 3)}
    witness = commitments.encode_witness([4.0, 3.0, 2.0, 1.5])
    transcript = Transcript((snapshots.step_digest(state), B), witness, snapshots.digest({}))
    writer = BundleWriter(opening := io.BytesIO())
    writer.add_snapshot(state)
    writer.add([encode(OpeningHeader(A, transcript))])
    writer.close()
    statements = (
        AuditVerdict(*HEAD, 3, 1, "fail", 2, witness),
        AuditAnswer(*HEAD, 3, A, witness, B),
        AuditOpening(*HEAD, 3, CLAIM.digest(), True, C, 99),
        AuditTimeout(*HEAD, 3, 1, False),
    )
    ledger = AuditState((Standing("a"),), (CLAIM,), (Case(3, CLAIM, "b"),))
    draws = [drawn_member(bytes([i]), A, "a", "abcd", 500_000) for i in range(32)]
    formats = {
        "trace root": transcript.root(),
        "opening": opening.getvalue(),
        "statements": encode([(one, one.slot) for one in statements]),
        "ledger": encode((AuditSettings(50_000, 16, 3, True, False, 32, A, 10.0), ledger)),
        "draws": encode((draws, commitments.witness_batches(20))),
        "evidence": encode(EvidenceHeader("run", CLAIM, b"tx", 2)),
    }
    return {name: hashlib.sha256(data).hexdigest()[:16] for name, data in formats.items()}


def test_the_formats_are_frozen():
    assert fingerprints() == {
        "trace root": "6fff19ad56818bfe",
        "opening": "7ed5d157f05a701b",
        "statements": "5f94b96b8a4dd633",
        "ledger": "5dfd77219f4f6e97",
        "draws": "87f7357d63b3c1ae",
        "evidence": "fd0fd1c068266c34",
    }
