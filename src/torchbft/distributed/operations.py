"""torch's ``ProcessGroup`` methods, expressed as the group's collective calls and transfers.

``reduce`` is an all-reduce whose result only the root keeps. Where torch renamed a method, both
names are defined.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor
from torch._C._distributed_c10d import _create_work_from_future

from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.allreduce.messages import BARRIER
from torchbft.distributed.callers import Purpose, find_purpose, is_token_count
from torchbft.distributed.collective_calls import CollectiveCalls
from torchbft.distributed.guards import Guards
from torchbft.distributed.host import CallResult
from torchbft.distributed.objects import clear_padding
from torchbft.distributed.reductions import Reductions
from torchbft.distributed.transfers import Transfers
from torchbft.distributed.work import Step, Work, never_compiled, write_tensor
from torchbft.primitives.errors import HaltError, PreconditionError
from torchbft.tensors.workspace import pooled_cat

# mypy: disable-error-code="override, assignment"


def _unsupported(operation: str) -> Callable[..., NoReturn]:
    def reject(*arguments: Any, **named: Any) -> NoReturn:
        hint = "see docs/reference/backend.md for the supported operations"
        what = f"{operation} is not supported"
        raise PreconditionError(what, where="torchbft", hint=hint, code="unsupported-operation")

    return reject


@never_compiled
class Operations(CollectiveCalls):
    """The part of ``ProcessGroupBFT`` that ``torch.distributed`` calls."""

    guards: Guards
    reductions: Reductions
    transfers: Transfers

    # Reductions

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> dist.Work:
        """See ``torch.distributed.all_reduce``."""
        tensor = _only("all_reduce", tensors)
        purpose = find_purpose(tensor, opts)
        work = Work([self.reductions.all_reduce(tensor, _op(opts), purpose)], [tensor], opts)
        if purpose is Purpose.ACTIVE_RANKS:  # DDP calls result() in C++, which Python cannot define
            return _create_work_from_future(work.get_future())
        return work

    def allreduce_coalesced(self, tensors: list[Tensor], opts: Any = None) -> dist.Work:
        """See ``torch.distributed.all_reduce_coalesced``."""
        steps = [self.reductions.all_reduce(x, _op(opts), find_purpose(x, opts)) for x in tensors]
        return Work(steps, tensors, opts)

    def reduce(self, tensors: list[Tensor], opts: Any) -> dist.Work:
        """See ``torch.distributed.reduce``. The other ranks' tensors are left unchanged."""
        tensor, is_root = _only("reduce", tensors), _root(self, opts) == self.rank()
        return Work([self.reductions.reduce(tensor, _op(opts), is_root)], [tensor], opts)

    def reduce_scatter(
        self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None
    ) -> dist.Work:
        """See ``torch.distributed.reduce_scatter``. The inputs may differ in size."""
        output, (pieces,) = _only("reduce_scatter", outputs), inputs
        _check_count("reduce_scatter", pieces, self.size())
        _check_fit("reduce_scatter", [output], pieces[self.rank()])
        whole, sizes = _concatenate(pieces), [piece.numel() for piece in pieces]
        return Work(
            [self.reductions.reduce_scatter(output, whole, sizes, _op(opts))], outputs, opts
        )

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        """See ``torch.distributed.reduce_scatter_tensor``."""
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    def reduce_scatter_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> dist.Work:
        """Run ``reduce_scatter_single`` on each pair of tensors."""
        steps = []
        for output, tensor in zip(outputs, inputs, strict=True):
            _check_fit("reduce_scatter", [tensor], output, self.size())
            sizes = [output.numel()] * self.size()
            steps.append(self.reductions.reduce_scatter(output, tensor, sizes, _op(opts)))
        return Work(steps, outputs, opts)

    # Gathering. An excluded rank's row is filled with zeros.

    def allgather(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> dist.Work:
        """See ``torch.distributed.all_gather``."""
        (rows,) = outputs
        return Work([_gather_rows(self, rows, _only("all_gather", inputs))], rows, opts)

    def allgather_coalesced(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> dist.Work:
        """See ``torch.distributed.all_gather_coalesced``. ``outputs`` has one list per rank."""
        pairs = zip(zip(*outputs, strict=True), inputs, strict=True)
        steps = [_gather_rows(self, rows, tensor) for rows, tensor in pairs]
        return Work(steps, [row for rows in outputs for row in rows], opts)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        """See ``torch.distributed.all_gather_into_tensor``."""
        return self.all_gather_single_coalesced([output], [tensor], opts)

    def all_gather_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> dist.Work:
        """Run ``all_gather_single`` on each pair of tensors."""
        pairs = zip(outputs, inputs, strict=True)
        return Work([_gather_into(self, *pair) for pair in pairs], outputs, opts)

    # Even a Byzantine source gives all ranks the same tensors.

    def broadcast(self, tensors: list[Tensor], opts: Any) -> dist.Work:
        """See ``torch.distributed.broadcast``."""
        tensor = _only("broadcast", tensors)
        self.guards.check_caller(tensor)
        if (step := self.guards.synchronize(tensor)) is not None:
            return Work([step], [tensor], opts)
        root = _root(self, opts)
        sent = _movable(tensor) if root == self.rank() else _placeholder(tensor)
        step = _broadcast(self, root, sent, lambda row: write_tensor(tensor, row))
        return Work([step], [tensor], opts)

    # Direct transfers. A part that does not arrive is filled with zeros.

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> dist.Work:
        """See ``torch.distributed.gather``."""
        tensor, root = _only("gather", inputs), _root(self, opts)
        rows = outputs[0] if root == self.rank() else []
        if root == self.rank():
            _check_count("gather", rows, self.size())
            _check_fit("gather", rows, tensor)
        self.guards.check_caller(tensor)
        what = f"gather of {_describe(tensor)} to rank {root}"
        step = self.transfers.exchange(what, dict(enumerate(rows)), {root: _sent(tensor, opts)})
        return Work([step], rows, opts)

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any) -> dist.Work:
        """See ``torch.distributed.gather_single``."""
        if _root(self, opts) != self.rank():
            return self.gather([], [tensor], opts)
        _check_fit("gather", [output], tensor, self.size())
        whole = output.detach().contiguous()
        work = self.gather([[*whole.view(self.size(), tensor.numel())]], [tensor], opts)
        if not output.is_contiguous():
            work.wait()
            write_tensor(output, whole.view(-1))
        return work

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> dist.Work:
        """See ``torch.distributed.scatter``. It raises HaltError if the part does not arrive."""
        output, root = _dense(_only("scatter", outputs)), _root(self, opts)
        pieces = inputs[0] if root == self.rank() else []
        if root == self.rank():
            _check_count("scatter", pieces, self.size())
            _check_fit("scatter", pieces, output)
        self.guards.check_caller(output)
        what = f"scatter of {_describe(output)} from rank {root}"
        sent = (_sent(piece, opts) for piece in pieces)
        step = self.transfers.exchange(what, {root: output}, dict(enumerate(sent)), needs_all=True)
        return Work([step], [output], opts)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> dist.Work:
        """See ``torch.distributed.all_to_all``."""
        return Work([_all_to_all(self, outputs, inputs, opts)], outputs, opts)

    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_sizes: list[int],
        input_sizes: list[int],
        opts: Any = None,
    ) -> dist.Work:
        """See ``torch.distributed.all_to_all_single``."""
        outputs = _split_rows(output, output_sizes, self.size())
        inputs = _split_rows(tensor, input_sizes, self.size())
        return Work([_all_to_all(self, outputs, inputs, opts)], [output], opts)

    def send(self, tensors: list[Tensor], rank: int, tag: int = 0) -> dist.Work:
        """See ``torch.distributed.isend``."""
        return self.transfers.send(_movable(_only("send", tensors)), rank, tag)

    def recv(self, tensors: list[Tensor], rank: int, tag: int = 0) -> dist.Work:
        """See ``torch.distributed.irecv``."""
        return self.transfers.receive(_dense(_only("recv", tensors)), rank, tag)

    def recv_anysource(self, tensors: list[Tensor], tag: int = 0) -> dist.Work:
        """See ``torch.distributed.irecv`` without ``src``."""
        return self.transfers.receive(_dense(_only("recv", tensors)), None, tag)

    # Barriers

    def barrier(self, opts: Any = None) -> dist.Work:
        """See ``torch.distributed.barrier``."""
        timeout = getattr(opts, "timeout", None)
        is_set = timeout is not None and timeout > timedelta(0)
        return Work([Step(self.call(BARRIER, None, timeout=timeout if is_set else None))], (), opts)

    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        """Like ``barrier``, but raise HaltError if a rank is excluded."""
        outcome = self.call(BARRIER, None, timeout=timeout).result()
        if outcome.excluded:
            what = str(self.result(outcome))
            raise HaltError(what, where="torchbft monitored_barrier", code="collective-failed")

    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    alltoall_base = all_to_all_single
    gather_into_tensor = gather_single
    recvAnysource = recv_anysource
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    _start_coalescing = start_coalescing = _unsupported("coalescing with a device")
    merge_remote_group = _unsupported("merge_remote_group")
    new_window = _unsupported("new_window")
    reconfigure = _unsupported("reconfigure")
    split_group = _unsupported("split_group")


