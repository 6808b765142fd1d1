"""The ranks of a member run side jobs in lockstep. The test plays the node, over a real socket."""

import os
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from checks import raises
from rank_processes import run_ranks
from torchbft.node import ipc
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.pytorch.links import jobs
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.links.ranks import RankClient
from torchbft.pytorch.sharding.box import Box
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import agreed_box
from torchbft.tensors.state import AgreedState


def build(seed=0):
    torch.manual_seed(seed)
    model = nn.Linear(3, 4)
    nn.init.ones_(model.bias.requires_grad_(False))
    return model


class RankLink:
    """One rank's link. On rank 0, the node ends the run once it has ``expected`` results."""

    def __init__(self, *, is_sharded=False):
        self.ranks, self.model = Ranks(dist.group.WORLD), build()
        state, self.results, self.expected = AgreedState.initial(self.model, version=3), [], 0
        if is_sharded:
            fully_shard(self.model, mesh=init_device_mesh("cpu", (self.ranks.size,)))
        tensors = dict(self.model.named_parameters())
        splits = dict(zip(tensors, self.ranks.splits([*tensors.values()]), strict=True))
        self.node, self.trainer = ipc.endpoint_pair()
        node = ProcessLink(self.trainer) if self.ranks.is_first else None
        if node:
            node.start, node._state = lambda initial: initial, state
            send = node.jobs.reply
            node.jobs.reply = lambda *reply: (send(*reply), self._collect())
        self.link = RankClient(node, self.ranks, splits)
        self.state = self.link.start(state)

    def submit(self, kind, request=b"", age=0):
        self.node.send(ipc.StartJob(kind, age), request)
        self.expected += 1

    def _collect(self):
        delivery = self.node.receive()
        self.results.append((delivery.message.kind, delivery.take(), delivery.message.error))
        if len(self.results) == self.expected:
            self.node.close()


def test_ranks_take_the_same_steps_while_they_wait():
    def main(rank):
        member, events = RankLink(), []

        def total(request):
            for _ in range(2):
                dist.all_reduce(value := torch.tensor(rank + 1))
                events.append((request, int(value), member.ranks.lead(lambda: None)))
                yield
            return request + bytes([rank])

        def failing(request):
            try:
                if rank:
                    raise ValueError("only here")
                yield
            finally:
                events.append("closed")

        def uneven(request):
            yield from [None] * rank
            return b"early"

        @contextmanager
        def broken():
            assert not rank
            yield

        member.link.jobs.register("total", total)
        member.link.jobs.register("failing", failing)
        member.link.jobs.register("uneven", uneven)
        member.link.jobs.register("broken", total, broken)
        member.link.jobs.register(f"only {rank}", total)
        for kind in ("total", "failing", "uneven", "broken", "only 0"):
            member.submit(kind, b"a")
        assert member.link.outcome(0).status == "stopped"
        return events, {kind: (result, bool(error)) for kind, result, error in member.results}

    (events, results), (others, none) = run_ranks(2, main)
    assert events == others == [(b"a", 3, None), "closed", (b"a", 3, None)]
    assert results.pop("total") == (b"a\0", False)
    assert results == dict.fromkeys(("failing", "uneven", "broken", "only 0"), (b"", True))
    assert not none


def test_overdue_jobs_from_signals_run_by_the_clock_of_rank_0():
    def main(rank):
        member, clock, steps = RankLink(), [0.0], []
        jobs.time = type("Clock", (), {"monotonic": lambda: clock[0]})  # in a forked process

        def endless(request):
            while True:
                clock[0] += 1 + 100 * rank
                steps.append(request)
                yield

        def train_round():
            member.link.jobs.on_round()
            for _ in range(10):
                clock[0] += 1
                member.link.poll()
                member.link.signals()
            return len(steps)

        member.link.jobs.register("endless", endless)
        member.submit("endless")
        counts = [train_round(), train_round()]
        member.link.jobs.is_paused = True
        counts.append(train_round())
        member.link.jobs.is_paused = False
        return [*counts, train_round()]

    first, second = run_ranks(2, main)
    assert first == second
    assert first[:3] == [0, 0, 0]
    assert 4 <= first[3] <= 5


def test_polls_do_not_communicate_and_errors_of_rank_0_reach_all_ranks():
    def reject():
        raise ConfigError("the setup differs", code="out-of-range")

    def main(rank):
        member = RankLink()
        if not rank:
            member.link.link._read = reject
        member.submit("any")
        for call in (member.link.signals, member.link.next_round):
            with raises(ConfigError, "out-of-range"):
                call()
        member.link.jobs.register("any", iter)
        member.ranks.close()
        assert member.link.poll() is None
        with raises(HaltError, "rank-lost"):
            member.link.signals()

    run_ranks(2, main)


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_that_dies_in_a_step_ends_the_wait(victim):
    def main(rank):
        def die(request):
            yield os._exit(1) if rank == victim else None

        member = RankLink()
        member.link.jobs.register("die", die)
        member.submit("die")
        with raises(HaltError, "rank-lost"):
            member.link.next_round()
        return "exited"

    assert run_ranks(2, main) == [None if rank == victim else "exited" for rank in range(2)]


@pytest.mark.parametrize("is_sharded", [False, True])
def test_any_state_can_be_shared_beside_the_current_one(is_sharded):
    def main(rank):
        member, sent = RankLink(is_sharded=is_sharded), []
        link, other = member.link, AgreedState.initial(build(seed=1), version=3)
        share_boxes = link._share_boxes
        link._share_boxes = lambda state, names: (sent.extend(names), share_boxes(state, names))[1]
        shared = link.share_state(None if rank else other)
        assert shared.root() == other.root() != member.state.root()
        for name, tensor in member.model.named_parameters():
            box = Box.of(tensor)
            assert torch.equal(agreed_box(shared, name, box), agreed_box(other, name, box))
        assert link.share_state(None if rank else member.state) is member.state
        return sent

    assert run_ranks(2, main) == [["weight"] * is_sharded] * 2
