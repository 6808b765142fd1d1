"""The backend of torch.distributed: four ranks in four threads, each with sockets of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

import torchbft
from torchbft.distributed import process_group as backend
from torchbft.distributed.process_group import GroupOptions, ProcessGroupBFT, replicated_sum
from torchbft.inference.redundant import vote_among_ranks
from torchbft.primitives.errors import HaltError, MisuseError, PreconditionError
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.allreduce.availability import WITHHELD
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.collective_peer import CollectiveTimeouts

RANKS = 4
Each = Callable[[Callable[[ProcessGroupBFT], Any]], list[Any]]


def made(options: list[GroupOptions], seconds: float = 20.0) -> list[ProcessGroupBFT]:
    store, pace = dist.HashStore(), CollectiveTimeouts(timeout=seconds)
    with ThreadPoolExecutor(RANKS) as pool:
        jobs = [
            pool.submit(ProcessGroupBFT, store, rank, RANKS, pace, option)
            for rank, option in enumerate(options)
        ]
        return [job.result() for job in jobs]


@pytest.fixture(scope="module")
def each() -> Iterator[Each]:
    """Does the same on every rank, at the same time."""
    groups = made([GroupOptions()] * RANKS)
    with ThreadPoolExecutor(RANKS) as pool:
        yield lambda act: list(pool.map(act, groups))
        list(pool.map(ProcessGroupBFT.shutdown, groups))


def own(group: ProcessGroupBFT, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(group.rank()))


def everybody(*shape: int) -> list[Tensor]:
    return [torch.randn(*shape, generator=torch.Generator().manual_seed(r)) for r in range(RANKS)]


@pytest.mark.parametrize(
    ("op", "want"),
    [
        (dist.ReduceOp.MIN, lambda rows: torch.stack(rows).amin(0)),
        (dist.ReduceOp.MAX, lambda rows: torch.stack(rows).amax(0)),
        (
            dist.ReduceOp.SUM,
            lambda rows: torchbft.robust.get(backend.RULE)(torch.stack(rows), 1) * 4,
        ),
        (dist.ReduceOp.AVG, lambda rows: torchbft.robust.get(backend.RULE)(torch.stack(rows), 1)),
    ],
)
def test_all_reduce_of_any_shape_in_place(each: Each, op: Any, want: Any) -> None:
    def act(group: ProcessGroupBFT) -> Tensor:
        tensor, options = own(group, 3, 5).t(), dist.AllreduceOptions()
        options.reduceOp = op
        group.allreduce([tensor], options).wait()
        return tensor

    for found in each(act):
        assert torch.allclose(found, want(everybody(3, 5)).t(), atol=1e-5)


def test_integers_are_summed_exactly(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> int:
        tensor = torch.tensor(2**40 + group.rank())
        group.allreduce([tensor]).wait()
        return int(tensor)

    assert each(act) == [4 * 2**40 + 6] * RANKS


def test_gather_broadcast_and_barrier(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> tuple[Tensor, Tensor]:
        gathered, sent = torch.zeros(RANKS, 3), own(group, 2)
        group.all_gather_single(gathered, own(group, 3)).wait()
        options = dist.BroadcastOptions()
        options.rootRank = 2
        group.broadcast([sent], options).wait()
        group.barrier().wait()
        return gathered, sent

    for gathered, sent in each(act):
        assert torch.equal(gathered, torch.stack(everybody(3)))
        assert torch.equal(sent, everybody(2)[2])


@pytest.mark.parametrize("integers", [True, False])
def test_reduce_scatter(each: Each, integers: bool) -> None:
    def act(group: ProcessGroupBFT) -> Tensor:
        tensors = [torch.full((2,), float(part)) for part in range(RANKS)]
        tensors = [tensor.long() for tensor in tensors] if integers else tensors
        output = torch.zeros_like(tensors[0])
        group.reduce_scatter([output], [tensors]).wait()
        return output

    for rank, found in enumerate(each(act)):
        assert found.tolist() == [4 * rank] * 2


def test_all_reduce_says_who_does_not_count_and_why(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> tuple[Tensor, backend.Result]:
        tensor = torch.tensor([1.0, float("nan") if group.rank() == 2 else 1.0])
        return tensor, torchbft.all_reduce(tensor, group=group, mode="commitment")

    with pytest.warns(UserWarning, match="rank 2 does not count: not finite"):
        found = each(act)
    for tensor, result in found:
        assert tensor.tolist() == [4.0, 4.0]
        assert result.ranks == (0, 1, 3)
        assert "not finite" in result.excluded[2]
        assert "rank 2 does not count: not finite" in str(result)


def test_more_calls_than_fit_at_once_wait_their_turn(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[int]:
        tensors = [torch.tensor(number) for number in range(2 * backend.CALLS_AT_ONCE + 5)]
        works = [group.allreduce([tensor]) for tensor in tensors]
        for work in works:
            work.wait()
        return [int(tensor) for tensor in tensors]

    assert each(act) == [[4 * number for number in range(2 * backend.CALLS_AT_ONCE + 5)]] * RANKS


def test_a_robust_result_says_its_risk(each: Each) -> None:
    for mode, risk in (("robust", 0.9), (None, 0.0)):
        for result in each(lambda g, m=mode: torchbft.all_reduce(torch.ones(8), group=g, mode=m)):
            assert result.risk == pytest.approx(risk)
            assert ("90%" in str(result)) == bool(risk)


@pytest.mark.parametrize("mode", ["strict", "commitment"])
def test_a_rank_with_another_shape_is_told_and_the_others_go_on(each: Each, mode: Any) -> None:
    def act(group: ProcessGroupBFT) -> str:
        tensor = torch.ones(3 + (group.rank() == 1))
        try:
            return str(torchbft.all_reduce(tensor, group=group, mode=mode))
        except HaltError as error:
            assert tensor.tolist() == [1.0] * 4, "it keeps what it had"
            return str(error)

    found = each(act)
    assert "(4,)" in found[1]
    assert "rank 1 does not count: called another operation" in found[0]


def test_a_call_without_a_result_fails_for_whoever_waits(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> None:
        tensor = torch.ones(3 + group.rank())
        with pytest.raises(HaltError, match="no 3 members called the same"):
            group.allreduce([tensor]).wait()

    each(act)


def test_torch_s_own_code_hears_of_a_failure_too(each: Each) -> None:
    """DDP reads the future's value in C++, where an exception set from Python is an empty one."""

    def act(group: ProcessGroupBFT) -> None:
        future = group.allreduce([torch.ones(3 + group.rank())]).get_future()
        with pytest.raises(RuntimeError, match="no 3 members called the same"):
            torch.futures.collect_all([future]).wait()[0].value()
        with pytest.raises(RuntimeError, match="no 3 members called the same"):
            future.then(lambda done: done.value()).wait()

    each(act)


