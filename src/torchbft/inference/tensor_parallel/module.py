"""Tensor-parallel inference among peers of which at most f < n/3 lie: the *checked* mode.

Every peer holds the whole model and runs the same forward pass, but of the divided layers it
computes only its own heads (``division.py``). What follows a column layer works on those alone.

Steps of a call
    1. At each row layer everybody gathers the partial sums of all and adds them in order. With
       them goes the digest of the author's *tape*: what the column layers before it gave. The tape
       itself goes to those alone who check it.
    2. Each part is checked by f others. After the pass a checker runs it once more for those heads,
       with the tape in the place of the large products, and holds each product against
       ``products.Check``: it pays for what is between the products, and for none of them.
    3. A barrier, to which only those come who found nothing wrong. If somebody is missing there,
       everybody says in a gather what is wrong, all tapes are gathered, and all compute the parts
       in question again. f+1 equal findings name a liar. Its heads go to others, and the call is
       repeated without it; a complaint about parts that are right costs the complainer its place.
       Where it says that a tape did not come, nobody can tell who is right: the two are in
       *dispute*, and check each other no more. More than f disputes cost a place.

Deviations from the plan of f+1 drawn checkers, and why
    The author of a wrong part is itself one of the liars, so f others contain an honest one; and
    that holds for any f, so there is no draw. Vectors are never opened, hence not rotated.

Properties
    With at most f liars all honest peers return the honest output, up to what parts may deviate
    without being found (``products``). Nobody is convicted: an author that is named has lost its
    place in this model, for as long as it lives. What a peer returns was checked by then.
    Not given: with n <= 3 peers f is 0, and nothing is checked. Memory is not divided.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from threading import BrokenBarrierError
from typing import Any, Protocol
from weakref import ref

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from torchbft.distributed.process_group import get_process_group
from torchbft.inference.tensor_parallel.sharding import (
    DEFAULT_PLAN,
    Column,
    Layer,
    Plan,
    Sharding,
    heads_of,
    layers_of,
)
from torchbft.inference.tensor_parallel.thread_group import (
    Tamper,
    ThreadGroup,
    as_digest,
    as_numbers,
    digest_of,
    told,
)
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import HaltError, PreconditionError, TorchbftError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.tensors.verification.freivalds import concat_shards
from torchbft.tensors.workspace import pooled_empty

SAME_MODEL = 0.01
"""Largest difference to the undivided model, as a share of its largest output. Quantised products
stay far below it, and a model that does not follow the pattern is far beyond it."""

RIGHT, WRONG, MISSING = range(3)
"""What a checker says of an author."""

NamedTensors = dict[str, Tensor]
"""Tensors of one dtype by what they are; everybody's have the same names and shapes."""


Awaited = Callable[[], Tensor | None]
"""Gives what was asked for, once it is there; None if it does not come."""


class Peers(Protocol):
    """Who computes together. ``gather`` gives everybody the same rows."""

    rank: int
    size: int

    def show(self, tape: Tensor) -> Tensor:
        """Add a flat tensor to what others may fetch; its digest, as 32 numbers of its dtype."""
        ...

    def look(self, rank: int, digests: Sequence[Tensor], elements: int) -> Awaited:
        """Ask a rank for all that it shows, one after the other: it has these digests."""
        ...

    def hide(self) -> None:
        """Nobody needs what was shown so far."""
        ...

    def gather(self, pieces: NamedTensors) -> tuple[dict[int, NamedTensors], dict[int, str]]:
        """Everybody's tensors by rank; and why others are missing."""
        ...

    def content(self, verdict: Tensor, shown: int) -> set[int]:
        """Ranks that say 0, for who says so itself; cheaper than to gather. ``shown``: most bytes
        that anybody looked at before, for which the others wait longer."""
        ...


@dataclass(frozen=True)
class _Growing:
    """A flat tensor with room behind it, so that what others are reading stays where it is."""

    room: Tensor = field(default_factory=lambda: torch.empty(0))
    size: int = 0

    @property
    def filled(self) -> Tensor:
        return self.room[: self.size]

    def with_(self, more: Tensor) -> _Growing:
        room, size = self.room, self.size + len(more)
        if size > len(room):
            room = pooled_empty(2 * size, more)
            room[: self.size] = self.filled
        room[self.size : size] = more
        return _Growing(room, size)


def _together(rank: int, digests: Sequence[bytes]) -> bytes:
    """Under what a rank shows its tapes: another that names the same ones shows its own."""
    return sha256("parallel/tapes", rank.to_bytes(8, "big"), *digests)


