"""The closing round of a gossip run, which gives all honest members one model and a signed root.

It is an ordinary round of an ordinary node. This module plays that node's trainer: its update is
the initial model minus the member's own, so the aggregate is a robust mean of the members' models.
The round has the number ``training.rounds`` − 1, a learning rate of 1 and no momentum. Screening
treats it as a last round, whose old model is the initial one.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from torchbft.features.gossip.protocol.replica import GossipReplica
from torchbft.node import ipc
from torchbft.primitives.errors import HaltError
from torchbft.tensors.state import AgreedState


@dataclass(frozen=True)
class ClosingResult:
    """How the closing round ended.

    Attributes:
        end: The node's last message, or None if it exited without one.
        state: The agreed state, which is the final model if the run finished.
        closed: The outcome of this member's update, if the node asked for one.
    """

    end: ipc.EndRun | None
    state: AgreedState
    closed: ipc.CloseRound | None


def contribute(
    link: ipc.IpcEndpoint,
    start: AgreedState,
    replica: GossipReplica,
    relay_job: Callable[[str, bytes], object],
    from_round: int = 0,
) -> ClosingResult:
    """Submit a member's model, again after a void round, and block until the run has ended.

    Args:
        link: The trainer's end of the socket to the node.
        start: The state before the first gossip round.
        replica: The member's model.
        relay_job: Passes the kind and request of a side job on to the real trainer.
        from_round: Abstain in earlier rounds. A starved member does so once: its model would spoil
            the mean, but after f crashes the round is void without it.
    """
    state = start
    closed = None
    with suppress(HaltError):  # the node has exited
        link.send(ipc.TrainerHello(start.root()), start.mapped or start.encode())
        while (delivery := link.receive()) is not None:
            message = delivery.message
            if isinstance(message, ipc.StartJob):
                relay_job(message.kind, delivery.take())
            elif delivery.blobs and (data := delivery.view()).nbytes:
                state = AgreedState.decode(data, initial_values=start.initial_values, trusted=True)
            match message:
                case ipc.OpenRound() if message.round < from_round:
                    link.send(ipc.Abstain(message.round, "too few neighbours to mix with"))
                case ipc.OpenRound():
                    update = replica.closing_update(state)
                    link.send(ipc.SubmitUpdate(message.round, bytes(32), 0.0), update)
                case ipc.CloseRound():
                    closed = message
                case ipc.EndRun():
                    return ClosingResult(message, state, closed)
    return ClosingResult(None, state, closed)
