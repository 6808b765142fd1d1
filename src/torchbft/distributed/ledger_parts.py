"""The tensors of the calls on a group's ledger: hashing, serving, fetching and releasing them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from torch import Tensor

from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.allreduce import interface as io
from torchbft.distributed.allreduce.decisions import num_parts
from torchbft.distributed.allreduce.messages import CallSpec, split_leaves
from torchbft.distributed.allreduce.peer import CollectivePeer
from torchbft.distributed.allreduce.state import CALLS_AT_ONCE
from torchbft.distributed.allreduce.unanimous.route import SMALL_BYTES
from torchbft.net.effect_loop import EffectLoop
from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.digests import Buffer
from torchbft.tensors.workspace import pooled_cat

KEPT_BYTES = 1024**3
"""Memory for the parts of finished calls that at most f members have not released."""

ReduceFunction = Callable[[CallSpec, io.ReduceSlice, Sequence[Tensor], int], "bytes | Tensor"]


class LedgerParts:
    """Carries out the effects of ``AllReduceMachine`` that concern tensors.

    Args:
        machine: This member's machine.
        plane: Serves and fetches the parts.
        effects: The loop that drives the machine.
        reduce: Computes a slice.
        fail: Called with the number of a call whose computation has raised, and the error.

    Attributes:
        last_unanimous: The latest call that has ended without the ledger.
    """

    def __init__(
        self,
        machine: CollectivePeer,
        plane: TensorPlane,
        effects: EffectLoop,
        reduce: ReduceFunction,
        fail: Callable[[int, BaseException], None],
    ) -> None:
        self._machine, self._plane, self._effects = machine, plane, effects
        self._reduce_slice, self._fail = reduce, fail
        self._group, self._members = machine.state.group.id, len(machine.state.group.names)
        self._specs: dict[int, CallSpec] = {}
        self._max_in_flight = self._preparing = self.last_unanimous = 0

    def begin(
        self, effect: io.FallBack, spec: CallSpec, vector_D: Tensor | None, in_flight: int
    ) -> None:
        """Hash and serve this member's tensor, and then begin its call on the ledger."""
        number, self._max_in_flight = effect.call, max(self._max_in_flight, in_flight)
        self._specs[number] = spec
        for digest, data in effect.parts.items():
            self._plane.hold(number, digest, memoryview(data))

        def prepare() -> tuple[list[Tensor], bytes, tuple[bool, ...]]:
            pieces = []
            if vector_D is not None:
                # An exact sum serves whole tensors, even once their callers have them back.
                own_D = pooled_cat([vector_D]) if spec.mode == "unfiltered" else vector_D
                pieces = arithmetic.split_parts(own_D, num_parts(spec, self._members))
            valid = tuple(not arithmetic.is_invalid_part(spec, piece) for piece in pieces)
            return pieces, arithmetic.part_digests(self._group, number, pieces), valid

        def submit(ready: tuple[list[Tensor], bytes, tuple[bool, ...]]) -> None:
            pieces, leaves, valid = ready
            for leaf, piece in zip(split_leaves(leaves), pieces, strict=True):
                self._plane.hold(number, leaf, arithmetic.as_bytes(piece))
            self._effects.feed(io.BeginCall(number, spec, leaves, valid, effect.attempt))

        def submit_in_turn(ready: tuple[list[Tensor], bytes, tuple[bool, ...]]) -> None:
            self._preparing -= 1
            submit(ready)

        # A rank that leaves while Python exits can no longer use a thread.
        if not self._preparing and (vector_D is None or vector_D.nbytes <= SMALL_BYTES):
            submit(prepare())
        else:
            self._preparing += 1
            self._effects.in_thread(prepare, submit_in_turn, partial(self._fail, number))

    def spec(self, call: int) -> CallSpec:
        """Return the spec that the group agreed on, or this member's own until there is one."""
        return self._machine.state.call(call).spec or self._specs[call]

    def tensors(self, call: int, digests: Sequence[bytes]) -> list[Tensor]:
        """Return the locally held parts with these digests, without copying."""
        found = (self._plane.get(call, digest) for digest in digests)
        spec = self.spec(call)
        return [arithmetic.tensor_from_bytes(data, spec) for data in found if data is not None]

    def fetch(self, fetch: io.FetchPart) -> None:
        """Fetch a part, and report it once it has passed its check."""
        spec = self.spec(fetch.call)
        parts = self._machine.state.call(fetch.call).parts or num_parts(spec, self._members)
        valid: list[bool] = []

        def check(data: Buffer) -> bool:
            if arithmetic.part_digest(self._group, fetch.call, fetch.part, data) != fetch.digest:
                return False
            valid[:] = [
                not arithmetic.is_invalid_part(spec, arithmetic.tensor_from_bytes(data, spec))
            ]
            return True

        def stored(data: memoryview) -> None:
            self._effects.feed(io.PartStored(fetch.call, fetch.digest, valid[0]))

        key, length = (fetch.call, fetch.digest), arithmetic.part_bytes(spec, parts, fetch.part)
        self._plane.fetch(key, length, fetch.holders, check, stored, fetch.seconds)

    def reduce(self, request: io.ReduceSlice) -> None:
        """Compute a slice on the worker thread, and serve it."""
        spec, rows = self.spec(request.call), self.tensors(request.call, request.rows)

        def compute() -> tuple[bytes, Tensor | None]:
            found = self._reduce_slice(spec, request, rows, self._members)
            if isinstance(found, bytes):
                return found, None
            raw = arithmetic.as_bytes(found)
            return arithmetic.part_digest(self._group, request.call, request.part, raw), found

        def done(ready: tuple[bytes, Tensor | None]) -> None:
            body, found = ready
            if found is not None:
                self._plane.hold(request.call, body, arithmetic.as_bytes(found))
            self._effects.feed(io.SliceReduced(request, body))

        self._effects.in_thread(compute, done, partial(self._fail, request.call))

    def release(self, unfinished: Collection[int]) -> None:
        """Free the parts of finished calls that no member needs any more.

        Up to f members may have crashed or may falsely claim to need a call. So above
        ``KEPT_BYTES``, a call is also freed once all but f members are past it by the largest
        number of calls that was ever in flight here (at least one). That bounds the memory that
        Byzantine members can pin, and a member that lags by that many calls still gets its parts.
        Calls that the ledger has dropped are always freed, and so are those that every member must
        have finished to take part in a unanimous one.
        """
        if not self._specs:
            return
        state = self._machine.state
        unanimous = self.last_unanimous - CALLS_AT_ONCE
        released = max(state.released_through(), state.oldest - 1, unanimous)
        behind = state.released_through(state.group.faults.f) - self._max_in_flight
        for call in [call for call in self._specs if call not in unfinished]:
            is_full = self._plane.held_bytes() > KEPT_BYTES
            if call > (max(released, behind) if is_full else released):
                return
            self._plane.forget(call)
            self._machine.forget(call)
            del self._specs[call]
