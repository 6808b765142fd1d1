"""Redundant inference: get a correct answer by a vote among untrusted workers.

``vote`` serves one trusted client. ``vote_among_ranks`` gives every rank of a process group the
same answer. See ``docs/guides/serving.md``.
"""

from __future__ import annotations

import dataclasses
import secrets
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor

from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.process_group import ProcessGroupBFT, get_process_group
from torchbft.inference.redundancy import evidence as vote_evidence
from torchbft.inference.redundancy.committee import Committee
from torchbft.inference.redundancy.interface import VoteResult
from torchbft.inference.redundancy.machine import VotingMachine
from torchbft.inference.redundancy.members import GatherResult, VoteSteps, vote_steps
from torchbft.inference.user_code import call_user_code
from torchbft.inference.verification.tolerance import Tolerance, default
from torchbft.inference.vote_host import VoteHost
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import HaltError, PreconditionError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.tensors import aggregation

TIMEOUT_SECONDS = 60.0
"""Default time for a worker to answer before another is asked."""

ROOM_BYTES = 64 * 1024
"""Default size limit of a rank's answer: a page of text, or 16,000 float32 logits."""

DIFFERENT = "if honest workers differ by rounding, measure a tolerance: torchbft calibrate distance"

type Worker[Request] = Callable[[Request], Any]


def vote[Request](
    workers: Sequence[Worker[Request]] | Mapping[str, Worker[Request]],
    request: Request,
    *,
    distance: str | Tolerance = "exact",
    f: int | None = None,
    k: int | None = None,
    combine: str = "",
    last: Collection[str] = (),
    timeout: float = TIMEOUT_SECONDS,
) -> VoteResult:
    """Ask workers until enough of them agree, tolerating f Byzantine workers.

    Workers are drawn at random, and each is called in its own thread. f+1 are asked first, and more
    only if they disagree, raise an exception or time out.

    Args:
        workers: 1 to 64 callables that take the request, such as local models or functions that
            call remote ones. Those in a sequence are named ``worker-0``, ``worker-1`` and so on.
        request: Passed to each worker.
        distance: When two answers count as equal. ``"exact"`` requires identical answers. Another
            name, such as ``"relative_l2"``, uses that distance with its default tolerance.
            ``torchbft calibrate distance`` measures a ``Tolerance`` for your own model.
        f: The number of workers that may be Byzantine; by default the maximum, (n − 1) // 2. With
            one or two workers, pass 0 to trust them.
        k: The committee size, by default 2f+1. A smaller one is cheaper, but may accept a wrong
            answer with the probability given in the result's ``risk``.
        combine: An aggregation rule, such as ``"median"``, to apply to tensors if no f+1 agree.
        last: Workers to ask last, such as earlier outliers.
        timeout: Seconds to wait for each answer.

    Returns:
        The decision, with the ``answer``, the workers that were ``asked``, the ``outliers`` whose
        answers were outvoted, the workers that ``failed`` and the ``risk``.

    Raises:
        PreconditionError: ``f`` or ``k`` does not fit the number of workers.
        HaltError: No f+1 answers agree.

    Example:
        >>> import torchbft
        >>> workers = {"a": lambda x: x * x, "b": lambda x: x * x, "bad": lambda x: -1}
        >>> result = torchbft.vote(workers, 7, last=["b"])
        >>> result.answer, result.outliers
        (49, ('bad',))
    """
    if f is None and len(workers) in (1, 2):
        raise PreconditionError(
            f"outvoting a Byzantine worker takes at least 3 workers, got {len(workers)}",
            where="vote",
            hint="add workers, or pass f=0 to trust every worker",
            code="too-few-workers",
        )
    if not isinstance(workers, Mapping):
        workers = {f"worker-{index}": worker for index, worker in enumerate(workers)}
    named = {PeerId(name): worker for name, worker in workers.items()}
    committee = Committee(tuple(named), -1 if f is None else f, -1 if k is None else k)
    tolerance = distance if isinstance(distance, Tolerance) else default(distance)
    rule = combined_by(combine, committee.f) if combine else None
    machine = VotingMachine(committee, tolerance, tolerance.epsilon, timeout, rule)
    decided = VoteHost(machine, named, request).run(frozenset(map(PeerId, last)))
    if decided.failure:
        answers = len(decided.asked) - len(decided.failed)
        hint = DIFFERENT if answers > 1 else ""
        raise HaltError(str(decided), where="vote", hint=hint, code="no-agreement")
    return decided


