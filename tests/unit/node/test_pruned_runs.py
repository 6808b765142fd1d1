"""Real nodes that prune their payloads, and the verifier's verdict on their directories."""

from __future__ import annotations

import json
import shutil
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest

from node_swarm import PATIENT, TIMING, LocalSwarm, run_swarm, update
from torchbft.cli.main import main
from torchbft.node.model_store import ModelStore
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Storage, Timing, dump_run
from torchbft.verify import run as verify_module
from torchbft.verify.run import verify

ROUNDS, KEPT = 10, 5
ROUND_BYTES = 4 * len(update(1.0))
BUDGET = KEPT * ROUND_BYTES
LATE = PeerId("peer-d")


def swarm_in(
    directory: Path, timing: Timing = PATIENT, version: int = LATEST_VERSION, **fields: Any
) -> LocalSwarm:
    swarm = LocalSwarm(directory / "peers", rounds=ROUNDS, timing=timing, version=version)
    swarm.run = msgspec.structs.replace(swarm.run, signatures=(), **fields)
    for name in swarm.names:
        swarm.run = swarm.run.signed(name, swarm.keys[name].identity)
    (directory / "run.toml").write_text(dump_run(swarm.run))
    return swarm


def finish(directory: Path, **fields: Any) -> Path:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.finished()

    run_swarm(swarm_in(directory, **fields), story)
    return directory


def rounds_on_disk(directory: Path, name: str) -> list[int]:
    return sorted(int(path.name) for path in directory.glob(f"peers/{name}/payloads/[0-9]*"))


def delete_rounds(directory: Path, *rounds: int, name: str = "*") -> None:
    for number in rounds:
        for path in directory.glob(f"peers/{name}/payloads/{number}"):
            shutil.rmtree(path)


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    storage = Storage(payload_budget_bytes=BUDGET)
    return finish(tmp_path_factory.mktemp("pruned"), storage=storage)


@pytest.fixture
def pruned(finished: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(finished, tmp_path / "run"))


def test_each_member_keeps_the_newest_rounds_that_fit(finished: Path) -> None:
    for letter in "abcd":
        assert rounds_on_disk(finished, f"peer-{letter}") == list(range(ROUNDS - KEPT, ROUNDS))


def test_pruned_rounds_are_covered_and_replay_resumes_at_a_signed_checkpoint(
    finished: Path,
) -> None:
    verdict = verify(finished)
    assert verdict.ok, verdict.problems
    assert verdict.pruned == (0, 1, 2, 3, 4)
    assert verdict.not_replayed == tuple(range(8)), "the oldest checkpoint follows round 7"
    assert verdict.checked["signed roots"] == ROUNDS
    assert verdict.checked["rounds aggregated again"] == 2


@pytest.mark.slow
def test_the_command_reports_pruned_rounds(
    finished: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["verify", str(finished)]) == 0
    out, err = capsys.readouterr()
    assert "5 pruned rounds covered by signatures" in out
    assert "rounds 0 to 4 pruned" in err
    assert "rounds 5 to 7" in err
    assert main(["verify", str(finished), "--json"]) == 0
    data = json.loads(capsys.readouterr().out)
    assert (data["ledger_verified"], data["pruned"]) == (True, [0, 1, 2, 3, 4])


@pytest.mark.parametrize(
    "deleted", [(9,), (8,), (7,), (5, 6), (5, 6, 7, 8, 9)], ids=lambda rounds: str(rounds)
)
def test_deleting_more_than_the_budget_explains_fails(
    pruned: Path, deleted: tuple[int, ...]
) -> None:
    delete_rounds(pruned, *deleted, name="peer-b")
    verdict = verify(pruned)
    assert not verdict.ok
    assert {problem.where for problem in verdict.problems} == {
        str(pruned / "peers/peer-b/payloads")
    }


def test_a_round_that_everyone_deleted_within_the_budget_is_not_reported_as_pruned(
    pruned: Path,
) -> None:
    delete_rounds(pruned, 7)
    verdict = verify(pruned)
    assert "round 7" in {problem.where for problem in verdict.problems}
    assert 7 not in verdict.pruned


def test_a_damaged_payload_is_not_excused_by_pruning(pruned: Path) -> None:
    path = min(pruned.glob("peers/peer-a/payloads/5/*"))
    path.write_bytes(path.read_bytes()[::-1])
    assert [problem.where for problem in verify(pruned).problems] == [str(path)]