class GroupPeers:
    """The ranks of a process group of the backend ``torchbft``."""

    def __init__(self, group: dist.ProcessGroup | None, lies: Mapping[int, Tamper]) -> None:
        self._group = get_process_group(group)
        self.rank, self.size = self._group.rank(), self._group.size()
        self._lie = lies.get(self.rank)
        self._digests, self._shown = list[bytes](), _Growing()

    def gather(self, pieces: NamedTensors) -> tuple[dict[int, NamedTensors], dict[int, str]]:
        said = told(pieces, self._lie)
        joined = torch.cat([piece.reshape(-1) for piece in (said or pieces).values()])
        spec = self._group.spec("all_gather", "gather", joined)
        outcome = self._group.call(spec, joined if said else None).result()
        result = self._group.result(outcome)
        sizes = [piece.numel() for piece in pieces.values()]
        rows = {}
        for rank, name in zip(result.ranks, outcome.accepted, strict=True):
            split = zip(pieces.items(), torch.split(outcome.rows[name], sizes), strict=True)
            rows[rank] = {what: flat.view(piece.shape) for (what, piece), flat in split}
        return rows, dict(result.excluded)

    def show(self, tape: Tensor) -> Tensor:
        said = told({"tape": tape}, self._lie)
        self._digests.append(digest_of(said["tape"], self.rank) if said else bytes(DIGEST_BYTES))
        if said:
            self._shown = self._shown.with_(said["tape"])
            self._group.show(_together(self.rank, self._digests), self._shown.filled)
        return as_numbers(self._digests[-1], tape)

    def look(self, rank: int, digests: Sequence[Tensor], elements: int) -> Awaited:
        wanted = [as_digest(digest) for digest in digests]
        return self._group.look(rank, _together(rank, wanted), digests[0].new_empty(elements))

    def hide(self) -> None:
        self._digests, self._shown = [], _Growing()
        self._group.hide()

    def content(self, verdict: Tensor, shown: int) -> set[int]:
        """A barrier, which takes half the blocks of a gather. Who complains calls another one."""
        said = told({"verdict": verdict}, self._lie) or {"verdict": torch.ones(1)}
        complains = bool(said["verdict"].any())
        shape = (shown, 1) if complains else (shown,)
        asked = CallSpec("barrier", "commitment", "gather", "uint8", shape)
        try:
            outcome = self._group.call(asked, None, warn=False).result()
        except HaltError:  # too few called the same, or this rank did not
            return set()
        return set() if complains else {*self._group.result(outcome).ranks}


class _Ended(TorchbftError):
    """Ends a pass through the model's own code."""

    def __init__(self, missing: Mapping[int, str] | None = None) -> None:
        super().__init__("the pass ended early")
        self.missing = missing or {}


class _Lost(_Ended):
    """Peers did not deliver what they had to: ``missing``."""


class _Wrong(_Ended):
    """A product does not pass."""


class _Over(_Ended):
    """A pass that broke off is replayed up to there."""


def _version(tensor: Tensor) -> int:
    """How often its values were changed in place. Tensors of the inference mode do not count."""
    return 0 if tensor.is_inference() else tensor._version


@dataclass
class _Kept:
    """A tensor that is needed once more after the pass."""

    tensor: Tensor
    version: int = field(init=False)

    def __post_init__(self) -> None:
        self.version = _version(self.tensor)

    def get(self) -> Tensor:
        if _version(self.tensor) != self.version:
            raise PreconditionError(
                "the model changes an input or output of a divided layer in place",
                hint="inplace=False",
            )
        return self.tensor


@dataclass
class _Segment:
    """The column layers up to the next row layer. ``units``: elements of the tape for each head;
    ``rows``: what everybody sent there."""

    own: list[_Kept] = field(default_factory=list)
    units: int = 0
    tape: Tensor = field(default_factory=lambda: torch.empty(0))
    rows: dict[int, NamedTensors] = field(default_factory=dict)
    tapes: dict[int, Tensor] = field(default_factory=dict)

    def padded(self, most: int) -> Tensor:
        """The own tape as long as that of who has most heads."""
        return torch.cat([self.tape, self.tape.new_zeros(self.units * most - len(self.tape))])