def combined_by(name: str, f: int) -> Callable[[Sequence[Any]], Tensor | None]:
    """Return a function that aggregates at least 2f+1 answers, of which f may be arbitrary.

    Args:
        name: The aggregation rule.
        f: The number of Byzantine answers.

    Returns:
        A function from the answers to their aggregate. It returns None unless f+1 answers are
        finite float tensors of the same shape and dtype.
    """
    rule = aggregation.get(name)

    def combine(answers: Sequence[Any]) -> Tensor | None:
        tensors = [answer for answer in answers if isinstance(answer, Tensor)]
        kinds = Counter((tensor.shape, tensor.dtype) for tensor in tensors)
        if not kinds:
            return None
        (shape, dtype), _ = kinds.most_common(1)[0]
        rows = [tensor.reshape(-1) for tensor in tensors if tensor.shape == shape]
        errors = aggregation.check_updates(rows, shape.numel(), dtype)
        valid = [row for row, reason in zip(rows, errors, strict=True) if reason is None]
        if len(valid) <= f:
            return None
        invalid = len(answers) - len(valid)  # Byzantine, since more than f are valid
        rows_ND = torch.stack([row.to(valid[0].device) for row in valid])
        result: Tensor = rule(rows_ND, f=max(0, f - invalid))
        return result.view(shape)

    return combine


def vote_among_ranks(
    worker: Callable[[], Any],
    request: bytes,
    group: dist.ProcessGroup | None = None,
    *,
    distance: str | Tolerance = "exact",
    k: int | None = None,
    room: int = ROOM_BYTES,
    deterministic: bool = False,
    last: Collection[str] = (),
) -> VoteResult:
    """Agree on one answer among ranks of which f < n/3 are Byzantine.

    Every rank must call it. Once the request is fixed, f+1 ranks are drawn to compute the answer,
    and more only if they disagree. They commit to their answers before any is revealed. Ranks are
    named ``rank-000``, ``rank-001`` and so on, and outliers of the group's earlier votes are asked
    last.

    Ranks with different floating-point arithmetic may judge an answer at the very edge of the
    tolerance differently. Their next call then fails, but no wrong answer is returned.

    Args:
        worker: Computes this rank's answer: a string, a CPU tensor, or a pair of both. It has the
            group's timeout to return. If it raises an exception, this rank gives no answer.
        request: Bytes that identify the request. They must be equal at all ranks.
        group: A process group of the ``torchbft`` backend; by default the default group.
        distance: As for ``vote``.
        k: As for ``vote``.
        room: The size limit of an answer in bytes. Every answer is padded to it.
        deterministic: Declares that honest answers are bitwise identical on all machines. The
            result then holds signed ``evidence`` against each outlier. Do not set it for
            floating-point models or the text that they generate: rounding breaks ties, so honest
            ranks would be accused.
        last: More ranks to ask last. They must be equal at all ranks.

    Returns:
        The decision, as for ``vote``. It is the same at all honest ranks.

    Raises:
        HaltError: No f+1 answers agree, or this rank's request differs from the others'.
        MisuseError: The group belongs to another backend.

    Example:
        A group of one rank. Under ``torchrun``, omit ``store``, ``rank`` and ``world_size``.

        >>> import torch, torch.distributed as dist, torchbft
        >>> dist.init_process_group("torchbft", store=dist.HashStore(), rank=0, world_size=1)
        >>> x = torch.tensor([1.0, 2.0])
        >>> request = x.numpy().tobytes()
        >>> torchbft.vote_among_ranks(lambda: 2 * x, request, distance="relative_l2").answer
        tensor([2., 4.])
        >>> dist.destroy_process_group()
    """
    bft = get_process_group(group)
    names = bft.members.names
    tolerance = distance if isinstance(distance, Tolerance) else default(distance)
    committee = Committee(names, FaultModel(len(names)).f, -1 if k is None else k)

    def answer() -> Any:
        try:
            return call_user_code(worker)
        except UserCodeError as error:
            warnings.warn(f"this rank gives no answer: {error}", stacklevel=1)
            raise

    vote = vote_steps(
        VotingMachine(committee, tolerance, tolerance.epsilon),
        names[bft.rank()],
        sha256("backend/request", request),
        secrets.token_bytes(32),
        answer,
        room=room,
        exact=deterministic,
        last={*bft.outliers, *map(PeerId, last)},
    )
    decided = _run_vote(bft, vote)
    bft.outliers |= {*decided.outliers}
    if decided.failure:
        raise HaltError(str(decided), where="vote_among_ranks", code="no-agreement")
    return dataclasses.replace(
        decided, evidence=vote_evidence.find_outlier_evidence(decided, bft.members)
    )


def _run_vote(group: ProcessGroupBFT, vote: VoteSteps) -> VoteResult:
    """Run a vote by making each all-gather that it requests."""
    request = next(vote)
    while True:
        spec = CallSpec("all_gather", "commitment", "gather", "uint8", (request.size,))
        row = torch.frombuffer(bytearray(request.row), dtype=torch.uint8) if request.row else None
        outcome = group.call(replace(spec, authors=request.authors), row).result()
        rows = {name: arithmetic.as_bytes(row).tobytes() for name, row in outcome.rows.items()}
        try:
            request = vote.send(GatherResult(rows, outcome.excluded, outcome.reveals))
        except StopIteration as stop:
            decided: VoteResult = stop.value
            return decided