def test_a_forged_checkpoint_is_not_resumed_from(pruned: Path) -> None:
    for checkpoints in pruned.glob("peers/*/checkpoints"):
        shutil.copy(checkpoints / "round-9.safetensors", checkpoints / "round-8.safetensors")
    verdict = verify(pruned)
    assert not verdict.ok
    assert 8 in verdict.not_replayed


@pytest.mark.slow
def test_the_last_two_rounds_are_required_under_any_budget(tmp_path: Path) -> None:
    finish(tmp_path, storage=Storage(payload_budget_bytes=1))
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert verdict.pruned == tuple(range(ROUNDS - 2))
    delete_rounds(tmp_path, ROUNDS - 2, name="peer-a")
    assert not verify(tmp_path).ok


@pytest.mark.parametrize(
    "fields",
    [
        {"version": 1},
        {},
        {"storage": Storage(archive=True, payload_budget_bytes=1)},
    ],
    ids=["version 1", "default budget", "archive"],
)
@pytest.mark.slow
def test_a_run_that_prunes_nothing_replays_fully_and_must_keep_round_0(
    tmp_path: Path, fields: dict[str, Any]
) -> None:
    verdict = verify(finish(tmp_path, **fields))
    assert verdict.ok, verdict.problems
    assert verdict.checked["rounds aggregated again"] == ROUNDS
    delete_rounds(tmp_path, 0)
    verdict = verify(tmp_path)
    assert (verdict.ok, verdict.pruned) == (False, ())


@pytest.mark.slow
def test_a_node_may_prune_while_the_verifier_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Round 0 exists when the payloads are hashed, and is gone when it is replayed."""
    finish(tmp_path, storage=Storage(payload_budget_bytes=ROUNDS * ROUND_BYTES))
    original = verify_module.LedgerReplay.replay

    def after_pruning(replay: Any, chain: Any) -> None:
        delete_rounds(tmp_path, 0)
        original(replay, chain)

    monkeypatch.setattr(verify_module.LedgerReplay, "replay", after_pruning)
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert 0 in verdict.not_replayed


@pytest.mark.slow
def test_a_member_that_needs_pruned_payloads_fetches_the_state(tmp_path: Path) -> None:
    async def story(swarm: LocalSwarm) -> None:
        for name in swarm.names:
            swarm.up(name)
        await swarm.until(lambda: 0 in swarm.rounds(LATE))
        await swarm.down(LATE)
        missed = max(swarm.rounds(LATE)) + 2
        await swarm.until(
            lambda: all(min(rounds_on_disk(tmp_path, n)) > missed for n in swarm.names[:3])
        )
        swarm.up(LATE)
        await swarm.finished()

    swarm = swarm_in(tmp_path, TIMING, storage=Storage(payload_budget_bytes=1))
    run_swarm(swarm, story)
    assert "fetching the agreed state" in swarm.notices(LATE)
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert {swarm.root(name) for name in swarm.names} == {verdict.rounds[-1].root}


@pytest.mark.slow
def test_a_member_whose_payloads_are_pruned_before_it_aggregates_them_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(swarm: LocalSwarm) -> None:
        late = [swarm.up(name) for name in swarm.names][-1]
        apply, pruned = ModelStore.apply, threading.Event()

        def delayed(store: ModelStore, round_: int, *rest: Any) -> Any:
            if store is late._node.model and round_ == 1:
                pruned.wait(swarm.limit)
            return apply(store, round_, *rest)

        monkeypatch.setattr(ModelStore, "apply", delayed)
        try:
            await swarm.until(lambda: min(rounds_on_disk(tmp_path, LATE), default=0) > 1)
        finally:
            pruned.set()
        await swarm.finished()

    swarm = swarm_in(tmp_path, TIMING, storage=Storage(payload_budget_bytes=1))
    run_swarm(swarm, story)
    assert len({swarm.root(name) for name in swarm.names}) == 1


def test_a_finished_run_without_its_model_passes_only_as_a_ledger(pruned: Path) -> None:
    for path in pruned.glob("peers/*/checkpoints/*"):
        path.unlink()
    assert [problem.code for problem in verify(pruned).problems] == ["no-final-model"]
    assert main(["verify", str(pruned)]) == 1
    assert main(["verify", str(pruned), "--ledger-only"]) == 0
