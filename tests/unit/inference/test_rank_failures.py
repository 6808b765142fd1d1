"""An exception never ends a rank, and a rank that exits is restarted."""

from unittest.mock import MagicMock, Mock

import pytest
import torch

from torchbft.inference.jobs import Assurance, Job, RequestQueue
from torchbft.inference.models import Served
from torchbft.inference.openai_api import Offering
from torchbft.inference.scheduler import Scheduler
from torchbft.inference.serving import ServingRank, follow
from torchbft.inference.supervisor import RankSupervisor


@pytest.mark.parametrize("code", [None, 0, 1, -9])
def test_a_rank_that_keeps_exiting_is_restarted_ever_later(code) -> None:
    starts = []
    supervisor = RankSupervisor(lambda rank: starts.append(now) or Mock(exitcode=code), [1])
    for now in range(200):
        supervisor.poll(now)
    assert starts == ([0] if code is None else [0, 1, 3, 7, 15, 31, 63, 123, 183])


def test_a_failed_start_is_repeated() -> None:
    process = Mock(exitcode=None, start=Mock(side_effect=[OSError, None]))
    supervisor = RankSupervisor(lambda rank: process, [1])
    for now in range(9):
        supervisor.poll(now)
    supervisor.close()
    assert (process.start.call_count, process.kill.call_count) == (2, 1)


def make_group():
    group = Mock(rank=lambda: 1, size=lambda: 4, missed={}, session=Mock(excluded={}))
    group.pace.timeout = 1.0
    return group


def test_a_worker_joins_the_next_session_after_an_exception(monkeypatch) -> None:
    monkeypatch.setattr(ServingRank, "exchange", Mock(side_effect=IndexError))
    rendezvous = Mock(next_group=Mock(side_effect=[make_group(), make_group(), None]))
    follow(Served(torch.nn.Identity()), rendezvous)
    assert ServingRank.exchange.call_count == 2


def test_rank_0_fails_only_the_requests_that_it_cannot_compute(monkeypatch) -> None:
    def embed(self, batch):
        return torch.eye(2)[torch.tensor(batch.tokens)[0, :, 0]], Assurance()

    monkeypatch.setattr(ServingRank, "exchange", Mock())
    monkeypatch.setattr(ServingRank, "embed", embed)
    jobs, emits = RequestQueue(), [Mock(), Mock(), Mock()]
    for redundancy, token, emit in zip((3, 3, 0), (9, 1, 1), emits, strict=True):
        jobs.put(Job("", redundancy, torch.full((2, 1, 1), token), emit=emit))

    def stop_when_idle():
        if not len(jobs):
            raise KeyboardInterrupt

    rendezvous = Mock(next_group=lambda _: make_group(), exclude=dict)
    rendezvous.has_returning_rank = stop_when_idle
    offering = Offering("tiny", Served(torch.nn.Identity(), sharding_error="hybrid"), 4, 3)
    Scheduler(offering, jobs, rendezvous, MagicMock()).run()
    assert [getattr(emit.call_args.args[0], "status", 200) for emit in emits] == [500, 200, 400]
