"""Make a DDP job one member: rank 0 talks to the node and broadcasts its replies.

Every rank calls ``join`` with its ``DistributedDataParallel`` model and trains on its own part of
each batch. DDP averages the gradients, so all ranks hold the same model and rank 0's update is the
member's. The ranks have one owner and trust each other.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.links.base import (
    ControlLink,
    NodeLink,
    PacedLink,
    RoundOutcome,
    RoundPlan,
    RoundStart,
    RunOver,
)
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState
from torchbft.tensors.state_root import tensor_view

_REPLY_TYPES = {kind.__name__: kind for kind in (RoundStart, RoundOutcome, RunOver)}


def is_first(group: dist.ProcessGroup | None) -> bool:
    """Return whether this process is the rank that talks to the node."""
    return group is None or dist.get_rank(group) == 0


class DdpLink:
    """Implements ``NodeLink`` and ``ControlLink`` on every rank of a job.

    Calls that return something are collective. The others take effect on rank 0 only.

    Args:
        link: The link to the node on rank 0, and None on all other ranks.
        group: The job's process group.
        layout: The layout of the agreed state.
    """

    def __init__(
        self, link: NodeLink | None, group: dist.ProcessGroup, layout: StateLayout
    ) -> None:
        if (link is not None) != is_first(group):
            raise MisuseError("pass link= on rank 0 and on no other rank", where="process_group")
        self._link, self._group, self._layout = link, group, layout
        self._control = link if isinstance(link, ControlLink) else None
        self._paced = link if isinstance(link, PacedLink) else None
        self._initial_values: Mapping[str, Tensor] = {}
        self._source = dist.get_global_rank(group, 0)
        self._device = "cuda" if dist.get_backend(group) == "nccl" else "cpu"

    @property
    def node(self) -> NodeLink | None:
        """The link to the node on rank 0, and None on all other ranks."""
        return self._link

    def start(self, initial: AgreedState) -> AgreedState:
        """See ``NodeLink.start``."""
        self._initial_values = initial.initial_values  # DDP has made the ranks' models equal
        return self._broadcast_state(self._link.start(initial) if self._link else None)

    def next_round(self) -> RoundStart | RunOver:
        """See ``NodeLink.next_round``."""
        reply = self._link.next_round() if self._link else None
        return cast(RoundStart | RunOver, self._broadcast_reply(reply))

    def submit(self, *args: Any, **kwargs: Any) -> None:
        """See ``NodeLink.submit``."""
        if self._link:
            self._link.submit(*args, **kwargs)

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        """See ``NodeLink.outcome``."""
        reply = self._link.outcome(round) if self._link else None
        return cast(RoundOutcome | RunOver, self._broadcast_reply(reply))

    def report(self, *args: Any, **kwargs: Any) -> None:
        """See ``NodeLink.report``."""
        if self._link:
            self._link.report(*args, **kwargs)

    def abstain(self, round: int, reason: str) -> None:
        """See ``ControlLink.abstain``."""
        if self._control:
            self._control.abstain(round, reason)

    def give_up(self, round: int, steps: int) -> None:
        """See ``PacedLink.give_up``."""
        if self._paced:
            self._paced.give_up(round, steps)

    def signals(self) -> tuple[bool, int]:
        """See ``PacedLink.signals``. It costs one small broadcast."""
        values = self._paced.signals() if self._paced else (False, -1)
        signals = torch.tensor(values, dtype=torch.int64, device=self._device)
        dist.broadcast(signals, self._source, self._group)
        has_outcome, cut = signals.tolist()
        return bool(has_outcome), cut

    def vote_stop(self) -> None:
        """See ``ControlLink.vote_stop``."""
        if self._control:
            self._control.vote_stop()

    def announce_data(self, digest: bytes) -> None:
        """See ``ControlLink.announce_data``."""
        if self._control:
            self._control.announce_data(digest)

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        """See ``ControlLink.poll``. Without a timeout, always return None.

        A broadcast after every step would cost more than learning of the run's end at the next
        exchange. With a timeout, every rank must call this.
        """
        if not timeout:
            return None
        over = self._control.poll(timeout) if self._control else None
        return self._broadcast_reply(over) if self.broadcast(b"over" if over else b"") else None

    def leave(self) -> None:
        """See ``NodeLink.leave``."""
        if self._link:
            self._link.leave()

    def _broadcast_reply(self, reply: RoundStart | RoundOutcome | RunOver | None) -> Any:
        """Return rank 0's reply on every rank."""
        fields = vars(reply) | {"state": None} if reply else {}
        header = msgspec.msgpack.encode((type(reply).__name__, fields), enc_hook=list)
        kind, fields = msgspec.msgpack.decode(self.broadcast(header))
        fields = {k: tuple(v) if isinstance(v, list) else v for k, v in fields.items()}
        if fields.get("ahead"):
            fields["ahead"] = RoundPlan(**fields["ahead"])
        fields["state"] = self._broadcast_state(reply.state if reply else None)
        return _REPLY_TYPES[kind](**fields)

    def _broadcast_state(self, state: AgreedState | None) -> AgreedState:
        """Return rank 0's state on every rank. It is sent in pieces, ending with an empty one."""
        if state is not None:
            for piece in state.encode_chunks(frozen=False):
                self.broadcast(piece)
            self.broadcast(b"")
            return state
        body = bytearray()
        while piece := self.broadcast(b""):
            body += piece
        return AgreedState.decode(
            memoryview(body), self._layout, initial_values=self._initial_values, trusted=True
        )

    def broadcast(self, piece: bytes | memoryview) -> memoryview:
        """Return rank 0's ``piece`` on every rank."""
        length = torch.tensor([len(piece)], device=self._device)
        dist.broadcast(length, self._source, self._group)
        if not length:
            return memoryview(b"")
        data = bytearray(piece) if self._link else bytearray(int(length))
        body = torch.frombuffer(data, dtype=torch.uint8).to(self._device)
        dist.broadcast(body, self._source, self._group)
        return tensor_view(body.cpu())
