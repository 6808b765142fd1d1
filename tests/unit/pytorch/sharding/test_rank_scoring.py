"""The ranks of a member score updates together, and get the scores of one process."""

import itertools
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import torchbft
from judging_node import candidates_of
from rank_processes import run_ranks
from thinning import further
from torchbft.features.credit.jobs import SCORE_JOB, ScoreRequest
from torchbft.features.scoring.ledger import MAX_SCORE, decode_scores
from torchbft.features.screening.in_process import request_in
from torchbft.features.screening.jobs import SCREEN_JOB
from torchbft.features.screening.ledger.attempts import Attempt, ScreeningQuestion
from torchbft.features.screening.trainer.approximation import ApproximateModel
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.primitives.wire import decode, encode
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors.compression import get_codec
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.layout import named_tensors
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

RANKS = {"ddp": 2, "fsdp": 2, "tp": 2, "hsdp": 4, "2d": 4}
RUN = local_run(
    credit={"batches": 3},
    screening={},
    training={"rounds": 2, "inner_steps": 1, "batch_size": 8},
    data={"samples": 17},  # so only one rank has a sample of the last batch
    aggregation={"codec": "float32"},
)
X = torch.randn(17, 6, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.flip(1).sin())


class Fragile(nn.Linear):
    """Raises on a single sample, and so on a single rank, once its bias is positive."""

    def forward(self, x):
        if (self.bias > 0).all() and (x == X[3]).all(1).any():
            raise ValueError("out of range")
        return super().forward(x)


def build(seed=0):
    torch.manual_seed(seed)
    block = nn.Sequential(nn.Linear(6, 10), nn.Tanh(), nn.Linear(10, 6))
    model = nn.Sequential(Fragile(6, 6), block, nn.Linear(6, 6))
    nn.init.zeros_(model[0].bias)
    nn.init.ones_(model[2].bias.requires_grad_(False))
    return model


def distribute(model, kind):
    if kind == "ddp":
        model[2].weight.data = model[2].weight.data.T.contiguous().T  # as with channels_last
        return DistributedDataParallel(model)
    shape, names = ((2, 2), ("dp", "tp")) if RANKS[kind] == 4 else ((2,), ("tp",))
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
    if kind in ("tp", "2d"):
        parallelize_module(model[1], mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    for module in () if kind == "tp" else (model[0], model[1], model):
        fully_shard(module, mesh=mesh["dp"] if kind == "2d" else mesh)
    return model


def loss_of(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])


def write_request(directory, *, is_harmful):
    """Return a job with random updates. The second may make ``Fragile`` raise; the last is zero."""
    base, updates = initial_state(build(seed=1), RUN), []
    base.save(directory / "base")
    rows = torch.randn(5, base.layout.parameter_count, generator=torch.Generator().manual_seed(1))
    rows[:, base.layout.slices["0.bias"]], rows[4] = 1, 0
    rows[1, base.layout.slices["0.bias"]] = -1 if is_harmful else 1
    for name, row in zip("abcde", rows, strict=True):
        update = Update(row, base.float_buffers_B, base.int_buffers_I, base.layout)
        (directory / name).write_bytes(get_codec("float32").encode(update)[0])
        updates.append((name, str(directory / name)))
    return encode(ScoreRequest(str(directory / "base"), tuple(updates), (), (), b"s" * 32))


def member(kind, request, loss=loss_of, scorers=range(4), job=SCORE_JOB):
    """Score between two rounds. Return the scores or the failure, and the final root."""
    model, group, replies = build(), dist.group.WORLD if kind else None, []
    wrapped, rank = distribute(model, kind) if kind else model, group.rank() if kind else 0
    node = SoloNode(RUN)
    node.jobs = JobRunner(lambda _, result, failure: replies.append(failure or result))
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    swarm = torchbft.join(RUN, wrapped, optimizer, process_group=group, link=None if rank else node)
    link = swarm._driver.cycle.node
    if rank in scorers:
        swarm.score_with(loss, DATA)
    for batch in swarm.batches(DATA):
        if request and not swarm.round:
            before = weights(model)
            link.jobs.add(job, request, 0)
            link.jobs.run_until(lambda: False)
            torch.testing.assert_close(weights(model), before, rtol=0, atol=0)
        optimizer.zero_grad()
        loss_of(wrapped, (batch[0] + 1, batch[1])).backward()
        optimizer.step()
    (reply,) = replies or [None]
    return decode_scores(reply) if reply and isinstance(reply, bytes) else reply, swarm.state.root()


def write_screening(directory, attempt):
    files = decode(write_request(directory, is_harmful=False), ScoreRequest)
    payloads = {name: Path(file).read_bytes() for name, file in files.updates}
    for name, payload in payloads.items():
        (directory / f"{name}.payload").write_bytes(payload)
    candidates = candidates_of(RUN, AgreedState.load(files.base), payloads)
    question = ScreeningQuestion(0, attempt, 1, files.seed)
    return request_in(directory, candidates, candidates.step()[0], question).encode()


