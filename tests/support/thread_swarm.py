"""Train the members of an in-process run, each in a thread of its own."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torchbft
from torchbft.pytorch.solo import LocalSwarm, local_run


def train_members(member, models, *, rounds=6, steps=5, training=(), void=(), **tables):
    """Call ``member(index, model, join)`` for each model, on private data. Return the swarm."""
    training = {"rounds": rounds, "inner_steps": steps, "batch_size": 16, **dict(training)}
    run = local_run(len(models), training=training, data={"mode": "private"}, **tables)
    hub = LocalSwarm(run, void=void)

    def work(index):
        link = hub.link(hub.peers[index])
        try:
            join = partial(torchbft.join, run, private=True, link=link, name=link.peer)
            member(index, models[index], join)
        finally:
            link.leave()

    with ThreadPoolExecutor(len(models)) as pool:
        list(pool.map(work, range(len(models))))
    return hub
