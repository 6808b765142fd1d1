"""Make a job of several ranks one member: rank 0 talks to the node and passes its replies on.

Ranks on rank 0's machine map each agreed state's file themselves. Every other rank receives what it
needs into a temporary file, and maps that. So loading the agreed weights is never collective, and a
rank can leave by itself.

Side jobs reach the other ranks within the broadcasts that carry the node's replies and signals, so
they cost nothing until there is one.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any, cast

import torch
from torch import Tensor

from torchbft.primitives.errors import StorageError
from torchbft.primitives.filemap import MappedFile, find_mapped, map_file
from torchbft.primitives.filesync import write_all
from torchbft.pytorch.links.base import (
    NodeLink,
    RoundOutcome,
    RoundPlan,
    RoundStart,
    RunOver,
    Signals,
)
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.sharding.box import Split
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import StateShard, box_of, encode_header
from torchbft.pytorch.sharding.whole import Shard, WholeTensor, assemble
from torchbft.tensors.files import state_file
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import tensor_from_bytes
from torchbft.tensors.layout import AGREED_DTYPES
from torchbft.tensors.state import AgreedState

_REPLY_TYPES = {kind.__name__: kind for kind in (RoundStart, RoundOutcome, RunOver)}


class RankClient(NodeClient):
    """The node, as every rank of a job sees it.

    Its methods are collective. If some tensor is sharded, the other ranks get a ``StateShard``, and
    otherwise the whole state.

    Args:
        link: The link to the node on rank 0, and None on all other ranks.
        ranks: The job's processes.
        splits: How each tensor of the model is split.
    """

    def __init__(self, link: NodeLink | None, ranks: Ranks, splits: Mapping[str, Split]) -> None:
        super().__init__(link)
        self.ranks = ranks
        self._arrived: list[tuple[str, bytes, int]] = []
        """The jobs that rank 0 has received and not yet passed on."""
        own_jobs = self.jobs
        own_jobs.forward = lambda *job: self._arrived.append(job)
        self.jobs = JobRunner(own_jobs.reply, ranks)
        # Only rank 0 knows what its link offers, and all ranks must take the same branches.
        self.sends_jobs = True
        self.compares_setup = True
        self._splits = splits
        self._is_sharded = not all(split.is_replicated for split in splits.values())
        self._state: AgreedState | None = None
        self._frozen: dict[str, Tensor] = {}
        self._frozen_digests: dict[str, bytes] = {}

    def start(self, initial: AgreedState) -> AgreedState:
        return self._share_state(self._wait(lambda node: node.start(initial)), is_current=True)

    def next_round(self) -> RoundStart | RunOver:
        reply: RoundStart | RunOver = self._work_until(lambda node: node.next_round())
        self.jobs.on_round()
        return reply

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        return cast(RoundOutcome | RunOver, self._work_until(lambda node: node.outcome(round)))

    def signals(self) -> Signals:
        """See ``NodeLink.signals``. It costs one small broadcast."""
        own_signals = super().signals
        return Signals(*self._share(lambda: tuple(own_signals())))

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        """See ``NodeLink.poll``. Without a timeout, only run overdue jobs.

        A broadcast after every step would cost more than learning of the run's end at the next
        exchange.
        """
        self.jobs.run_share(lambda: not timeout and self.signals().has_outcome)
        if not timeout:
            return None
        self.jobs.run_while_idle(self.signals)
        own_poll = super().poll
        over = self._wait(lambda _: own_poll(timeout))
        return cast(RunOver | None, self._share_reply(over))

    def share_state(self, state: AgreedState | None) -> AgreedState:
        """Return each rank's form of any state that rank 0 passes. The other ranks pass None."""
        return self._share_state(state, is_current=False)

    def _wait(self, call: Callable[[NodeLink], Any]) -> Any:
        """Return the node's reply on rank 0. Losing a rank ends the wait, by leaving the run."""
        return self.ranks.lead(lambda: call(self.link), on_loss=self.link.leave)

    def _work_until(self, call: Callable[[NodeLink], Any]) -> Any:
        """Run side jobs until the node replies to ``call``, and return the reply on every rank."""

        def receive(node: NodeLink) -> Any:
            return call(node) if self._is_reply_ready(self._has_jobs) else None

        while (reply := self._share_reply(self._wait(receive))) is None:
            self.jobs.run_until(lambda: self._share(lambda: self._is_reply_ready(lambda: True)))
        return reply

    def _has_jobs(self) -> bool:
        return bool(self._arrived) or self.jobs.has_jobs

    def _is_reply_ready(self, is_interrupted: Callable[[], bool]) -> bool:
        """See ``await_reply``. A link that cannot tell is asked once no job is left."""
        is_ready = self.link.await_reply(is_interrupted)
        return not self._has_jobs() if is_ready is None else is_ready

    def _share(self, action: Callable[[], Any]) -> Any:
        """Return what ``action`` returns on rank 0, and add the jobs that have arrived there."""
        result, arrived = self.ranks.broadcast_result(lambda: (action(), self._arrived))
        self._arrived = []
        for job in arrived:
            self.jobs.add(*job)
        return result

    def _share_reply(self, reply: RoundStart | RoundOutcome | RunOver | None) -> Any:
        """Return rank 0's reply, which may be None, on every rank."""
        own = _plain_fields(reply) | {"state": None} if reply else {}
        kind, fields = self._share(lambda: (type(reply).__name__, own))
        if not fields:
            return None
        state = self._share_state(reply.state if reply else None, is_current=True)
        if reply is not None:
            return reply
        fields = {k: tuple(v) if isinstance(v, list) else v for k, v in fields.items()}
        if fields.get("ahead"):
            fields["ahead"] = RoundPlan(**fields["ahead"])
        fields["state"] = state
        return _REPLY_TYPES[kind](**fields)

    def _share_state(self, state: AgreedState | None, *, is_current: bool) -> AgreedState:
        """Return each rank's form of rank 0's state. What the current state has is not sent."""
        ranks = self.ranks
        if ranks.broadcast(state is self._state) and self._state is not None:
            return self._state
        data = ranks.broadcast_bytes(encode_header(state) if state else b"")
        header = state_file.decode(memoryview(bytearray(data))).header
        layout, known = header.layout, self._frozen_digests
        new = [s for s in layout.frozen if known.get(s.name) != layout.initial_digest[s.name]]
        frozen = self._frozen | self._share_boxes(state, {s.name: s.torch_dtype for s in new})
        if self._is_sharded:
            dtypes = {s.name: AGREED_DTYPES[s.kind] for s in layout.tensors}
            boxes = self._share_boxes(state, dtypes)
            averages = {
                name: self._share_boxes(state.averaged(name) if state else None, dtypes)
                for name in header.average_updates
            }
            root = ranks.broadcast(ranks.lead(lambda: cast(AgreedState, state).root()))
            momentum = self._map_from_first(lambda: [cast(AgreedState, state).outer_momentum_D])
            shared = state or StateShard(
                header, cast(bytes, root), frozen | boxes, *momentum or (), average_boxes=averages
            )
        else:
            shared = self._share_whole(state, frozen)
        if is_current:
            self._state, self._frozen = shared, frozen
            known.update((spec.name, layout.initial_digest[spec.name]) for spec in new)
        return shared

    def _share_boxes(
        self, state: AgreedState | None, dtypes: Mapping[str, torch.dtype]
    ) -> dict[str, Tensor]:
        """Return the flat boxes of some tensors of rank 0's state; nothing on rank 0 itself."""
        if not dtypes:
            return {}
        mapped = self._map_from_first(lambda: [cast(AgreedState, state).value(x) for x in dtypes])
        needs_copy = self.ranks.gather(state is None and mapped is None)
        received = self._send_boxes(state, dtypes, needs_copy) if any(needs_copy) else {}
        if mapped is None:
            return received
        return {k: box_of(x, self._splits[k].own) for k, x in zip(dtypes, mapped, strict=True)}

    def _map_from_first(self, vectors: Callable[[], list[Tensor]]) -> list[Tensor] | None:
        """On the other ranks, return some flat tensors of rank 0's if their files can be mapped."""

        def describe() -> list[tuple[MappedFile | None, int, int, str]] | None:
            found = [(find_mapped(x.data_ptr()) if x.nbytes else (None, 0), x) for x in vectors()]
            if not all(place for place, _ in found):
                return None
            return [(place[0], place[1], x.nbytes, str(x.dtype)) for place, x in found if place]

        places = self.ranks.broadcast(self.ranks.lead(describe))
        if places is None or self.ranks.is_first:
            return None
        files = {MappedFile(*file) for file, *_ in places if file}
        maps = {file: file.map() for file in files}
        if None in maps.values():
            return None
        return [
            tensor_from_bytes(
                ((file and maps[MappedFile(*file)]) or memoryview(b""))[start : start + size],
                getattr(torch, dtype.removeprefix("torch.")),
            )
            for file, start, size, dtype in places
        ]

    def _send_boxes(
        self,
        state: AgreedState | None,
        dtypes: Mapping[str, torch.dtype],
        receivers: Sequence[bool],
    ) -> dict[str, Tensor]:
        """Like ``_share_boxes``, through the network and only for some ranks."""

        def fill(tensors: dict[str, WholeTensor]) -> None:
            for name, tensor in tensors.items():
                tensor.fill(cast(AgreedState, state).value(name))

        shards = {n: Shard(self._splits[n], x, receivers=receivers) for n, x in dtypes.items()}
        if not receivers[self.ranks.rank]:
            assemble(self.ranks, shards, fill)
            return {}
        sizes = {name: self._splits[name].own.size * x.itemsize for name, x in dtypes.items()}
        edges = accumulate((size + -size % 8 for size in sizes.values()), initial=0)
        starts = dict(zip(sizes, edges, strict=False))
        with _temporary_file() as file:
            writers = {name: partial(_write_at, file, start) for name, start in starts.items()}
            assemble(self.ranks, {n: replace(x, write=writers[n]) for n, x in shards.items()}, fill)
            data = map_file(file)
        return {
            name: tensor_from_bytes(data[starts[name] : starts[name] + sizes[name]], dtype)
            for name, dtype in dtypes.items()
        }

    def _share_whole(self, state: AgreedState | None, frozen: dict[str, Tensor]) -> AgreedState:
        """Let all ranks map the state's file, or else send it in pieces and then an empty one."""
        own = state.mapped if state and state.mapped else memoryview(bytearray(1))
        mapped = self._map_from_first(lambda: [tensor_from_bytes(own, torch.uint8)])
        if not self.ranks.any([state is None and mapped is None])[0]:
            data = tensor_view(mapped[0]) if mapped else own
            return state or AgreedState.decode(data, initial_values=frozen, trusted=True)
        if state is not None:
            for piece in state.encode_chunks(frozen=False):
                self.ranks.broadcast_bytes(piece)
            self.ranks.broadcast_bytes(b"")
            return state
        with _temporary_file() as file, open(file, "wb", closefd=False) as writer:
            writer.writelines(iter(lambda: self.ranks.broadcast_bytes(b""), b""))
            writer.flush()
            return AgreedState.decode(map_file(file), initial_values=frozen, trusted=True)


def _plain_fields(reply: object) -> dict[str, Any]:
    def plain(value: object) -> object:
        if isinstance(value, RoundPlan):
            return _plain_fields(value)
        is_listed = isinstance(value, Sequence) and not isinstance(value, str | bytes)
        return [*cast(Sequence[object], value)] if is_listed else value

    return {name: plain(value) for name, value in vars(reply).items()}


def _write_at(file: int, start: int, span: slice, values: Tensor) -> None:
    write_all(file, tensor_view(values), start + span.start * values.itemsize)


@contextmanager
def _temporary_file() -> Iterator[int]:
    try:
        with tempfile.TemporaryFile() as file:
            yield file.fileno()
    except OSError as error:
        raise StorageError(
            f"cannot store this rank's part of the agreed state: {error.strerror}",
            where=tempfile.gettempdir(),
            hint="free disk space there, or set TMPDIR",
            code="state-write-failed",
        ) from error