@pytest.mark.parametrize("kind", ["ddp", "fsdp", further("tp")])
def test_ranks_screen_as_one_process_does(kind, tmp_path):
    check = write_screening(tmp_path, Attempt())
    trial = write_screening(tmp_path, Attempt(1, (), (("a",), ("b",), ("c",))))
    jobs = [(check, loss_of), (trial, loss_of), (check, lambda *both: loss_of(*both).item())]
    expected = [member("", *job, job=SCREEN_JOB)[0] for job in jobs]
    assert all(len(set(scores)) > 2 for scores in expected)
    assert expected[0] != pytest.approx(expected[2], abs=2), "so the ranks do take a gradient"

    def main(rank):
        results = [member(kind, *job, job=SCREEN_JOB) for job in jobs]
        if rank and kind != "ddp":  # now this rank cannot read the payloads
            UpdateJudge._open_updates = lambda *_: None
        return [*results, member(kind, check, job=SCREEN_JOB)], member(kind, b"")[1]

    by_rank = run_ranks(RANKS[kind], main, timeout=60)
    for (scores, _), wanted in zip(by_rank[0][0], [*expected, expected[0]], strict=True):
        assert scores == pytest.approx(wanted, abs=2)
    assert all(root == undisturbed for results, undisturbed in by_rank for _, root in results)


@pytest.mark.skipif(sys.platform != "linux", reason="ranks find each other's files in /proc")
def test_each_rank_computes_its_own_part_of_a_trials_models(tmp_path, monkeypatch):
    monkeypatch.setattr("torchbft.tensors.state.MIN_MAPPED_BYTES", 0)
    trial = write_screening(tmp_path, Attempt(1, (), (("a",), ("b",), ("c",))))
    value, names = ApproximateModel.value, []
    monkeypatch.setattr(ApproximateModel, "value", lambda *x: (names.append(x[1]), value(*x))[1])

    def main(rank):
        scores, whole = member("fsdp", trial, job=SCREEN_JOB)[0], [*names]
        if rank:  # now this rank cannot read the payloads
            UpdateJudge._open_updates = lambda *_: None
        return scores, whole, member("fsdp", trial, job=SCREEN_JOB)[0], names

    scores, whole, sent_scores, sent = run_ranks(2, main, timeout=60)[0]
    assert scores == pytest.approx(sent_scores, abs=2)
    assert not whole
    assert sent


def weights(model):
    return {name: local_values(x).clone() for name, x in named_tensors(model).items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.slow] * (RANKS[kind] > 2)) for kind in RANKS]
)
def test_ranks_get_the_scores_of_one_process_and_train_on_as_before(kind, tmp_path):
    request = write_request(tmp_path, is_harmful=True)
    expected, _ = member("", request)
    assert (expected[1], expected[4]) == (-MAX_SCORE, 0)
    assert len(set(expected)) == 5

    def main(rank):
        sizes = []

        def loss(model, batch):
            sizes.append(len(batch[0]))
            return loss_of(model, batch)

        return *member(kind, request, loss), member(kind, b"")[1], max(sizes)

    results = run_ranks(RANKS[kind], main, timeout=60)
    assert results[0][0] == pytest.approx(expected, abs=2)
    for _, root, undisturbed, size in results:
        assert root == undisturbed
        assert size == {"tp": 8, "hsdp": 2}.get(kind, 4)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_a_local_error_on_one_rank_fails_the_job_and_blames_nobody(kind, tmp_path):
    request = write_request(tmp_path, is_harmful=False)

    def main(rank):
        def failing_from(call, error):
            calls = itertools.count()

            def loss(model, batch):
                if rank and next(calls) >= call:
                    raise error
                return loss_of(model, batch)

            return member(kind, request, loss)

        cases = (0, KeyError()), (6, MemoryError()), (10**6, None)
        return [failing_from(*case) for case in cases]

    (at_base, memory, healthy), _ = run_ranks(2, main, timeout=60)
    assert at_base[0] == b""
    assert "MemoryError" in memory[0]
    assert min(healthy[0]) > -MAX_SCORE
    assert at_base[1] == memory[1] == healthy[1]


def test_rank_0_scores_alone_unless_the_model_is_sharded(tmp_path, caplog):
    request = write_request(tmp_path, is_harmful=False)

    def main(rank):
        scores, _ = member("ddp", request, scorers=[0])
        was_warned = "scores no updates" in caplog.text
        return scores, was_warned, member("fsdp", request, scorers=[0])[0], caplog.text

    (scores, was_warned, declined, log), _ = run_ranks(2, main, timeout=60)
    assert len(set(scores)) == 5
    assert (was_warned, declined) == (False, b"")
    assert "sharded" in log


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_no_rank_waits_in_a_collective_of_the_loss(kind, tmp_path, caplog):
    request = write_request(tmp_path, is_harmful=True)

    def loss(model, batch):
        value = loss_of(model, batch)
        dist.all_reduce(value.detach().clone())
        return value

    def main(rank):
        alone, _ = member("ddp", request, loss, scorers=[0])
        return member(kind, request, loss)[0], alone, caplog.text

    (scores, alone, log), _ = run_ranks(2, main, timeout=60)
    assert scores == pytest.approx(member("", request)[0], abs=2)
    assert alone == b""
    assert "waits for other ranks" in log
