"""``torchbft sim``: totals, seed selection, and the scenario of a failed seed."""

import json
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from checks import raises
from torchbft.cli import sim as command
from torchbft.cli.main import main
from torchbft.primitives.errors import ConfigError
from torchbft.sim.round.fuzz import RoundFuzzer, RoundScenario, RoundSimResult


def result(
    seed: int, *, safety: tuple[str, ...] = (), liveness: tuple[str, ...] = ()
) -> RoundSimResult:
    return RoundSimResult(
        seed=seed,
        parameters=RoundScenario.draw(Random(f"swarm/{seed}"), 2),
        safety_violations=list(safety),
        liveness_failures=list(liveness),
        trace_hash=f"hash of {seed}",
        signed=4,
        void=1,
        halted=False,
        named=(),
        epoch=0,
        windows=2,
        seconds=20.0,
        messages=5000,
    )


def test_totals_include_details_only_for_failed_seeds() -> None:
    results = [result(0), result(1, safety=("a fork",)), result(2, liveness=("stuck", "stuck"))]
    data = command.summarize(results, 7, 2)
    assert (data["seeds"], data["peers"], data["byzantine"]) == (3, 7, 2)
    assert (data["safety_violations"], data["liveness_failures"]) == (1, 2)
    assert (data["rounds_signed"], data["rounds_void"], data["runs_halted"]) == (12, 3, 0)
    assert data["failures"] == [
        {"seed": r.seed, "what": what, "drawn": r.parameters.describe()}
        for r, what in ((results[1], ["a fork"]), (results[2], ["stuck", "stuck"]))
    ]


def test_the_trace_hash_covers_all_seeds_in_order() -> None:
    one, two = result(0), result(1)
    hashes = [command.summarize(r, 7, 2)["trace_hash"] for r in ([one, two], [two, one], [one])]
    assert len(set(hashes)) == 3


def test_a_failed_seed_is_printed_and_exits_with_1(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    failed = result(1, safety=("a fork",))
    monkeypatch.setattr(command, "run_seeds", lambda *given: [result(0), failed])
    assert main(["sim", "--seeds", "2", "--json"]) == 1
    out, err = capsys.readouterr()
    assert json.loads(out)["failures"][0]["seed"] == 1
    lines = err.splitlines()
    assert lines[0] == "seed 1: a fork"
    assert lines[1] == f"scenario: {failed.parameters.describe()}"
    assert lines[2] == "reproduce: torchbft sim --seeds 1-1 --peers 7 --byzantine 2"


def test_an_exception_fails_its_seed_and_the_sweep_goes_on(monkeypatch, capsys):
    liveness_phase = RoundFuzzer.liveness_phase

    def broken(fuzzer):
        if fuzzer.seed == 2:
            raise KeyError("planted")
        return liveness_phase(fuzzer)

    monkeypatch.setattr(RoundFuzzer, "liveness_phase", broken)
    assert main(["sim", "--seeds=2-3", "--peers=1", "--byzantine=0", "--jobs=1", "--json"]) == 1
    data = json.loads(capsys.readouterr().out)
    (failure,) = data["failures"]
    assert (data["seeds"], failure["seed"]) == (2, 2)
    assert "KeyError: 'planted'" in failure["what"][0]


def test_a_single_seed_prints_its_scenario(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "run_seeds", lambda *given: [result(5)])
    assert main(["sim", "--seeds", "5-5"]) == 0
    out, err = capsys.readouterr()
    assert err.splitlines() == [f"scenario: {result(5).parameters.describe()}"]
    assert "4 rounds signed, 1 void" in out


@pytest.mark.slow
def test_sim_is_safe_live_and_repeatable(torchbft: Callable[..., Any]) -> None:
    first, second = (
        torchbft("sim", "--seeds", "2", "--peers", 4, "--byzantine", 1, "--json", "--jobs", jobs)
        for jobs in (1, 2)
    )
    assert first.code == 0, first.err
    data = first.data
    assert (data["safety_violations"], data["liveness_failures"], data["seeds"]) == (0, 0, 2)
    assert second.data == data, "the result does not depend on --jobs"


def test_more_than_f_byzantine_peers_are_rejected(torchbft: Callable[..., Any]) -> None:
    done = torchbft("sim", "--seeds", "1", "--peers", 4, "--byzantine", 2)
    done.assert_error("too-many-byzantine", 2)


@pytest.mark.parametrize(
    ("text", "seeds"), [("3", [0, 1, 2]), ("5-7", [5, 6, 7]), ("7-7", [7]), ("0-0", [0])]
)
def test_seeds_are_a_count_or_a_range(text: str, seeds: list[int]) -> None:
    assert list(command.parse_seeds(text)) == seeds


@pytest.mark.parametrize("text", ["", "x", "0", "-3", "5-3", "1-x", "99999999"])
def test_invalid_seeds_are_rejected(text: str) -> None:
    with raises(ConfigError, "invalid-seeds") as caught:
        command.parse_seeds(text)
    assert repr(text) in str(caught.value)
