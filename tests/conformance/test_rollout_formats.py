"""The hashed and signed formats of rollouts, and a seed's prompts and noise, must not change."""

import hashlib

import pytest

from torchbft.features.rollouts.ledger import records as r
from torchbft.features.rollouts.ledger.statements import RolloutsMade, RolloutVerdict
from torchbft.features.rollouts.trainer.sampling import noise_words
from torchbft.primitives.wire import encode
from torchbft.tensors.gumbel import gumbel

A, B = bytes([1]) * 32, bytes([2]) * 32


def test_the_formats_are_frozen():
    order, head = r.Order(r.Ticket(3, "w", A, 1), r.Policy(2, B)), (1, A, 0, 7, "w")
    batch = r.AnnouncedBatch(order, A, 9, "a", 7, 1, ("a",), (("b", "copied"),), ("c",))
    values = (
        RolloutsMade(*head, 3, 2, B, A, 9),
        RolloutVerdict(*head, 3, "wrong-tokens"),
        r.RolloutBatch(order, ((1, 300), (2,)), (0.5, 1.0)),
        r.RolloutSettings(2, 1, 64, 100, 30.0, A, ("a",)),
        r.RolloutState((order.policy,), (order.ticket,), (batch,), (r.RolloutStanding("w"),), 4),
    )
    assert hashlib.sha256(encode(values)).hexdigest()[:16] == "913bb7662b98a75e"


def test_a_seed_gives_the_same_prompts_and_noise_everywhere():
    assert r.prompt_indices(A, 4, 1000) == [761, 948, 797, 467]
    assert gumbel(noise_words(A, [0, 5], 2)).flatten().tolist() == pytest.approx(
        [5.52058733, -0.961333707, 0.25593869, 1.203020982]
    )