def test_whoever_asks_again_and_again_hears_of_the_end(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> Tensor:
        tensor = torch.ones(2)
        work = group.allreduce([tensor])
        while not work.is_completed():
            pass
        return tensor

    assert [found.tolist() for found in each(act)] == [[4.0, 4.0]] * RANKS


def test_tensors_of_the_inference_mode_are_written_to(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[Tensor]:
        with torch.inference_mode():
            summed, rows = torch.ones(2), [torch.zeros(2) for _ in range(RANKS)]
            group.allreduce([summed]).wait()
            group.allgather([rows], [torch.ones(2)]).wait()
            return [summed, *rows]

    for found in each(act):
        assert [tensor.tolist() for tensor in found] == [[4.0, 4.0], *[[1.0, 1.0]] * RANKS]


def test_who_was_too_late_hears_of_the_timeout() -> None:
    spec = CallSpec("all_reduce", "strict", "sum", "float32", (2**30,))
    assert "timeout" in backend._halt(spec, f"0 contributions (rank-000: {WITHHELD})").hint
    assert not backend._halt(spec, "no 3 members called the same").hint


def test_a_call_ends_though_more_than_f_ranks_are_gone() -> None:
    """They cannot be found absent, since no quorum is left to say so."""
    groups = made([GroupOptions()] * RANKS, seconds=1.0)
    for group in groups[2:]:  # as if killed: no last barrier
        group._thread.run(group._node.close()).result()
    with pytest.raises(HaltError, match=r"more than f = 1 ranks are gone: 2, 3"):
        groups[0].barrier().wait()
    for group in groups:
        group.shutdown()


def test_replicated_parts_survive_a_liar_and_name_it(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> tuple[Tensor, backend.Result]:
        lie = int(group.rank() == 3)
        return replicated_sum(lambda part: torch.tensor([10**part + lie]), 3, group)

    for total, result in each(act):
        assert total.tolist() == [111]
        assert set(result.excluded) == {3}


def test_what_has_no_meaning_is_refused(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> None:
        with pytest.raises(PreconditionError, match="PRODUCT"):
            torchbft.all_reduce(torch.ones(2), dist.ReduceOp.PRODUCT, group)
        with pytest.raises(PreconditionError, match="int64"):
            torchbft.all_reduce(torch.ones(2).long(), group=group, mode="robust")

    each(act)
    with pytest.raises(MisuseError, match="torchbft backend"):
        torchbft.all_reduce(torch.ones(2), group=dist.ProcessGroup(0, 1))


def test_who_serves_the_store_cannot_speak_for_a_rank_with_an_identity() -> None:
    keys = [SigningKey.derive(bytes(32), str(rank)) for rank in range(RANKS)]
    publics = [key.public for key in keys]
    honest = [GroupOptions(key=key, publics=publics) for key in keys]
    told = backend.Announcement("127.0.0.1", 1, bytes(32))
    signed = backend._signed(told, 1, honest[1])
    assert backend._contact(backend.encode(signed), 1, honest[0]).port == 1
    for forged in (told, backend.replace(signed, port=2)):
        with pytest.raises(HaltError, match="rank 1"):
            backend._contact(backend.encode(forged), 1, honest[0])
    with pytest.raises(MisuseError):
        backend._signed(told, 0, honest[1])


@pytest.mark.parametrize("deterministic", [True, False])
def test_ranks_vote_on_an_answer(each: Each, deterministic: bool) -> None:
    """One rank computes something else; who asked another question is told so."""
    x = torch.arange(6.0).reshape(2, 3)

    def act(group: ProcessGroupBFT) -> Any:
        lies = group.rank() == 2
        answer = ("lie" if lies else "four", x)
        return vote_among_ranks(lambda: answer, b"2 + 2?", group, deterministic=deterministic)

    known = False
    for _ in range(6):
        first, *others = each(act)
        assert not (known and "rank-002" in first.asked), "asked last once it lied"
        known |= "rank-002" in first.asked
        assert first.answer[0] == "four"
        assert torch.equal(first.answer[1], x)
        assert {other.asked for other in others} == {first.asked}
        assert first.outliers == (("rank-002",) if "rank-002" in first.asked else ())
        assert {*first.evidence} == ({*first.outliers} if deterministic else set())

    def misled(group: ProcessGroupBFT) -> str:
        request = b"3 + 3?" if group.rank() == 1 else b"2 + 2?"
        try:
            return str(vote_among_ranks(lambda: "four", request, group).answer)
        except HaltError as error:
            return error.what

    found = each(misled)
    assert "asked something else" in found.pop(1)
    assert found == ["four"] * 3
