"""The ``torch.distributed`` backend: four ranks in threads, each with its own sockets."""

from __future__ import annotations

import dataclasses
import itertools
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import Future as ThreadFuture
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from fractions import Fraction
from functools import partial
from typing import Any
from unittest.mock import MagicMock

import pytest
import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor

import torchbft
from checks import raises
from torchbft.distributed import formation, process_group
from torchbft.distributed.allreduce.availability import LEFT, NOT_FINITE, OTHER_OPERATION, WITHHELD
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.peer import CollectiveTimeouts
from torchbft.distributed.allreduce.state import CALLS_AT_ONCE
from torchbft.distributed.callers import Purpose
from torchbft.distributed.collective_calls import RULE
from torchbft.distributed.process_group import GroupOptions, ProcessGroupBFT
from torchbft.distributed.work import Step, Work
from torchbft.inference.redundancy.members import OTHER_REQUEST
from torchbft.inference.redundant import vote_among_ranks
from torchbft.primitives.errors import (
    ConfigError,
    HaltError,
    MisuseError,
    PreconditionError,
    TorchbftError,
)
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode

pytestmark = pytest.mark.filterwarnings("ignore:torchbft. this float sum is exact")

RANKS = 4
Each = Callable[[Callable[[ProcessGroupBFT], Any]], list[Any]]


def create_groups(options: list[GroupOptions], seconds: float = 20.0) -> list[ProcessGroupBFT]:
    store, pace = dist.HashStore(), CollectiveTimeouts(timeout=seconds)
    with ThreadPoolExecutor(RANKS) as pool:
        jobs = [
            pool.submit(ProcessGroupBFT, store, rank, RANKS, pace, option)
            for rank, option in enumerate(options)
        ]
        return [job.result() for job in jobs]


@pytest.fixture(scope="module")
def each() -> Iterator[Each]:
    """Return a function that runs an action on all ranks concurrently."""
    groups = create_groups([GroupOptions()] * RANKS)
    with ThreadPoolExecutor(RANKS) as pool:
        yield lambda act: list(pool.map(act, groups))
        list(pool.map(ProcessGroupBFT.shutdown, groups))


def own_input(group: ProcessGroupBFT, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(group.rank()))


def all_inputs(*shape: int) -> list[Tensor]:
    return [torch.randn(*shape, generator=torch.Generator().manual_seed(r)) for r in range(RANKS)]


@pytest.mark.parametrize(
    ("op", "expected"),
    [
        (dist.ReduceOp.MIN, lambda rows: torch.stack(rows).amin(0)),
        (dist.ReduceOp.MAX, lambda rows: torch.stack(rows).amax(0)),
        (dist.ReduceOp.SUM, lambda rows: torch.stack(rows).sum(0)),
        (dist.ReduceOp.AVG, lambda rows: torch.stack(rows).mean(0)),
    ],
)
def test_all_reduce_of_any_shape_in_place(each: Each, op: Any, expected: Any) -> None:
    def act(group: ProcessGroupBFT) -> Tensor:
        tensor, options = own_input(group, 3, 5).t(), dist.AllreduceOptions()
        options.reduceOp = op
        group.allreduce([tensor], options).wait()
        return tensor

    for found in each(act):
        assert torch.allclose(found, expected(all_inputs(3, 5)).t(), atol=1e-5)


@pytest.mark.parametrize(("op", "scale"), [(dist.ReduceOp.SUM, RANKS), (dist.ReduceOp.AVG, 1)])
def test_asking_for_a_robust_result_applies_the_rule(
    each: Each, monkeypatch: pytest.MonkeyPatch, op: Any, scale: int
) -> None:
    def act(group: ProcessGroupBFT) -> list[Tensor]:
        first, second = own_input(group, 15), own_input(group, 15)
        torchbft.all_reduce(first, op, group)
        monkeypatch.setattr(group, "options", GroupOptions(mode="strict"))
        group.allreduce([second], op).wait()
        return [first, second]

    expected = torchbft.robust.get(RULE)(torch.stack(all_inputs(15)), 1) * scale
    for found in each(act):
        torch.testing.assert_close(found, [expected] * 2)


