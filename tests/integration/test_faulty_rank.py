"""One faulty rank cannot ruin the others' model, on four processes that run the cases once."""

from pathlib import Path

import pytest
import torch
from faulty_rank_cases import CASES, RANKS

from torchbft.distributed.guards import COUNT_FACTOR

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]

SOUND = 20.0
"""No value of a sound model is larger, and the faulty rank's are in the thousands."""
HONEST = 1
PROTECTED = (
    *("buffers", "another_ranks_initial_weights", "last_rank_of_an_even_join", "local_sgd"),
    *("closure_that_gathers", "compiled", "python_reducer"),
)
REJECTED = (
    *("initial_weights", "uneven_join", "fsdp", "zero", "own_optimizer", "pairs_of_ranks"),
    *("compiled_autograd", "dispatched_batches"),
)


@pytest.fixture(scope="module")
def saved(ranks, tmp_path_factory):
    made = tmp_path_factory.mktemp("faulty")
    with ranks.started(*[[Path(__file__).with_name("faulty_rank_cases.py"), made]] * RANKS) as out:
        print(out.read())
    return [torch.load(made / f"{rank}.pt") for rank in range(RANKS)]


@pytest.mark.parametrize("case", PROTECTED)
def test_the_model_stays_sound(saved, case):
    assert saved[HONEST][case, ""][0] < SOUND


@pytest.mark.parametrize("case", [*REJECTED, "unseeded_weights"])
def test_every_rank_gets_an_error_that_names_the_opt_out(saved, case):
    for results in saved:
        code, hint = results[case, ""][0]
        assert code == "unprotected"
        assert f"TORCHBFT_TRUST={CASES[case][1]} " in hint


@pytest.mark.parametrize("case", [x for x in (*PROTECTED, *REJECTED) if CASES[x][1]])
def test_with_the_opt_out_the_same_fault_ruins_the_model(saved, case):
    assert saved[HONEST][case, CASES[case][1]][0] > SOUND


@pytest.mark.parametrize(
    "key",
    [("wrapped_again_after_training", ""), ("bucket_layout", ""), ("unseeded_weights", "rank-0")],
)
def test_the_honest_ranks_have_one_model(saved, key):
    for results in saved[2:]:
        torch.testing.assert_close(results[key][0], saved[HONEST][key][0], rtol=0, atol=0)


def test_a_rank_counts_once_in_a_join(saved):
    assert not saved[HONEST]["count_of_a_join", ""][0].any()


def test_a_rank_with_outvoted_buffers_is_named(saved):
    def named(case):
        return [text[:6] for text in saved[HONEST][case, ""][1] if "outvoted" in text]

    assert (named("buffers"), named("another_ranks_initial_weights")) == (["rank 0"], ["rank 2"])
    assert named("wrapped_again_after_training") == []


def test_the_trainers_number_of_tokens_is_exact_unless_a_rank_is_far_off(saved):
    totals, warnings = saved[HONEST]["token_counts", ""]
    assert totals == [10, 6, 6 + COUNT_FACTOR * 3]
    assert [text[:6] for text in warnings if "number of tokens" in text] == ["rank 3"]