def _gather(
    group: Operations, tensor: Tensor, write: Callable[[list[Tensor | None]], None]
) -> Step:
    """Start an all-gather. ``write`` gets each rank's flat row, or None if it was excluded."""
    group.guards.check_caller(tensor)
    sent, names = _movable(tensor), group.members.names
    pending = group.call(group.spec("all_gather", "gather", sent), sent)
    is_count = is_token_count(tensor)

    def write_rows(outcome: CallResult) -> None:
        rows = [outcome.rows.get(name) for name in names]
        write(group.guards.bound_counts(rows) if is_count else rows)

    return Step(pending, write_rows)


def _gather_rows(group: Operations, outputs: Sequence[Tensor], tensor: Tensor) -> Step:
    _check_count("all_gather", outputs, group.size())
    _check_fit("all_gather", outputs, tensor)

    def write(rows: list[Tensor | None]) -> None:
        for output, row in zip(outputs, rows, strict=True):
            write_tensor(output, row)

    return _gather(group, tensor, write)


def _gather_into(group: Operations, output: Tensor, tensor: Tensor) -> Step:
    _check_fit("all_gather", [output], tensor, group.size())

    def write(rows: list[Tensor | None]) -> None:
        zeros = torch.zeros_like(next(row for row in rows if row is not None))
        write_tensor(output, torch.cat([zeros if row is None else row for row in rows]))

    if output.is_contiguous():
        rows = output.detach().view(group.size(), tensor.numel()).unbind()
        return _gather_rows(group, rows, tensor)
    return _gather(group, tensor, write)