def test_the_first_exact_float_sum_warns_at_the_callers_line(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> None:
        group._warned.clear()
        for _ in range(2):
            dist.all_reduce(torch.ones(1), group=group)

    with pytest.warns(process_group.UnprotectedSumWarning) as caught:
        each(act)
    assert [warning.filename for warning in caught] == [__file__] * RANKS


@pytest.mark.parametrize("mode", ["strict", "robust", "commitment"])
def test_gradients_are_nan_only_if_more_than_f_ranks_overflow(each: Each, mode: str) -> None:
    def act(group: ProcessGroupBFT, overflowing: int) -> Tensor:
        tensor = torch.ones(8)
        tensor[group.rank()] = torch.inf if group.rank() < overflowing else 1.0
        step = group.reductions.all_reduce(tensor, dist.ReduceOp.AVG, Purpose.GRADIENT, mode)
        return Work([step], [tensor]).result()[0]

    with warnings.catch_warnings(action="ignore"):
        assert all(found.eq(1).all() for found in each(partial(act, overflowing=1)))
        assert all(found.isnan().all() for found in each(partial(act, overflowing=2)))


def test_a_rank_cannot_make_a_used_parameter_appear_unused(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[int]:
        used = torch.tensor([-3 if group.rank() == 0 else 1, 0], dtype=torch.int32)
        Work([group.reductions.all_reduce(used, None, Purpose.USED_PARAMETERS)]).wait()
        return used.tolist()

    assert each(act) == [[3, 0]] * RANKS


def test_a_sparse_gradient_is_reduced_with_a_warning(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> Tensor:
        rows = torch.eye(2).to_sparse(1)
        Work([group.reductions.all_reduce(rows, dist.ReduceOp.AVG, Purpose.GRADIENT)]).wait()
        return rows.to_dense()

    with pytest.warns(process_group.DroppedGradientWarning):
        torch.testing.assert_close(each(act), [torch.eye(2)] * RANKS)


def test_any_dtype_can_be_moved(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[list[float]]:
        own, shared, piece, rows = (
            torch.full((size,), group.rank()).to(torch.uint16) for size in (1, 2, 1, RANKS)
        )
        group.broadcast([shared], 2).wait()
        group.all_gather_single(rows, own).wait()
        group.scatter([piece], [list(rows.chunk(RANKS))[::-1]], 1).wait()
        return [shared.tolist(), rows.tolist(), piece.tolist()]

    assert each(act) == [[[2, 2], [0, 1, 2, 3], [3 - rank]] for rank in range(RANKS)]


def test_a_callback_may_wait_for_another_call(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> int:
        first = group.allreduce([torch.tensor(1)]).get_future()
        return int(first.then(lambda done: group.allreduce(done.value()).result()[0]).wait())

    assert each(act) == [RANKS**2] * RANKS


def test_messages_keep_their_order_when_control_messages_are_lost(
    each: Each, monkeypatch: pytest.MonkeyPatch
) -> None:
    def act(group: ProcessGroupBFT) -> list[int]:
        mailbox, posted = group._node.mailbox, itertools.count()
        post = mailbox._post
        monkeypatch.setattr(mailbox, "_post", lambda *mail: next(posted) % 3 and post(*mail))
        sends = [group.send([torch.tensor(i)], (group.rank() + 1) % RANKS) for i in range(4)]
        received = [int(group.recv_anysource([torch.tensor(-1)]).result()[0]) for _ in sends]
        for work in sends:
            work.wait()
        return received

    assert each(act) == [[0, 1, 2, 3]] * RANKS


def test_a_failed_transfer_raises_and_leaves_no_message_behind(
    each: Each, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = each(lambda group: group)[:2]
    with monkeypatch.context() as patch:
        patch.setattr(first, "pace", CollectiveTimeouts(timeout=0.05))
        for work in (first.send([torch.zeros(2)], 1), first.recv([torch.zeros(2)], 1)):
            with raises(HaltError, "transfer-timeout"):
                work.wait()
    each(lambda group: group.barrier().wait())
    sends = [first.send([torch.ones(size)], 1) for size in (3, 2)]
    with raises(HaltError, "message-size"):
        second.recv([torch.zeros(2)], 0).wait()
    assert second.recv([torch.zeros(2)], 0).result()[0].tolist() == [1.0, 1.0]
    assert all(work.wait() for work in sends)


def test_all_to_all_replaces_a_part_of_the_wrong_size_by_zeros(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[float]:
        sizes = [1, 1, 5, 1] if group.rank() == 3 else [1] * RANKS
        work = group.all_to_all_single(torch.empty(RANKS), torch.ones(sum(sizes)), [], sizes)
        return work.result()[0].tolist()

    with pytest.warns(UserWarning, match="rank 3's part"):
        found = each(act)
    assert found.pop(2) == [1, 1, 1, 0]
    assert found == [[1] * RANKS] * 3


def test_the_padding_of_an_object_is_not_sent(each: Each) -> None:
    """torch pads objects to a common length with uninitialised memory."""

    def act(group: ProcessGroupBFT) -> Tensor:
        tensor, size = dist.distributed_c10d._object_to_tensor("a", "cpu", group)
        tensor.resize_(100)[size:] = 255
        rows = group.all_gather_single(tensor.new_empty(RANKS, 100), tensor).result()[0]
        return rows[:, size:]

    assert not any(padding.any() for padding in each(act))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_ddp_gradients_are_robust_and_a_sum_in_a_hook_is_exact(
    monkeypatch: pytest.MonkeyPatch, is_wrapped: bool
) -> None:
    modes, call, allreduce = [], ProcessGroupBFT.call, ProcessGroupBFT.allreduce

    def record(group: ProcessGroupBFT, spec: CallSpec, *more: Any, **named: Any) -> Any:
        modes.extend([spec.mode] if spec.op == "sum" else [])
        return call(group, spec, *more, **named)

    monkeypatch.setattr(ProcessGroupBFT, "call", record)
    if is_wrapped:
        monkeypatch.setattr(ProcessGroupBFT, "allreduce", lambda *given: allreduce(*given))
    dist.init_process_group("torchbft", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        loss = model(torch.ones(2))
        loss.register_hook(dist.all_reduce)
        loss.backward()
    finally:
        dist.destroy_process_group()
    assert modes == ["unfiltered", "strict"]


def test_a_subgroup_inherits_keys_and_trust_but_not_the_mode() -> None:
    key = SigningKey.derive(bytes(32), "0")
    options = GroupOptions("commitment", key=key, publics=[key.public], trusted_globals=[Fraction])
    world = {"store": dist.HashStore(), "rank": 0, "world_size": 1}
    dist.init_process_group("torchbft", pg_options=options, **world)
    try:
        subgroup = dist.new_group([0])
        dist.all_gather_object(found := [None], Fraction(1, 3), subgroup)
    finally:
        dist.destroy_process_group()
    assert subgroup.options == dataclasses.replace(options, mode=None)
    assert found == [Fraction(1, 3)]


def test_integers_are_summed_exactly(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> int:
        tensor = torch.tensor(2**40 + group.rank())
        group.allreduce([tensor]).wait()
        return int(tensor)

    assert each(act) == [4 * 2**40 + 6] * RANKS


def test_gather_broadcast_and_barrier(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> tuple[Tensor, Tensor]:
        gathered, sent = torch.zeros(RANKS, 3), own_input(group, 2)
        group.all_gather_single(gathered, own_input(group, 3)).wait()
        options = dist.BroadcastOptions()
        options.rootRank = 2
        group.broadcast([sent], options).wait()
        group.barrier().wait()
        return gathered, sent

    for gathered, sent in each(act):
        assert torch.equal(gathered, torch.stack(all_inputs(3)))
        assert torch.equal(sent, all_inputs(2)[2])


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


def test_all_reduce_reports_excluded_ranks(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> tuple[Tensor, process_group.Result]:
        tensor = torch.tensor([1.0, float("nan") if group.rank() == 2 else 1.0])
        return tensor, torchbft.all_reduce(tensor, group=group, mode="commitment")

    with pytest.warns(UserWarning, match=f"rank 2 does not count: {NOT_FINITE}"):
        found = each(act)
    for tensor, result in found:
        assert tensor.tolist() == [4.0, 4.0]
        assert result.ranks == (0, 1, 3)
        assert NOT_FINITE in result.excluded[2]
        assert f"rank 2 does not count: {NOT_FINITE}" in str(result)


@pytest.mark.slow
def test_calls_beyond_the_in_flight_limit_are_queued(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[int]:
        tensors = [torch.tensor(number) for number in range(2 * CALLS_AT_ONCE + 5)]
        works = [group.allreduce([tensor]) for tensor in tensors]
        for work in works:
            work.wait()
        return [int(tensor) for tensor in tensors]

    assert each(act) == [[4 * number for number in range(2 * CALLS_AT_ONCE + 5)]] * RANKS


def test_the_robust_mode_reports_its_risk(each: Each) -> None:
    for mode, risk in (("robust", 0.9), (None, 0.0)):
        for result in each(lambda g, m=mode: torchbft.all_reduce(torch.ones(8), group=g, mode=m)):
            assert result.risk == pytest.approx(risk)
            assert ("90%" in str(result)) == bool(risk)


@pytest.mark.parametrize("mode", ["strict", "commitment"])
def test_only_the_rank_with_a_different_shape_fails(each: Each, mode: Any) -> None:
    def act(group: ProcessGroupBFT) -> str:
        tensor = torch.ones(3 + (group.rank() == 1))
        try:
            return str(torchbft.all_reduce(tensor, group=group, mode=mode))
        except HaltError as error:
            assert tensor.tolist() == [1.0] * 4, "the tensor is unchanged"
            return str(error)

    found = each(act)
    assert "(4,)" in found[1]
    assert f"rank 1 does not count: {OTHER_OPERATION}" in found[0]
    assert ", not all_reduce sum of float32" in found[0]


def test_wait_raises_if_the_call_has_no_result(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> None:
        tensor = torch.ones(3 + group.rank())
        with raises(HaltError, "collective-failed"):
            group.allreduce([tensor]).wait()

    each(act)


def test_a_failure_propagates_through_the_torch_future(each: Each) -> None:
    """DDP reads the future's value in C++, which does not see an exception set from Python."""

    def act(group: ProcessGroupBFT) -> None:
        future = group.allreduce([torch.ones(3 + group.rank())]).get_future()
        with pytest.raises(RuntimeError, match="3 members called the same"):
            torch.futures.collect_all([future]).wait()[0].value()
        with pytest.raises(RuntimeError, match="3 members called the same"):
            future.then(lambda done: done.value()).wait()

    each(act)


def test_polling_is_completed_sees_the_result(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> Tensor:
        tensor = torch.ones(2)
        work = group.allreduce([tensor])
        while not work.is_completed():
            pass
        return tensor

    assert [found.tolist() for found in each(act)] == [[4.0, 4.0]] * RANKS


def test_inference_mode_tensors_receive_results(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> list[Tensor]:
        with torch.inference_mode():
            summed, rows = torch.ones(2), [torch.zeros(2) for _ in range(RANKS)]
            group.allreduce([summed]).wait()
            group.allgather([rows], [torch.ones(2)]).wait()
            return [summed, *rows]

    for found in each(act):
        assert [tensor.tolist() for tensor in found] == [[4.0, 4.0], *[[1.0, 1.0]] * RANKS]


def test_only_a_late_rank_leads_to_the_timeout_hint() -> None:
    spec = CallSpec("all_reduce", "strict", "sum", "float32", (2**30,))
    assert (
        "timeout" in process_group._call_error(spec, f"0 contributions (rank-000: {WITHHELD})").hint
    )
    assert not process_group._call_error(spec, "no 3 members called the same").hint


@pytest.mark.slow
def test_a_call_fails_if_more_than_f_ranks_are_unreachable() -> None:
    """No quorum is left to declare them absent, so the group itself must give up."""
    groups = create_groups([GroupOptions()] * RANKS, seconds=1.0)
    for group in groups[2:]:  # as if killed: no last barrier
        group._thread.run(group._node.close()).result()
    with raises(HaltError, "too-many-faults") as caught:
        groups[0].barrier().wait()
    assert "2, 3" in str(caught.value)
    for group in groups:
        group.abort()


def test_unsupported_operations_and_groups_are_rejected(each: Each) -> None:
    def act(group: ProcessGroupBFT) -> None:
        with raises(PreconditionError, "unsupported-op") as caught:
            torchbft.all_reduce(torch.ones(2), dist.ReduceOp.BAND, group)
        assert "band" in str(caught.value)
        with raises(PreconditionError, "unsupported-op") as caught:
            dist.all_reduce(torch.ones(2), dist._make_nccl_premul_sum(2.0), group)
        assert caught.match("torchbft.*PREMUL_SUM")
        with raises(PreconditionError, "unsupported-operation") as caught:
            group.split_group([0])
        assert caught.match("torchbft.*split_group")
        with raises(PreconditionError, "invalid-argument"):
            group.all_gather_single(torch.ones(7), torch.ones(2))
        with raises(PreconditionError, "invalid-argument"):
            group.send([torch.ones(1)], group.rank())
        with raises(PreconditionError, "unsupported-dtype") as caught:
            torchbft.all_reduce(torch.ones(2).long(), group=group, mode="robust")
        assert "int64" in str(caught.value)

    each(act)
    with raises(PreconditionError, "invalid-argument"):
        GroupOptions(mode="exact")
    with raises(MisuseError, "wrong-backend"):
        torchbft.all_reduce(torch.ones(2), group=dist.ProcessGroup(0, 1))


def test_a_rank_with_an_identity_key_cannot_be_impersonated() -> None:
    keys = [SigningKey.derive(bytes(32), str(rank)) for rank in range(RANKS)]
    publics = [key.public for key in keys]
    honest = [GroupOptions(key=key, publics=publics) for key in keys]
    unsigned = formation.Announcement("127.0.0.1", 1, "machine", bytes(32))
    signed = formation.sign_announcement(unsigned, 1, honest[1])
    assert formation.verify_announcement(encode(signed), 1, honest[0]).port == 1
    for forged in (unsigned, replace(signed, port=2)):
        with raises(HaltError, "impersonated-rank") as caught:
            formation.verify_announcement(encode(forged), 1, honest[0])
        assert "rank 1" in str(caught.value)
    with raises(MisuseError, "rank-key-mismatch"):
        formation.sign_announcement(unsigned, 0, honest[1])


def form(store: Any, options: list[GroupOptions], key: int = 0, delay: float = 0.0) -> list[Any]:
    """Return each rank's contacts. The last rank is late."""

    def exchange(rank: int) -> Any:
        time.sleep(delay * (rank == len(options) - 1))
        own = formation.Formation(store, rank, len(options), options[rank])
        return own.exchange(1000 + rank, bytes([key, rank]) * 16, 20.0)

    with ThreadPoolExecutor(len(options)) as pool:
        return list(pool.map(exchange, range(len(options))))


def test_ranks_ignore_the_entries_of_an_earlier_group_in_their_store() -> None:
    store = dist.HashStore()
    form(store, [GroupOptions()] * 3, key=1)
    for contacts in form(store, [GroupOptions()] * 3, key=2, delay=0.2):
        assert [contact.public[0] for contact in contacts] == [2] * 3


def test_ranks_on_several_hosts_need_keys_or_the_opt_out(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = ["198.51.100.1", "198.51.100.2"]  # only announced, and never dialed
    plain = [GroupOptions(host=host) for host in hosts]
    assert formation.Formation(dist.HashStore(), 0, 2, plain[0]).listen_host == "127.0.0.1"
    with raises(ConfigError, "unprotected") as caught:
        form(dist.HashStore(), plain)
    assert "TORCHBFT_TRUST=store" in caught.value.hint
    keys = [SigningKey.derive(bytes(32), host) for host in hosts]
    publics = [key.public for key in keys]
    signed = [
        GroupOptions(host=x, key=k, publics=publics) for x, k in zip(hosts, keys, strict=True)
    ]
    assert [contact.host for contact in form(dist.HashStore(), signed)[0]] == hosts
    monkeypatch.setenv("TORCHBFT_TRUST", "join, store")
    assert [contact.host for contact in form(dist.HashStore(), plain)[0]] == hosts
    with raises(ConfigError, "no-address"):
        form(dist.HashStore(), [GroupOptions(host="127.0.0.1"), plain[1]])
    monkeypatch.setenv("TORCHBFT_TRUST", "stores")
    with raises(ConfigError, "invalid-argument"):
        form(dist.HashStore(), plain)


def test_a_rank_announces_its_address_towards_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MASTER_ADDR", "::1")
    assert formation.Formation(dist.HashStore(), 0, 1, GroupOptions()).listen_host == "::1"
    store = dist.PrefixStore("group", dist.TCPStore("127.0.0.1", 0, 1, True))
    assert formation.Formation(store, 0, 1, GroupOptions()).listen_host == "127.0.0.1"


def test_torchs_timeouts_are_kept() -> None:
    dist.init_process_group("torchbft", store=dist.HashStore(), rank=0, world_size=1)
    try:
        groups = dist.group.WORLD, dist.new_group(), dist.new_group(timeout=timedelta(seconds=7))
        assert [group.pace.arrival for group in groups] == [1800, 1800, 7]
        groups[1].set_timeout(timedelta(seconds=9))
        assert groups[1].pace.arrival == 9
        assert groups[1].get_group_store().check(["rank/0"])
    finally:
        dist.destroy_process_group()


def test_a_barrier_waits_for_its_own_timeout_and_then_notices_a_rank_that_left() -> None:
    def act(group: ProcessGroupBFT) -> None:
        options = dist.BarrierOptions()
        options.timeout = timedelta(minutes=5)
        time.sleep(1.0 * (group.rank() == 0))
        group.barrier(options).wait()
        assert not group._warned
        if group.rank() == 0:
            group.shutdown()
            return
        with raises(HaltError, "collective-failed") as caught:
            group.monitored_barrier(timedelta(minutes=5))
        assert f"rank 0 does not count: {LEFT}" in str(caught.value)

    groups = create_groups([GroupOptions()] * RANKS, seconds=0.3)
    with pytest.warns(UserWarning, match=LEFT), ThreadPoolExecutor(RANKS) as pool:
        list(pool.map(act, groups))
    for group in groups:
        group.abort()


def test_abort_releases_waiting_calls() -> None:
    groups = create_groups([GroupOptions()] * RANKS, seconds=600.0)
    barrier, receive = groups[0].barrier(), groups[0].recv([torch.ones(1)], 1)
    for group in groups:
        group.abort()
    for pending in (barrier, receive):
        with raises(TorchbftError, "group-destroyed"):
            pending.wait()


def test_results_are_written_on_the_callers_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    events, pending = [], ThreadFuture()
    stream = MagicMock(synchronize=lambda: events.append("synchronize"))
    stream.__enter__ = lambda _: events.append("enter")
    stream.__exit__ = lambda *_: events.append("exit")
    with monkeypatch.context() as patch:  # the stream is the one at the time of the call
        patch.setattr("torchbft.distributed.work._current_stream", lambda device: stream)
        started = Work([Step(pending, events.append)], [torch.empty(1, device="meta")])
    pending.set_result("write")
    started.wait()
    assert events == ["enter", "write", "synchronize", "exit"]


@pytest.mark.parametrize("deterministic", [True, False])
def test_ranks_vote_on_an_answer(each: Each, deterministic: bool) -> None:
    """One rank answers incorrectly. A rank with a different request gets an error."""
    x = torch.arange(6.0).reshape(2, 3)

    def act(group: ProcessGroupBFT) -> Any:
        is_byzantine = group.rank() == 2
        answer = ("five" if is_byzantine else "four", x)
        return vote_among_ranks(lambda: answer, b"2 + 2?", group, deterministic=deterministic)

    known = False
    for _ in range(6):
        first, *others = each(act)
        assert not (known and "rank-002" in first.asked), "an outlier is asked last"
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
    assert OTHER_REQUEST in found.pop(1)
    assert found == ["four"] * 3
