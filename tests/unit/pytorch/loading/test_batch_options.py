"""``batches`` checks its guesses about a source, and keeps its workers from round to round."""

import os

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import torchbft
from rank_processes import run_ranks
from torchbft.features.rollouts.trainer.task import _token_ids
from torchbft.pytorch.loading.content_digest import content_digest
from torchbft.pytorch.solo import SoloNode, local_run

RUN = local_run(training={"rounds": 3, "inner_steps": 4, "batch_size": 2}, data={"mode": "private"})


def read(source, on_round=lambda round: None, group=None, **options):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    link = SoloNode(RUN) if group is None or group.rank() == 0 else None
    swarm = torchbft.join(RUN, model, optimizer, link=link, private=True, process_group=group)
    swarm.on_round(on_round)
    found = []
    for batch in swarm.batches(source, **options):
        model(torch.ones(1)).backward()
        optimizer.step()
        found.append(batch)
    return found


class Augmented:
    """Its transform has a generator of its own, as MONAI's have."""

    def __init__(self):
        self.transforms = [{"random": np.random.RandomState(0)}]
        self.level = 0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return self.transforms[0]["random"].rand(), os.getpid(), self.level


def keep_the_copies(worker):
    pass


@pytest.mark.parametrize(("worker_init", "distinct"), [(None, 24), (keep_the_copies, 12)])
def test_workers_stay_alive_and_draw_their_own_augmentations(worker_init, distinct):
    batches = read(Augmented(), num_workers=2, worker_init_fn=worker_init)
    draws, processes, _ = (torch.cat(column).tolist() for column in zip(*batches, strict=True))
    assert (len(set(draws)), len(set(processes))) == (distinct, 2)


def test_workers_see_what_the_script_changes_in_the_dataset():
    data = Augmented()
    batches = read(data, lambda round: setattr(data, "level", round + 1), num_workers=1)
    assert [int(batch[2][0]) for batch in batches] == [0] * 4 + [1] * 4 + [2] * 4


@pytest.mark.filterwarnings("ignore:.*pin_memory")
def test_pinning_memory_changes_no_batch():
    data = [*range(10)]
    assert torch.equal(torch.cat(read(data, pin_memory=True)), torch.cat(read(data)))


class Batches:
    def __iter__(self):
        return ((torch.full((2, 3), n), torch.zeros(2)) for n in range(50))


class Prefetcher(Batches):
    loader = Batches()


@pytest.mark.parametrize(
    ("source", "batched", "shape"),
    [(Prefetcher, None, (2, 3)), (Batches, True, (2, 3)), (Batches, None, (2, 2, 3))],
)
def test_batches_are_not_batched_again_silently(source, batched, shape, caplog):
    assert read(source(), batched=batched)[0][0].shape == shape
    assert ("batched=True" in caplog.text) == (len(shape) == 3)


def test_ranks_with_the_same_loader_are_told_or_split_it(caplog):
    def job(rank):
        split = read(Prefetcher(), group=dist.group.WORLD, sharded=False)
        was_silent = "same batch" not in caplog.text
        read(Prefetcher(), group=dist.group.WORLD)
        return [int(x[0, 0]) for x, _ in split[:2]], was_silent and "same batch" in caplog.text

    assert run_ranks(2, job) == [([0, 2], True), ([1, 3], False)]


class Record:
    def __init__(self, label):
        self.label = label


class Graph(Record):
    def to_dict(self):
        return {"label": self.label}


def test_samples_of_other_classes_are_compared_or_reported(caplog):
    assert content_digest([Graph(0)]) == content_digest([Graph(0)]) != content_digest([Graph(1)])
    assert "not compared" not in caplog.text
    assert content_digest([Record(0)]) is None
    assert "not compared" in caplog.text


@pytest.mark.parametrize("ids", [[5, 6], [[5, 6]], torch.tensor([[5, 6]]), np.array([5, 6])])
def test_a_prompt_may_be_encoded_as_a_tokenizer_returns_it(ids):
    assert _token_ids(ids) == _token_ids({"input_ids": ids, "attention_mask": None}) == (5, 6)
