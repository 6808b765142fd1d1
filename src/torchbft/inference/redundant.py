"""One answer from several workers that need not be trusted: ``vote`` for one who asks,
``vote_among_ranks`` where all ranks of a group are to have the same answer."""

from __future__ import annotations

import dataclasses
import secrets
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor

from torchbft.distributed.process_group import ProcessGroupBFT, get_process_group
from torchbft.inference.user_code import call_user_code
from torchbft.inference.vote_host import VoteHost
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import HaltError, PreconditionError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.protocols import vote_evidence as outvoted
from torchbft.protocols.allreduce import arithmetic
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.redundancy.committee import Committee
from torchbft.protocols.redundancy.interface import VoteResult
from torchbft.protocols.redundancy.machine import VotingMachine
from torchbft.protocols.redundancy.members import GatherResult, VoteSteps, vote_steps
from torchbft.tensors import aggregation
from torchbft.tensors.verification.tolerance import Tolerance, default

TIMEOUT_SECONDS = 60.0
"""For one answer of one worker; then another is asked."""

ROOM_BYTES = 64 * 1024
"""For an answer of a rank: a page of text, or the logits of 16,000 words."""

_Request = TypeVar("_Request")
Worker = Callable[[_Request], Any]


def vote(
    workers: Sequence[Worker[_Request]] | Mapping[str, Worker[_Request]],
    request: _Request,
    *,
    distance: str | Tolerance = "exact",
    f: int | None = None,
    k: int | None = None,
    combine: str = "",
    last: Collection[str] = (),
    timeout: float = TIMEOUT_SECONDS,
) -> VoteResult:
    """Ask workers until enough of them agree: right although f of them lie, and for f+1 answers if
    nobody does.

    A worker is anything that can be called with the request: a model in this process, or a function
    that asks another machine. Each is called in a thread of its own.

    workers: 1 to 64; in a sequence they are called ``worker-0`` and so on. distance: what is the
    same answer; a name of ``tensors.tolerance`` stands for its measured default, and ``torchbft
    calibrate distance`` makes a ``Tolerance`` for a model of your own. f: how many of all may lie,
    by default as many as there can be, (n−1)/2. One or two workers outvote nobody: they need f=0,
    which trusts them, and one answers. k: a committee smaller than 2f+1 costs less, and leaves
    ``risk``. combine: an aggregation rule, such as ``median``, for tensors of which no f+1 agree.
    last: workers to be asked last, such as earlier outliers. timeout: seconds for each answer.

    Raises PreconditionError if n, f and k do not go together, HaltError if no f+1 answers agree.
    """
    if f is None and len(workers) in (1, 2):
        raise PreconditionError(
            f"a liar cannot be outvoted among {len(workers)}",
            where="vote",
            hint="ask three or more, or give f=0 to trust every worker",
        )
    if not isinstance(workers, Mapping):
        workers = {f"worker-{place}": worker for place, worker in enumerate(workers)}
    named = {PeerId(name): worker for name, worker in workers.items()}
    committee = Committee(tuple(named), -1 if f is None else f, -1 if k is None else k)
    tolerance = distance if isinstance(distance, Tolerance) else default(distance)
    rule = combined_by(combine, committee.f) if combine else None
    machine = VotingMachine(committee, tolerance, tolerance.epsilon, timeout, rule)
    decided = VoteHost(machine, named, request).run(frozenset(map(PeerId, last)))
    if decided.failure:
        answers = len(decided.asked) - len(decided.failed)
        raise HaltError(str(decided), where="vote", hint=DIFFERENT if answers > 1 else "")
    return decided


DIFFERENT = (
    "if honest workers differ in the last bits, measure how much: torchbft calibrate distance"
)


def combined_by(name: str, f: int) -> Callable[[Sequence[Any]], Tensor | None]:
    """An aggregation rule on at least 2f+1 answers, of which f may be anything at all; None if no
    f+1 are finite floats of one shape and dtype."""
    rule = aggregation.get(name)

    def combine(answers: Sequence[Any]) -> Tensor | None:
        tensors = [answer for answer in answers if isinstance(answer, Tensor)]
        kinds = Counter((tensor.shape, tensor.dtype) for tensor in tensors)
        if not kinds:
            return None
        (shape, dtype), _ = kinds.most_common(1)[0]
        rows = [tensor.reshape(-1) for tensor in tensors if tensor.shape == shape]
        refused = aggregation.check_updates(rows, shape.numel(), dtype)
        fit = [row for row, reason in zip(rows, refused, strict=True) if reason is None]
        if len(fit) <= f:
            return None
        unfit = len(answers) - len(fit)  # liars, since more than f are fit
        result: Tensor = rule(torch.stack(fit), f=max(0, f - unfit))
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
) -> VoteResult:
    """One answer to a request from ranks of which f lie, the same at all honest ones. Every rank
    calls it; f+1 that are drawn after the request is fixed compute, and more only if those differ.

        dist.init_process_group("torchbft")
        vote = torchbft.vote_among_ranks(lambda: model(x), digest_of_x, distance="relative_l2")

    worker: answers the request: a text, a CPU tensor, or a pair of both. request: its bytes, equal
    on all ranks. distance, k: as in ``torchbft.vote``. room: bytes that the largest answer takes;
    all move so many. A worker has the group's time-out for its answer; one that raises gives none.
    Workers are called ``rank-000`` and so on; who was an outlier in an earlier vote of the group is
    asked last. deterministic: all honest ranks answer with the same bits, on whatever machine; then
    the result holds evidence against outliers. A model of floats does not, nor do texts that it
    writes: at a tie the last bit chooses the word, and honest ranks would be named.

    Raises HaltError if no f+1 answers agree, or if this rank was asked something else than most.
    Ranks whose arithmetic differs may judge an answer at the very edge of ε differently; then their
    next call fails, and no answer is wrong.
    """
    found = get_process_group(group)
    names = found.members.names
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
        names[found.rank()],
        sha256("backend/request", request),
        secrets.token_bytes(32),
        answer,
        room=room,
        exact=deterministic,
        last=found.outliers,
    )
    decided = _led(found, vote)
    found.outliers |= {*decided.outliers}
    if decided.failure:
        raise HaltError(str(decided), where="vote_among_ranks")
    return dataclasses.replace(
        decided, evidence=outvoted.find_outlier_evidence(decided, found.members)
    )


def _led(group: ProcessGroupBFT, vote: VoteSteps) -> VoteResult:
    """Make the calls that a vote wants."""
    wanted = next(vote)
    while True:
        spec = CallSpec("all_gather", "commitment", "gather", "uint8", (wanted.size,))
        row = torch.frombuffer(bytearray(wanted.row), dtype=torch.uint8) if wanted.row else None
        outcome = group.call(replace(spec, authors=wanted.authors), row).result()
        rows = {name: arithmetic.as_bytes(row).tobytes() for name, row in outcome.rows.items()}
        try:
            wanted = vote.send(GatherResult(rows, outcome.excluded, outcome.openings))
        except StopIteration as stop:
            decided: VoteResult = stop.value
            return decided
