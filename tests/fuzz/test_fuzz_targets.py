"""Fuzz the decoders of peer data with the code that consumes their results; see ``fuzz_input``."""

import contextlib
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chain_runs import KEYS
from fuzz_input import Choices
from fuzz_targets import EXAMPLES, INPUT_BYTES, TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_no_input_stops_its_consumer(name):
    target, outcomes = TARGETS[name], set()

    @settings(max_examples=EXAMPLES[target], derandomize=True, database=None)
    @given(st.integers(0, 2**32))
    def check(seed):
        outcomes.add(target(Choices(random.Random(seed).randbytes(INPUT_BYTES))))

    check()
    assert outcomes >= {"accepted", "rejected"} or name in ("roles", "openings")


ADDRESS = KEYS["b"].public_key.to_canonical_address()


def no_blame(*args, **kwargs):
    return contextlib.nullcontext()


def always_wrong(*args):
    yield
    return True


DEFECTS = {
    "transition": ("features.credit.ledger.accounts.MAX_UNITS", 2**64),
    "scoring": ("features.scoring.trainer.loss_call.blaming_sender", no_blame),
    "roles": ("features.credit.ledger.queries.decode_scores", None),
    "rollouts": ("features.rollouts.trainer.batches.blaming_sender", no_blame),
    "evidence": ("features.audit.trainer.replica.Replica.is_wrong_step", always_wrong),
    "token": ("node.invitations.token.DecodeError", KeyError),
    "inviter": ("node.invitations.handler.TorchbftError", KeyError),
    "guest": ("signing.invitation.enrolment.DecodeError", KeyError),
    "applicant": ("features.credit.node.stake.DecodeError", KeyError),
    "tunnels": ("net.tunnel.suppress", no_blame),
    "state_sync": ("node.state_sync.protocol.DecodeError", KeyError),
    "fingerprints": ("node.fingerprints.suppress", no_blame),
    "differences": ("node.differences.suppress", no_blame),
    "checkpoint_votes": ("features.chain.contract.signatures.recover", lambda *_: ADDRESS),
    "objects": ("distributed.object_decoder.INPUT_ERRORS", ()),
    "mailbox": ("distributed.mailbox.DecodeError", KeyError),
    "unanimous": ("distributed.allreduce.unanimous.machine.Dissent", KeyError),
    "hellos": ("inference.sessions.Admissions.missing", lambda *_: [1, 2]),
    "claims": ("inference.receipts.signer.ReceiptSigner._check_text", lambda *_: None),
    "batches": ("inference.user_code.UserCodeError", lambda *_, code: KeyError()),
}
"""For each target, a defence to remove. ``lowbit`` and ``openings`` have tests of their own."""


@pytest.mark.parametrize("name", DEFECTS)
def test_a_target_finds_a_missing_defence(name, monkeypatch):
    target, (path, defect), draws = TARGETS[name], DEFECTS[name], random.Random(0)
    monkeypatch.setattr(f"torchbft.{path}", defect)
    with pytest.raises(Exception):  # noqa: B017, PT011  (a target reports a fault by raising)
        [target(Choices(draws.randbytes(INPUT_BYTES))) for _ in range(300)]
