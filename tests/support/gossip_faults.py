"""Scripted faults for simulated gossip runs."""

import torch
from simulations.gossip_world import GossipWorld

from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import messages as m
from torchbft.primitives.effects import Received


def counting_world(settings, members, **options):
    """Return a world in which every round lowers each parameter by 1."""
    return GossipWorld(settings, members, lambda _, __, x_D: torch.ones_like(x_D), **options)


def heartbeat(*, origin, done=False):
    return m.encode_message(m.Heartbeat(origin, b"", b"", True, done))


def vote(world, name, kind):
    statement = m.GossipVote(world.config.run_id, name, kind)
    return m.encode_message(m.sign_statement(statement, world.keys[name]))


def repeat(world, sender, targets, *messages):
    """Send these messages in the name of ``sender`` every second, from now on."""
    for target in targets:
        for message in messages:
            world.cluster.feed(target, Received(sender, message))
    world.cluster.clock.after(1.0, lambda: repeat(world, sender, targets, *messages))


def closers(world, names=None):
    """Return the members that have gone on to the closing round, with their reports."""
    found = {name: world.reports(name, io.GossipOver) for name in names or world.names}
    return {name: reports[-1] for name, reports in found.items() if reports}


def rounds_trained(world, name):
    return len(world.reports(name, io.RoundMixed))