@dataclass
class _Pass:
    """The forward pass of one peer; ``steps`` has what layers gave, in order."""

    division: Sharding
    heads: tuple[int, ...]
    peers: Peers
    gather: Callable[[NamedTensors], dict[int, NamedTensors]]
    checked: bool
    steps: list[Any] = field(default_factory=list)
    segments: list[_Segment] = field(default_factory=list)
    segment: _Segment | None = None
    """Not None between a column and a row layer, where peers differ."""

    def again(self) -> Iterator[Any]:
        """The steps once more. Raises _Over behind the last one: the pass broke off there."""
        yield from self.steps
        raise _Over

    def column(self, layer: Layer, x: Tensor) -> Tensor:
        sent = layer.part(self.heads).multiply(x)
        self.segment = self.segment or _Segment()
        self.steps.append((_Kept(x), self.segment, self.segment.units))
        self.segment.own.append(_Kept(sent))
        self.segment.units += sent.numel() // len(self.heads)
        return layer.weight.to_float(sent)

    def row(self, layer: Layer, x: Tensor) -> Tensor:
        segment, pieces = self.segment, {}
        if segment is None:
            raise PreconditionError(
                f"a layer of {layer.inputs} inputs is to be split by them, and no layer before it"
                " was split by outputs",
                where="parallelize",
                hint="name the layers to split: plan={'*.name': Column(), '*.other': Row()}",
            )
        if self.checked:
            segment.tape = torch.cat([kept.get().reshape(-1) for kept in segment.own])
            pieces["digest"] = self.peers.show(segment.tape)
        pieces["partial"] = layer.part(self.heads).multiply(x)
        segment.rows, self.segment = self.gather(pieces), None
        self.segments.append(segment)
        first, *others = self.division.workers
        total = segment.rows[first]["partial"].clone()
        for worker in others:
            total += segment.rows[worker]["partial"]
        result = layer.weight.to_float(total)
        self.steps.append((segment.rows, _Kept(result)))
        return result

    def shown(self) -> int:
        """Bytes of the largest tape."""
        per_head = sum(segment.units * segment.tape.itemsize for segment in self.segments)
        return per_head * self.division.most_heads

    def missing(self) -> set[int]:
        """Get the tapes that this peer checks; whose do not come, or are not what was promised."""
        units, awaited = sum(segment.units for segment in self.segments), {}
        for author in self.division.checked_by(self.peers.rank):
            digests = [segment.rows[author]["digest"] for segment in self.segments]
            elements = units * len(self.division.heads_of(author))
            awaited[author] = self.peers.look(author, digests, elements)
        tapes = {author: found() for author, found in awaited.items()}
        for author, tape in tapes.items():
            if tape is not None and self._take(author, tape, pad=False):
                tapes[author] = None
        return {author for author, tape in tapes.items() if tape is None}

    def _take(self, author: int, tape: Tensor, *, pad: bool) -> bool:
        """Cut an author's tapes apart; whether they are others than it promised."""
        heads, start, others = len(self.division.heads_of(author)), 0, False
        for segment in self.segments:
            piece = segment.tapes[author] = tape[start : start + segment.units * heads]
            start += segment.units * (self.division.most_heads if pad else heads)
            digest = as_numbers(digest_of(piece, author), piece)
            others |= not torch.equal(digest, segment.rows[author]["digest"])
        return others

    def publish(self) -> set[int]:
        """Everybody shows its tapes to all; whose are not those that it showed before."""
        most = self.division.most_heads
        whole = torch.cat([segment.padded(most) for segment in self.segments])
        rows = self.gather({"tape": whole})
        workers = self.division.workers
        return {rank for rank in workers if self._take(rank, rows[rank]["tape"], pad=True)}

    def other(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        if self.segment is None:
            self.steps.append(result)
        return result


@dataclass
class _Replay:
    """The same pass for the heads of some authors, from what they sent. Raises _Wrong."""

    authors: tuple[int, ...]
    division: Sharding
    steps: Iterator[Any]
    accepts: Callable[[Sequence[Layer], tuple[int, ...], Tensor, Sequence[Tensor]], bool]
    inside: bool = False
    waiting: list[tuple[Layer, Tensor, Tensor]] = field(default_factory=list)

    def column(self, layer: Layer, _: Tensor) -> Tensor:
        kept, segment, start = next(self.steps)
        if not segment.rows:
            raise _Over  # nobody has said anything of it
        x = kept.get()
        parts = [self._read(author, layer, x, segment, start) for author in self.authors]
        sent = concat_shards(parts, layer.kind.fused if isinstance(layer.kind, Column) else 1)
        if self.waiting and self.waiting[0][1] is not x:
            self._settle()
        self.waiting.append((layer, x, sent))
        self.inside = True
        return layer.weight.to_float(sent)

    def _settle(self) -> None:
        """Check products of one input, such as query, key and value, together."""
        if self.waiting:
            layers, (x, *_), sent = zip(*self.waiting, strict=True)
            heads = [head for author in self.authors for head in self.division.heads_of(author)]
            self.waiting = []
            if not self.accepts(layers, tuple(heads), x, sent):
                raise _Wrong

    def _read(self, author: int, layer: Layer, x: Tensor, segment: _Segment, start: int) -> Tensor:
        """What an author says that the layer gave."""
        heads, width = len(self.division.heads_of(author)), layer.outputs // layer.heads
        size = x.numel() // x.shape[-1] * width
        tape = segment.tapes[author][start * heads : (start + size) * heads]
        return tape.view(*x.shape[:-1], heads * width)

    def row(self, layer: Layer, x: Tensor) -> Tensor:
        self._settle()
        rows, result = next(self.steps)
        start = 0
        for author in self.authors:
            heads = self.division.heads_of(author)
            width = layer.inputs // layer.heads * len(heads)
            part = x[..., start : start + width]
            if not self.accepts((layer,), heads, part, (rows[author]["partial"],)):
                raise _Wrong
            start += width
        self.inside = False
        return result.get()  # type: ignore[no-any-return]

    def other(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return original(*args, **kwargs) if self.inside else next(self.steps)


class TensorParallelRank:
    """One peer's side. ``excluded``: who lost its place, and why; the same at all honest peers."""

    def __init__(
        self,
        module: nn.Module,
        peers: Peers,
        *,
        plan: Plan = DEFAULT_PLAN,
        heads: int = 0,
        exact: bool = False,
        checked: bool = True,
    ) -> None:
        self._peers, self._f = peers, FaultModel(peers.size).f
        self._heads, self._checked = heads or heads_of(module), checked and self._f > 0
        self._module = _view(module)
        self._whole: nn.Module | None = _view(module)
        self._layers = layers_of(self._module, plan, self._heads, exact=exact)
        self._weights = [(weight, _version(weight)) for weight in self._module.parameters()]
        self._secret = np.random.default_rng()  # 128 bits from the system
        self.running: _Pass | _Replay
        """Which pass the layers take part in; only during a call."""
        self._brief = True
        self._disputes: frozenset[frozenset[int]] = frozenset()
        self.excluded: dict[int, str] = {}
        self._divert()

    def _divert(self) -> None:
        """Send each layer with parameters through the current pass. The layers do not hold this
        member: its weights would stay in memory until all of the process is looked through."""
        me = ref(self)
        for name, layer in self._module.named_modules():
            if name in self._layers:
                kind = "column" if isinstance(self._layers[name].kind, Column) else "row"
                layer.forward = partial(_divided, me, kind, self._layers[name])
            elif next(layer.parameters(), None) is not None and not [*layer.children()]:
                layer.forward = partial(_undivided, me, layer.forward)

    @torch.no_grad()
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """The model's output. Raises HaltError if more than f peers fail."""
        if kwargs.get("past_key_values") is not None:
            raise PreconditionError(
                "a cache of keys and values is changed by each pass, and checks repeat passes",
                where="parallelize",
                hint="give the whole text each time, with use_cache=False",
            )
        if any(_version(weight) != version for weight, version in self._weights):
            raise PreconditionError(
                "the model's weights have changed since it was divided",
                where="parallelize",
                hint="call parallelize again",
            )
        if self._checked and torch.get_float32_matmul_precision() != "highest":
            raise PreconditionError(
                "products are checked in float32, and this process may round more",
                where="parallelize",
                hint='torch.set_float32_matmul_precision("highest")',
            )
        while len(self.excluded) <= self._f:
            try:
                output = self._attempt(args, kwargs)
            except _Lost as lost:
                self._exclude(lost.missing)
                continue
            finally:
                vars(self).pop("running", None)  # and all that was said in it, if it came so far
            if output is not None:
                self._compare(output, args, kwargs)
                return output[0]
        raise HaltError(f"more than {self._f} of {self._peers.size} peers failed: {self.excluded}")

    def _attempt(self, args: Any, kwargs: Any) -> tuple[Any] | None:
        """One pass; None if a part was wrong."""
        live = tuple(rank for rank in range(self._peers.size) if rank not in self.excluded)
        division = Sharding(live, self._heads, self._f, self._disputes)
        heads, checked = division.heads_of(self._peers.rank), self._checked
        gather = partial(self._gather, live)
        if checked:
            self._peers.hide()  # whoever was to look at the last pass has done so
        self.running = done = _Pass(division, heads, self._peers, gather, checked)
        output, broke = None, None
        try:
            output = call_user_code(partial(self._module, *args, **kwargs))
        except UserCodeError as error:  # perhaps by a lie, whose author is found first
            broke = error.__cause__
        if checked and done.segments and not self._passes(division, done, args, kwargs):
            return None
        if broke is not None:
            raise broke
        return (output,)

    def _gather(self, live: tuple[int, ...], pieces: NamedTensors) -> dict[int, NamedTensors]:
        rows, missing = self._peers.gather(pieces)
        lost = {rank: missing[rank] for rank in live if rank not in rows}
        if lost:
            raise _Lost(lost)
        return rows

    def _exclude(self, peers: Mapping[int, str]) -> None:
        self.excluded.update(peers)
        for layer in self._layers.values():
            layer.parts.clear()
            layer.checks.clear()

    # -- checks

    def _passes(self, division: Sharding, done: _Pass, args: Any, kwargs: Any) -> bool:
        """Whether all parts of a pass are right, as far as anybody found; who lies is excluded."""

        def right(authors: tuple[int, ...], accepts: Callable[..., bool]) -> bool:
            self.running = replay = _Replay(authors, division, done.again(), accepts)
            try:
                call_user_code(partial(self._module, *args, **kwargs))
            except _Wrong:
                return False
            except UserCodeError:
                # as in the pass, unless what these authors say makes it break down
                return not replay.inside
            except _Over:
                pass
            return True

        verdict = self._verdict(division.checked_by(self._peers.rank), done.missing(), right)
        if self._brief and self._peers.content(verdict, done.shown()) >= {*division.live}:
            return True
        verdicts = done.gather({"verdict": verdict})
        said = {
            rank: {author: int(verdicts[rank]["verdict"][author]) for author in duty}
            for rank in division.live
            if (duty := division.checked_by(rank))
        }
        suspects = {author for told in said.values() for author, word in told.items() if word}
        if not suspects:
            self._brief = False  # somebody makes the others wait, and would do so each time
            return True
        others = done.publish()
        finding = torch.zeros(self._peers.size, dtype=torch.uint8)
        for author in sorted(suspects):
            finding[author] = author in others or not right((author,), _again)
        findings = done.gather({"finding": finding})
        found = [findings[rank]["finding"] == 1 for rank in division.live]
        guilty = {author for author in suspects if sum(int(row[author]) for row in found) > self._f}
        self._judge(said, guilty)
        return not guilty

    def _verdict(
        self, duty: tuple[int, ...], missing: set[int], right: Callable[..., bool]
    ) -> Tensor:
        """What to say of each rank: RIGHT, WRONG, or that its tape is MISSING."""
        here = tuple(author for author in duty if author not in missing)
        wrong = {*here} if here and not right(here, self._quickly) else set()
        if alone := {author for author in wrong if not right((author,), self._quickly)}:
            wrong = alone
        words = dict.fromkeys(wrong, WRONG) | dict.fromkeys(missing, MISSING)
        return torch.tensor([words.get(r, RIGHT) for r in range(self._peers.size)]).byte()

    def _judge(self, said: dict[int, dict[int, int]], guilty: set[int]) -> None:
        """Exclude who returned wrong parts, who complained of right ones, and who is in dispute
        with more than f others."""
        reasons = dict.fromkeys(guilty, "returned a wrong part")
        for rank, words in said.items():
            if WRONG in words.values() and not guilty & {*words}:
                reasons.setdefault(rank, "complained of parts that are right")
            unproven = {author for author, word in words.items() if word not in (RIGHT, WRONG)}
            self._disputes |= {frozenset((rank, author)) for author in unproven - guilty}
        for rank in range(self._peers.size):
            if sum(rank in pair for pair in self._disputes) > self._f:
                reasons.setdefault(rank, "did not deliver, as more than f others have it")
        if found := {rank: why for rank, why in reasons.items() if rank not in self.excluded}:
            self._exclude(found)

    def _quickly(
        self, layers: Sequence[Layer], heads: tuple[int, ...], x: Tensor, ys: Sequence[Tensor]
    ) -> bool:
        first, *others = layers
        y = torch.cat([*ys], -1) if others else ys[0]
        return not bool(first.check(heads, self._secret, others).suspicious(x, y).any())

    def _compare(self, output: tuple[Any], args: Any, kwargs: Any) -> None:
        """Once: whether the divided model is the model. Raises PreconditionError."""
        if self._whole is None:
            return
        whole = self._whole
        for want, found in zip(
            tree_leaves(whole(*args, **kwargs)), tree_leaves(output[0]), strict=True
        ):
            if not isinstance(want, Tensor) or not want.numel():
                continue
            most = SAME_MODEL * float(want.double().nan_to_num().abs().max())
            same = want.shape == found.shape and torch.allclose(
                found.double(), want.double(), rtol=0.0, atol=most, equal_nan=True
            )
            if not same:
                raise PreconditionError(
                    f"divided by heads, {type(whole).__name__} gives something else",
                    hint="between a column and a row layer it may only work head by head",
                )
        self._whole = None


def _divided(member: ref[TensorParallelRank], kind: str, layer: Layer, x: Tensor) -> Tensor:
    return getattr(_alive(member).running, kind)(layer, x)  # type: ignore[no-any-return]


def _undivided(
    member: ref[TensorParallelRank], original: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    return _alive(member).running.other(original, *args, **kwargs)


def _alive(member: ref[TensorParallelRank]) -> TensorParallelRank:
    found = member()
    assert found is not None  # it holds the layers that ask
    return found


def _view(module: nn.Module) -> nn.Module:
    """A copy in evaluation mode that shares the tensors."""
    shared = {id(tensor): tensor for tensor in [*module.parameters(), *module.buffers()]}
    copied = deepcopy(module, shared)
    copied.eval()
    return copied


def _again(
    layers: Sequence[Layer], heads: tuple[int, ...], x: Tensor, ys: Sequence[Tensor]
) -> bool:
    return all(layer.part(heads).is_product(x, y) for layer, y in zip(layers, ys, strict=True))


class Parallel(nn.Module):
    """A model that several peers compute; see ``parallelize``."""

    def __init__(
        self, members: tuple[TensorParallelRank, ...], meeting: ThreadGroup | None = None
    ) -> None:
        super().__init__()
        self._members, self._meeting = members, meeting
        self._answers = meeting.first_honest_rank if meeting else 0

    @property
    def excluded(self) -> dict[int, str]:
        """Ranks that lost their place, and why."""
        return dict(self._members[self._answers].excluded)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """As the model's, in evaluation mode and without gradients."""
        if self._meeting is None:
            return self._members[0](*args, **kwargs)
        self._meeting.open()
        with ThreadPoolExecutor(len(self._members)) as pool:
            jobs = [pool.submit(self._sit, member, args, kwargs) for member in self._members]
        errors = [error for job in jobs if (error := job.exception())]
        for error in sorted(errors, key=lambda error: isinstance(error, BrokenBarrierError)):
            raise error
        return jobs[self._answers].result()

    def _sit(self, member: TensorParallelRank, args: Any, kwargs: Any) -> Any:
        assert self._meeting is not None
        with ExitStack() as failed:
            failed.callback(self._meeting.leave)
            output = member(*args, **kwargs)
            failed.pop_all()
        return output


def parallelize(
    module: nn.Module,
    peers: int | ThreadGroup | dist.ProcessGroup | None = None,
    *,
    heads: int = 0,
    plan: Plan = DEFAULT_PLAN,
    exact: bool = False,
    checked: bool = True,
    lies: Mapping[int, Tamper] | None = None,
) -> Parallel:
    """Divide a model's linear layers among peers; fewer than a third of them may lie.

    peers: a process group of the backend ``torchbft`` whose ranks all do the same with the same
    model, or None for the default one; a number tries it out with so many peers in this process,
    a ``sim.gathering.Gathering`` with liars that break the protocol.
    heads: over how many attention heads the layers are shared, by default what ``module.config``
    says. plan: which layers are split and how, where their names are not the usual ones.
    exact: products of whole numbers, which give the same bits for any number of peers, and of which
    no wrong one is accepted; they cost several times more. checked: False trusts everybody.
    lies: which ranks lie and how, to try that out. Raises PreconditionError if the model cannot be
    divided so.
    """
    options: dict[str, Any] = {"plan": plan, "heads": heads, "exact": exact, "checked": checked}
    if isinstance(peers, int):
        peers = ThreadGroup(peers, lies)
    if isinstance(peers, ThreadGroup):
        members = tuple(
            TensorParallelRank(module, peers.seat(rank), **options) for rank in range(peers.size)
        )
        return Parallel(members, peers)
    return Parallel((TensorParallelRank(module, GroupPeers(peers, lies or {}), **options),))