def _broadcast(
    group: CollectiveCalls, root: int, tensor: Tensor, write: Callable[[Tensor], None]
) -> Step:
    name = group.members.names[root]
    spec = replace(group.spec("broadcast", "gather", tensor), root=name)

    def write_row(outcome: CallResult) -> None:
        write(outcome.rows[name])

    return Step(group.call(spec, tensor if root == group.rank() else None), write_row)


def _all_to_all(
    group: Operations, outputs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Any
) -> Step:
    _check_count("all_to_all", outputs, group.size())
    group.guards.check_caller(outputs[0])
    _check_count("all_to_all", inputs, group.size())
    _check_fit("all_to_all", [outputs[group.rank()]], inputs[group.rank()])
    what, sent = (
        f"all_to_all of {inputs[0].dtype}",
        {rank: _sent(x, opts) for rank, x in enumerate(inputs)},
    )
    return group.transfers.exchange(what, dict(enumerate(outputs)), sent)


def _sent(tensor: Tensor, opts: Any) -> Tensor:
    """Return what to transfer. A caller that does not wait may go on to overwrite its tensor."""
    flat = arithmetic.flatten_to_cpu(_movable(tensor))
    return pooled_cat([flat]) if getattr(opts, "asyncOp", True) else flat


def _describe(tensor: Tensor) -> str:
    return f"{tensor.numel()} {tensor.dtype}"


def _dense(tensor: Tensor) -> Tensor:
    if tensor.layout != torch.strided:
        _unsupported(f"sending or receiving a {tensor.layout} tensor")()
    return tensor


def _movable(tensor: Tensor) -> Tensor:
    """Return the tensor, or its bytes if collective calls do not know its dtype."""
    clear_padding(_dense(tensor))
    if tensor.dtype in arithmetic.DTYPES.values():
        return tensor
    flat = arithmetic.flatten_to_cpu(tensor)
    return flat.clone(memory_format=torch.contiguous_format).view(torch.uint8)


def _placeholder(like: Tensor) -> Tensor:
    """Describe what ``_movable`` returns at the sender, without allocating it."""
    tensor = torch.empty(like.shape, dtype=_dense(like).dtype, device="meta")
    if like.dtype in arithmetic.DTYPES.values():
        return tensor
    return tensor.new_empty(tensor.nbytes, dtype=torch.uint8)


def _concatenate(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([arithmetic.flatten_to_cpu(tensor) for tensor in tensors])


def _split_rows(tensor: Tensor, sizes: list[int], ranks: int) -> Sequence[Tensor]:
    rows = len(_dense(tensor)) if tensor.ndim else 1
    sizes = list(sizes) or [rows // ranks] * ranks
    if sum(sizes) != rows or min(sizes) < 0:
        _reject("all_to_all_single", f"cannot split {rows} rows into {sizes}")
    return (tensor if tensor.ndim else tensor[None]).detach().split_with_sizes(sizes)


def _op(opts: Any) -> Any:
    return dist.ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)


def _root(group: dist.ProcessGroup, opts: Any) -> int:
    root: int = getattr(opts, "rootRank", opts)
    if not 0 <= root < group.size():
        _reject("root", f"must be a rank from 0 to {group.size() - 1}, got {root}")
    return root


def _only(operation: str, tensors: Sequence[Tensor] | Tensor) -> Tensor:
    if isinstance(tensors, Tensor):
        return tensors
    _check_count(operation, tensors, 1)
    return tensors[0]


def _check_count(operation: str, tensors: Sequence[Tensor], count: int) -> None:
    if len(tensors) != count:
        _reject(operation, f"expected a list of {count} tensors, got {len(tensors)}")


def _check_fit(operation: str, tensors: Sequence[Tensor], like: Tensor, times: int = 1) -> None:
    """Reject tensors that lack the dtype of ``like``, or ``times`` its number of elements."""
    for tensor in tensors:
        if tensor.dtype != like.dtype or tensor.numel() != times * like.numel():
            expected = f"{times * like.numel()} elements of {like.dtype}"
            _reject(operation, f"expected {expected}, got {tensor.numel()} of {tensor.dtype}")


def _reject(operation: str, what: str) -> NoReturn:
    raise PreconditionError(what, where=f"torchbft {operation}", code="invalid-argument")
