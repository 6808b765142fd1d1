"""Verified tensor-parallel inference among n ranks, of which f < n/3 may be Byzantine.

Every rank runs the same forward pass, but computes only its own attention heads of the sharded
layers (``sharding``), and needs no other weights of them in memory. The rank that computes a shard
is its *author*. The next f ranks are its *checkers*: the author of an incorrect shard is Byzantine,
so one of them is honest. With more ranks than heads, the *spares* only check.

A call proceeds as follows:

1. Upon a row layer, all-gather the partial sums and add them in rank order. Include a digest of the
   *activations*, the outputs of the column layers since the previous row layer, and any new
   entries of the key-value cache (``kv_cache``). Small pieces are first tried without consensus
   (``direct``).
2. Upon the end of the pass, fetch the activations of the authors to check. Replay the model for
   their heads with their results in place of the large products, and test each product with
   Freivalds' check. The verdict on each author is RIGHT, WRONG or MISSING.
3. If all verdicts are RIGHT, join a barrier. If every live rank joins it, return the output.
4. Otherwise all-gather the verdicts and then all activations, recompute the accused shards, and
   all-gather the findings. Exclude each author that f+1 ranks find guilty, and each rank that made
   a false accusation. A MISSING verdict cannot be proved, so it puts the two ranks in *dispute*,
   and they no longer check each other. Exclude a rank with more than f disputes.
5. If an author was guilty or a rank missed an all-gather, repeat the call without it.

With at most f Byzantine ranks, every honest rank returns the correct output, up to the tolerance of
the check. Exclusion lasts as long as the model, and yields no transferable evidence. With n <= 3, f
is 0 and nothing is checked. See ``docs/protocol/tensor-parallel.md``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol
from weakref import proxy

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map

from torchbft.distributed.allreduce.arithmetic import as_bytes
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.process_group import get_process_group
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.inference.tensor_parallel.direct import DirectPass, ExchangeFailed, Pauses, Rows
from torchbft.inference.tensor_parallel.independence import independent_layers
from torchbft.inference.tensor_parallel.sharding import (
    SAME_MODEL,
    Column,
    Plan,
    ShardedLayer,
    Sharding,
    StoredLinear,
    count_heads,
    follow_shard_width,
    shallow_copy,
    shard_layers,
    version_of,
)
from torchbft.inference.tensor_parallel.thread_group import (
    Gathered,
    NamedTensors,
    Tamper,
    activations_digest,
    apply_tamper,
    digest_to_tensor,
    tensor_to_digest,
)
from torchbft.inference.user_code import call_user_code
from torchbft.inference.verification.freivalds import concat_shards
from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import HaltError, PreconditionError, TorchbftError, UserCodeError
from torchbft.primitives.faults import FaultModel
from torchbft.pytorch.devices import tf32_operators
from torchbft.tensors.workspace import pooled_cat

RIGHT, WRONG, MISSING = range(3)
"""A checker's verdict on an author."""

WRONG_PART, FALSE_ACCUSATION = "returned a wrong part", "made a false accusation"
"""Reasons for exclusion that delays cannot cause."""

Awaited = Callable[[], Tensor | None]
"""Waits for a requested tensor, and returns None if it does not arrive."""


class Peers(Protocol):
    """The communication that one rank needs. ``gather`` returns the same at all honest ranks."""

    rank: int
    size: int

    def show(self, tape: Tensor) -> Tensor:
        """Keep flat activations for checkers; return their digest as 32 numbers of that dtype."""

    def offer(self) -> None:
        """Let checkers fetch all that ``show`` has kept. It takes effect before the next call."""

    def look(self, rank: int, digests: Sequence[Tensor], elements: int) -> Awaited:
        """Start fetching all activations that ``rank`` offers, concatenated."""

    def hide(self) -> None:
        """Withdraw everything that ``show`` offered."""

    def gather(self, pieces: NamedTensors) -> Gathered:
        """All-gather tensors. Return them by rank, and the reason for each missing rank."""

    def content(self, verdict: Tensor, shown: int) -> set[int]:
        """Return the ranks whose verdicts are all RIGHT. Cheaper than gathering the verdicts.

        Args:
            verdict: This rank's verdicts. If it has a complaint, the result may be empty.
            shown: The size in bytes of the largest activations, which extends the timeout.
        """


def _offer_key(rank: int, digests: Sequence[bytes]) -> bytes:
    """Return the key of a rank's activations. It includes the rank, which others cannot claim."""
    return sha256("parallel/tapes", rank.to_bytes(8, "big"), *digests)


def _split_like(pieces: NamedTensors, flat: Tensor) -> NamedTensors:
    parts = torch.split(flat, [piece.numel() for piece in pieces.values()])
    return {kind: part.view(pieces[kind].shape) for kind, part in zip(pieces, parts, strict=True)}


class GroupPeers:
    """Implements ``Peers`` on a process group of the ``torchbft`` backend.

    Args:
        group: The process group, or None for the default one.
        lies: Simulated Byzantine behaviour by rank. Only this rank's entry is used.
    """

    def __init__(self, group: dist.ProcessGroup | None, lies: Mapping[int, Tamper]) -> None:
        self._group = get_process_group(group)
        self.rank, self.size = self._group.rank(), self._group.size()
        self._tamper = lies.get(self.rank)
        self._digests, self._shown = list[bytes](), list[Tensor]()

    def gather(self, pieces: NamedTensors) -> Gathered:
        """See ``Peers.gather``."""
        sent = apply_tamper(pieces, self._tamper)
        joined = torch.cat([piece.reshape(-1) for piece in (sent or pieces).values()])
        spec = self._group.spec("all_gather", "gather", joined)
        outcome = self._group.call(spec, joined if sent else None).result()
        result = self._group.result(outcome)
        accepted = zip(result.ranks, outcome.accepted, strict=True)
        rows = {rank: _split_like(pieces, outcome.rows[name]) for rank, name in accepted}
        return rows, dict(result.excluded)

    def begin_direct(self) -> None:
        """See ``DirectPeers.begin_direct``."""
        self._group.broadcasts.begin()

    def swap(self, pieces: NamedTensors, sharding: Sharding) -> Rows | None:
        """See ``DirectPeers.swap``. It gives up in time for the group's next call."""
        sent, names = apply_tamper(pieces, self._tamper), self._group.members.names
        joined = torch.cat([piece.reshape(-1) for piece in (sent or pieces).values()])
        # A spare's empty message keeps the others from running ahead of it.
        data = as_bytes(joined) if self.rank in sharding.workers else b""
        senders, seconds = [names[rank] for rank in sharding.live], self._group.pace.timeout / 3
        found = self._group.broadcasts.swap(data if sent else None, senders, seconds)
        if found is None or any(len(found[names[x]]) != joined.nbytes for x in sharding.workers):
            return None
        rows = {rank: bytearray(found[names[rank]]) for rank in sharding.workers}
        return {
            rank: _split_like(pieces, torch.frombuffer(row, dtype=joined.dtype))
            for rank, row in rows.items()
        }

    def show(self, tape: Tensor) -> Tensor:
        """See ``Peers.show``."""
        sent = apply_tamper({"tape": tape}, self._tamper)
        digest = activations_digest(sent["tape"], self.rank) if sent else bytes(DIGEST_BYTES)
        self._digests.append(digest)
        if sent:
            self._shown.append(sent["tape"])
        return digest_to_tensor(digest, tape)

    def offer(self) -> None:
        """See ``Peers.offer``."""
        if self._shown:
            self._group.show(_offer_key(self.rank, self._digests), pooled_cat(self._shown))
            self._shown = []

    def look(self, rank: int, digests: Sequence[Tensor], elements: int) -> Awaited:
        """See ``Peers.look``."""
        wanted = [tensor_to_digest(digest) for digest in digests]
        return self._group.look(rank, _offer_key(rank, wanted), digests[0].new_empty(elements))

    def hide(self) -> None:
        """See ``Peers.hide``."""
        self._digests, self._shown = [], []
        self._group.hide()

    def content(self, verdict: Tensor, shown: int) -> set[int]:
        """Implement ``Peers.content`` with a barrier, which takes half the blocks of a gather.

        A rank with a complaint calls a barrier of another shape, so it is missing from the others'.
        """
        sent = apply_tamper({"verdict": verdict}, self._tamper) or {"verdict": torch.ones(1)}
        complains = bool(sent["verdict"].any())
        shape = (shown, 1) if complains else (shown,)
        spec = CallSpec("barrier", "commitment", "gather", "uint8", shape)
        try:
            outcome = self._group.call(spec, None, warn=False).result()
        except HaltError:  # no quorum called this barrier
            return set()
        return set() if complains else {*self._group.result(outcome).ranks}


# These end a pass from inside the model. As TorchbftErrors, they pass through call_user_code.
class _RanksMissing(TorchbftError):
    """Some ranks did not contribute to an all-gather, and have been excluded."""


class _WrongProduct(TorchbftError):
    """A product failed its check."""


class _ReplayEnded(TorchbftError):
    """The replay has reached the point at which the original pass failed."""


class _SavedTensor:
    """A tensor that the replay needs, and that must not be modified until then."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor, self.version = tensor, version_of(tensor)

    def get(self) -> Tensor:
        if version_of(self.tensor) != self.version:
            raise PreconditionError(
                "the model modifies an input or output of a sharded layer in place",
                hint="use inplace=False",
                code="in-place-operation",
            )
        return self.tensor


@dataclass
class _Segment:
    """The column layers between two row layers.

    Attributes:
        own: This rank's output of each column layer, until the segment ends.
        units: Activation values per head.
        activations: ``own``, flattened and concatenated.
        rows: What each rank sent at the row layer that ends the segment.
        received: The activations of other ranks.
        cached: This rank's new cache entries, if the segment is attention with a cache.
    """

    own: list[_SavedTensor] = field(default_factory=list)
    units: int = 0
    activations: Tensor = field(default_factory=lambda: torch.empty(0))
    rows: dict[int, NamedTensors] = field(default_factory=dict)
    received: dict[int, Tensor] = field(default_factory=dict)
    cached: Tensor | None = None

    def entries(self, authors: Sequence[int], sharding: Sharding) -> Tensor:
        """Return the cache entries that some authors sent, without their padding."""
        sent = {author: self.rows[author]["cache"] for author in authors}
        per_head = len(sent[authors[0]]) // sharding.max_heads
        return torch.cat([sent[a][: per_head * len(sharding.heads_of(a))] for a in authors])

    def padded(self, max_heads: int) -> Tensor:
        """Return the activations, padded with zeros to the size of ``max_heads`` heads."""
        padding = self.units * max_heads - len(self.activations)
        return nn.functional.pad(self.activations, (0, padding))


@dataclass
class _Pass:
    """One rank's forward pass. ``steps`` records each layer's result for the replay."""

    sharding: Sharding
    heads: tuple[int, ...]
    peers: Peers
    gather: Callable[[NamedTensors], dict[int, NamedTensors]]
    exchange: Callable[[NamedTensors], dict[int, NamedTensors]]
    """Like ``gather``, for row layers. Its results are agreed only at the end of the pass."""
    checked: bool
    steps: list[Any] = field(default_factory=list)
    segments: list[_Segment] = field(default_factory=list)
    segment: _Segment | None = None
    """The open segment between a column and a row layer, where the ranks' values differ."""
    stored: dict[int, tuple[_Segment | Tensor, Tensor]] = field(default_factory=dict)
    """By cache layer: its segment, or its entries if it is not sharded, and this rank's keys."""

    def recorded_steps(self) -> Iterator[Any]:
        """Yield the recorded steps. A request for more means that the pass failed there."""
        yield from self.steps
        raise _ReplayEnded("the pass failed here")

    @property
    def is_author(self) -> bool:
        """Whether this rank's shard counts. Otherwise it only follows the pass."""
        return self.peers.rank in self.sharding.workers

    def _product(self, layer: ShardedLayer, x: Tensor) -> Tensor:
        """Zeros do for a spare if heads are independent, which a single one cannot show."""
        is_needed = self.is_author or self.sharding.heads == 1
        return (layer.multiply if is_needed else layer.zeros)(self.heads, x)

    def _show(self, activations: Tensor) -> Tensor:
        if self.is_author:
            return self.peers.show(activations)
        return activations.new_zeros(DIGEST_BYTES)

    def column(self, layer: ShardedLayer, x: Tensor) -> Tensor:
        """Compute this rank's shard of a column layer."""
        sent = self._product(layer, x)
        self.segment = self.segment or _Segment()
        self.steps.append((_SavedTensor(x), self.segment, self.segment.units))
        self.segment.own.append(_SavedTensor(sent))
        self.segment.units += sent.numel() // len(self.heads)
        return layer.to_float(sent)

    def store(self, index: int, keys: Tensor, values: Tensor) -> Any:
        """Record this rank's new cache entries. A ``kv_cache.Intercept``."""
        entries = kv_cache.pack(keys, values)
        self.stored[index] = self.segment or entries, keys
        if self.segment is None:
            return (), keys, values
        self.segment.cached = entries.cpu()
        return self.heads, keys, values

    def extend(self, cache: Any) -> None:
        """Append the new entries of all heads to ``cache``."""
        for index, (entries, keys) in self.stored.items():
            if isinstance(entries, _Segment):
                entries = entries.entries(self.sharding.workers, self.sharding)
            cache.update(*kv_cache.unpack(entries, keys), index)

    def row(self, layer: ShardedLayer, x: Tensor) -> Tensor:
        """Compute this rank's partial sum, all-gather the others', and return the total."""
        segment, pieces = self.segment, {}
        if segment is None:
            raise PreconditionError(
                f"a row layer with {layer.inputs} inputs has no column layer before it",
                where="parallelize",
                hint="name the layers to split: plan={'*.name': Column(), '*.other': Row()}",
                code="bad-sharding-plan",
            )
        if self.checked:
            segment.activations = torch.cat([saved.get().reshape(-1) for saved in segment.own])
            pieces["digest"] = self._show(segment.activations)
        segment.own.clear()
        pieces["partial"] = self._product(layer, x)
        if (entries := segment.cached) is not None:
            size = len(entries) // len(self.heads) * self.sharding.max_heads
            pieces["cache"] = pieces["partial"].new_zeros(size, *entries.shape[1:])
            pieces["cache"][: len(entries)] = entries
        segment.rows, self.segment = self.exchange(pieces), None
        self.segments.append(segment)
        first, *others = self.sharding.workers
        total = segment.rows[first]["partial"].clone()
        for worker in others:
            total += segment.rows[worker]["partial"]
        result = layer.to_float(total)
        self.steps.append((segment.rows, _SavedTensor(result)))
        return result

    def activation_bytes(self) -> int:
        """Return the size in bytes of the largest activations of any rank."""
        per_head = sum(segment.units * segment.activations.itemsize for segment in self.segments)
        return per_head * self.sharding.max_heads

    def fetch_activations(self) -> set[int]:
        """Fetch the activations to check. Return the authors that withheld or altered them."""
        units, pending = sum(segment.units for segment in self.segments), {}
        for author in self.sharding.checked_by(self.peers.rank):
            digests = [segment.rows[author]["digest"] for segment in self.segments]
            elements = units * len(self.sharding.heads_of(author))
            pending[author] = self.peers.look(author, digests, elements)
        fetched = {author: wait() for author, wait in pending.items()}
        return {a for a, flat in fetched.items() if flat is None or not self._receive(a, flat)}

    def _receive(self, author: int, flat: Tensor, *, padded: bool = False) -> bool:
        """Store an author's activations by segment; return whether they match its digests."""
        heads, start, matches = len(self.sharding.heads_of(author)), 0, True
        for segment in self.segments:
            piece = segment.received[author] = flat[start : start + segment.units * heads]
            start += segment.units * (self.sharding.max_heads if padded else heads)
            digest = digest_to_tensor(activations_digest(piece, author), piece)
            matches &= torch.equal(digest, segment.rows[author]["digest"])
        return matches

    def gather_activations(self) -> set[int]:
        """All-gather all activations. Return the authors that contradict their own digests."""
        own = [segment.padded(self.sharding.max_heads) for segment in self.segments]
        rows, authors = self.gather({"tape": torch.cat(own)}), self.sharding.workers
        return {a for a in authors if not self._receive(a, rows[a]["tape"], padded=True)}

    def unsharded(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run any other layer. Outside a segment, record its result for the replay."""
        result = original(*args, **kwargs)
        if self.segment is None:
            self.steps.append(result)
        return result


_ProductCheck = Callable[[Sequence[ShardedLayer], tuple[int, ...], Tensor, Sequence[Tensor]], bool]
"""Takes (layers, heads, input, each layer's claimed output); returns whether all are correct."""


@dataclass
class _Replay:
    """Repeats a pass for the heads of ``authors``, checking the products that they sent."""

    authors: tuple[int, ...]
    sharding: Sharding
    steps: Iterator[Any]
    accepts: _ProductCheck
    cache_tolerance: float
    segment: _Segment | None = None
    pending: list[tuple[ShardedLayer, Tensor, Tensor]] = field(default_factory=list)

    def column(self, layer: ShardedLayer, _: Tensor) -> Tensor:
        """Return the authors' claimed outputs, and queue them to be checked."""
        saved, segment, start = next(self.steps)
        if not segment.rows:
            raise _ReplayEnded("the pass failed before the next row layer")
        x = saved.get()
        parts = [self._read(author, layer, x, segment, start) for author in self.authors]
        sent = concat_shards(parts, layer.kind.fused if isinstance(layer.kind, Column) else 1)
        if self.pending and self.pending[0][1] is not x:
            self._check_pending()
        self.pending.append((layer, x, sent))
        self.segment = segment
        return layer.to_float(sent)

    @property
    def heads(self) -> tuple[int, ...]:
        """The heads of all authors."""
        return tuple(head for author in self.authors for head in self.sharding.heads_of(author))

    def store(self, index: int, keys: Tensor, values: Tensor) -> Any:
        """Check the authors' new cache entries, and use them. A ``kv_cache.Intercept``."""
        if self.segment is None:
            return (), keys, values
        claimed = self.segment.entries(self.authors, self.sharding)
        computed = kv_cache.pack(keys, values).cpu()
        if not kv_cache.is_close(claimed, computed, self.cache_tolerance):
            raise _WrongProduct("in the key-value cache")
        return self.heads, *kv_cache.unpack(claimed, keys)

    def _check_pending(self) -> None:
        """Check the pending products of one input, such as query, key and value, together."""
        if self.pending:
            layers, (x, *_), sent = zip(*self.pending, strict=True)
            self.pending = []
            if not self.accepts(layers, self.heads, x.cpu(), sent):
                raise _WrongProduct("in a column layer")

    def _read(
        self, author: int, layer: ShardedLayer, x: Tensor, segment: _Segment, start: int
    ) -> Tensor:
        """Return an author's claimed output of a column layer."""
        heads, width = len(self.sharding.heads_of(author)), layer.outputs // layer.heads
        size = x.numel() // x.shape[-1] * width
        activations = segment.received[author][start * heads : (start + size) * heads]
        return activations.view(*x.shape[:-1], heads * width)

    def row(self, layer: ShardedLayer, x: Tensor) -> Tensor:
        """Check the authors' partial sums, and return the recorded total."""
        self._check_pending()
        rows, result = next(self.steps)
        x, start = x.cpu(), 0
        for author in self.authors:
            heads = self.sharding.heads_of(author)
            width = layer.inputs // layer.heads * len(heads)
            part = x[..., start : start + width]
            if not self.accepts((layer,), heads, part, (rows[author]["partial"],)):
                raise _WrongProduct("in a row layer")
            start += width
        self.segment = None
        return result.get()  # type: ignore[no-any-return]

    def unsharded(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run any other layer inside a segment; outside one, reuse the recorded result."""
        return original(*args, **kwargs) if self.segment else next(self.steps)


class TensorParallelRank:
    """One rank's side of a tensor-parallel model. Call it like the model.

    Args:
        module: The model. It is not modified, and its tensors are shared.
        peers: This rank's endpoint in the group.
        plan: As for ``parallelize``.
        heads: As for ``parallelize``.
        exact: As for ``parallelize``.
        checked: As for ``parallelize``.

    Attributes:
        excluded: The reason for each excluded rank; the same at all honest ranks.
        unsharded: A copy of the model that shares its tensors.
    """

    def __init__(
        self,
        module: nn.Module,
        peers: Peers,
        *,
        plan: Plan | None = None,
        heads: int = 0,
        exact: bool = False,
        checked: bool = True,
    ) -> None:
        self._peers, self._f = peers, FaultModel(peers.size).f
        self._heads, self._checked = heads or count_heads(module), checked and self._f > 0
        self._module = shallow_copy(module)
        self.unsharded, self._is_compared, self.exact = shallow_copy(module), False, exact
        self._layers = shard_layers(self.unsharded, plan, self._heads, exact=exact)
        if plan is None and getattr(module, "main_input_name", "") == "input_ids":
            self._layers = independent_layers(module, self._layers, checked=self._checked)
        self._cache_argument = kv_cache.cache_argument(module)
        self._weights = [(weight, version_of(weight)) for weight in self._module.parameters()]
        self._secret = np.random.default_rng()  # seeded with 128 bits of OS entropy
        self.running: _Pass | _Replay
        """The pass or replay that the layers report to. It exists only during a call."""
        self._use_barrier, self._pauses = True, Pauses()
        self._disputes: frozenset[frozenset[int]] = frozenset()
        self._silent: set[int] = set()
        """The ranks that have withheld a draft, which would cost a timeout in every window."""
        self.excluded: dict[int, str] = {}
        self._intercept_layers()

    def _intercept_layers(self) -> None:
        """Route every layer that has parameters through the running pass.

        The layers refer to this object weakly. A reference cycle would keep its shards in memory
        until the next full garbage collection.
        """
        rank: Any = proxy(self)
        for name, layer in self._module.named_modules():
            if name in self._layers:
                layer.forward = partial(_forward_sharded, rank, self._layers[name])
                follow_shard_width(self._module, name, self._layers[name].kind)
            elif isinstance(layer, StoredLinear):  # its block cannot be sharded
                layer.hold()
                layer.forward = partial(_forward_unsharded, rank, layer.forward)  # type: ignore[method-assign]
            elif next(layer.parameters(), None) is not None and not [*layer.children()]:
                layer.forward = partial(_forward_unsharded, rank, layer.forward)

    @torch.no_grad()
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Return the model's verified output. Raises as ``Parallel.forward`` does."""
        cache, kwargs = kv_cache.split_cache(self._module, self._cache_argument, args, kwargs)
        if any(version_of(weight) != version for weight, version in self._weights):
            raise PreconditionError(
                "the model's weights have changed since it was sharded",
                hint="call parallelize again",
                code="weights-changed",
            )
        by_default = getattr(getattr(self._module, "config", None), "output_attentions", False)
        if self._heads > 1 and (kwargs.get("output_attentions") or by_default):
            raise PreconditionError(
                "output_attentions is set, but a rank has the attention weights of only its heads",
                hint="leave it out, or call the unsharded model",
                code="heads-not-independent",
            )
        if self._checked and _has_low_precision():
            raise PreconditionError(
                "verification needs full float32 matmul precision",
                hint='call torch.set_float32_matmul_precision("highest")',
                code="low-matmul-precision",
            )
        while len(self.excluded) <= self._f:
            try:
                verified = self._attempt(partial(self._forward, args, kwargs, cache))
            except _RanksMissing:
                continue
            finally:
                vars(self).pop("running", None)  # frees the pass's recorded tensors
            if verified is not None:
                output, record = verified
                self._compare_with_unsharded(output, args, kwargs, cache)
                record.extend(cache)
                return output
        raise HaltError(
            f"more than {self._f} of {self._peers.size} peers failed: {self.excluded}",
            code="too-many-faults",
        )

    def weight_bytes(self) -> int:
        """Return the memory of this rank's shards and secret vectors."""
        held = [(*layer.parts.values(), *layer.checks.values()) for layer in self._layers.values()]
        values = tree_leaves([vars(item) for group in held for item in group])
        return sum(value.nbytes for value in values if isinstance(value, Tensor))

    def agree_on_seed(self) -> int:
        """Return a seed that depends on the global generators of all ranks."""
        rows, _ = self._peers.gather({"seed": torch.randint(2**62, (1,))})
        return sum(int(row["seed"]) for row in rows.values()) % 2**62

    @property
    def drafting_rank(self) -> int:
        """The rank that drafts tokens for ``generate``."""
        return min({*range(self._peers.size)} - self.excluded.keys() - self._silent, default=0)

    def share_draft(self, draft: Callable[[], Tensor], nothing: Tensor) -> Tensor:
        """Return the drafting rank's result, or ``nothing``, which has that shape and dtype."""
        is_drafting = self._peers.rank == self.drafting_rank
        rows, _ = self._peers.gather({"draft": draft() if is_drafting else nothing})
        if self.drafting_rank in rows:
            return rows[self.drafting_rank]["draft"]
        self._silent.add(self.drafting_rank)
        return nothing

    def _forward(self, args: Any, kwargs: Any, cache: Any) -> Any:
        """Run the model for the running pass or replay, without modifying ``cache``."""
        if cache is None:
            return self._module(*args, **kwargs)
        view = kv_cache.head_view(cache, self._heads, self.running.store)
        output = self._module(*args, **kwargs, **{self._cache_argument: view})
        return tree_map(lambda x: cache if x is view else x, output, is_leaf=lambda x: x is view)

    def _attempt(self, forward: Callable[[], Any]) -> tuple[Any, _Pass] | None:
        """Run and verify one pass. Return its output and record, or None if it was incorrect."""
        live = tuple(rank for rank in range(self._peers.size) if rank not in self.excluded)
        sharding = Sharding(live, self._heads, self._f, self._disputes)
        heads, gather = sharding.heads_of(self._peers.rank), partial(self._gather, live)
        if self._checked:
            self._peers.hide()  # the previous pass has been checked
        direct = DirectPass(self._peers, sharding, gather, self._pauses)
        record = _Pass(sharding, heads, self._peers, gather, direct.exchange, self._checked)
        self.running = record
        output, failure = None, None
        try:
            with suppress(ExchangeFailed):
                output = call_user_code(forward)
        except UserCodeError as error:  # an incorrect shard may be the cause, so verify first
            failure = error.__cause__
        self._peers.offer()
        if not direct.confirm():
            return None
        if self._checked and record.segments and not self._verify(record, forward):
            return None
        if failure is not None:
            raise failure
        return output, record

    def _gather(self, live: tuple[int, ...], pieces: NamedTensors) -> dict[int, NamedTensors]:
        rows, reasons = self._peers.gather(pieces)
        if missing := {rank: reasons[rank] for rank in live if rank not in rows}:
            self._exclude(missing)
            raise _RanksMissing(str(missing))
        return rows

    def _exclude(self, peers: Mapping[int, str]) -> None:
        self.excluded.update(peers)
        for layer in self._layers.values():
            layer.parts.clear()
            layer.checks.clear()

    def _verify(self, record: _Pass, forward: Callable[[], Any]) -> bool:
        """Run steps 2 to 4 of the protocol. Return whether no author was found guilty."""
        sharding, live = record.sharding, set(record.sharding.live)
        verdict = self._verdict(record, forward)
        if self._use_barrier and self._peers.content(verdict, record.activation_bytes()) >= live:
            return True
        rows = record.gather({"verdict": verdict})
        claims = {
            rank: {author: int(rows[rank]["verdict"][author]) for author in authors}
            for rank in sharding.live
            if (authors := sharding.checked_by(rank))
        }
        suspects = {a for claim in claims.values() for a in claim if claim[a] != RIGHT}
        if not suspects:
            self._use_barrier = False  # a rank delayed it for no reason, and could do so again
            return True
        mismatched = record.gather_activations()
        is_correct = partial(self._replay, record, forward, _recompute, kv_cache.CONFIRMED)
        finding = torch.zeros(self._peers.size, dtype=torch.uint8)
        for author in sorted(suspects):
            finding[author] = author in mismatched or not is_correct(author)
        findings = record.gather({"finding": finding})
        votes = [findings[rank]["finding"] == 1 for rank in live]
        guilty = {author for author in suspects if sum(int(row[author]) for row in votes) > self._f}
        self._exclude_faulty(claims, guilty)
        return not guilty

    def _replay(
        self,
        record: _Pass,
        forward: Callable[[], Any],
        check: _ProductCheck,
        cache_tolerance: float,
        *authors: int,
    ) -> bool:
        """Replay the pass for the heads of ``authors``; return whether their products pass."""
        steps, tolerance = record.recorded_steps(), 0.0 if self.exact else cache_tolerance
        self.running = replay = _Replay(authors, record.sharding, steps, check, tolerance)
        try:
            with suppress(_ReplayEnded):
                call_user_code(forward)
        except _WrongProduct:
            return False
        except UserCodeError:
            # Inside a segment, these authors' values caused it. Otherwise the pass failed too.
            return replay.segment is None
        return True

    def _verdict(self, record: _Pass, forward: Callable[[], Any]) -> Tensor:
        """Return this rank's verdict on each rank: RIGHT, WRONG or MISSING."""
        is_correct = partial(self._replay, record, forward, self._freivalds, kv_cache.SUSPICIOUS)
        missing = record.fetch_activations()
        authors = [a for a in record.sharding.checked_by(self._peers.rank) if a not in missing]
        verdict = torch.full((self._peers.size,), RIGHT, dtype=torch.uint8)
        verdict[sorted(missing)] = MISSING
        # One replay checks all authors. Only if it fails is each replayed on its own.
        if authors and not is_correct(*authors):
            verdict[[author for author in authors if not is_correct(author)] or authors] = WRONG
        return verdict

    def _exclude_faulty(self, claims: dict[int, dict[int, int]], guilty: set[int]) -> None:
        """Exclude guilty authors, false accusers, and ranks with more than f disputes."""
        reasons = dict.fromkeys(guilty, WRONG_PART)
        for rank, verdicts in claims.items():
            if WRONG in verdicts.values() and not guilty & {*verdicts}:
                reasons.setdefault(rank, FALSE_ACCUSATION)
            unproven = {author for author in verdicts if verdicts[author] not in (RIGHT, WRONG)}
            self._disputes |= {frozenset((rank, author)) for author in unproven - guilty}
        for rank in range(self._peers.size):
            if sum(rank in pair for pair in self._disputes) > self._f:
                reasons.setdefault(rank, "is in dispute with more than f peers")
        if new := {rank: reason for rank, reason in reasons.items() if rank not in self.excluded}:
            self._exclude(new)

    def _freivalds(
        self,
        layers: Sequence[ShardedLayer],
        heads: tuple[int, ...],
        x: Tensor,
        ys: Sequence[Tensor],
    ) -> bool:
        """Test products with this rank's secret vectors. A ``_ProductCheck``."""
        first, *others = layers
        y = torch.cat([*ys], -1) if others else ys[0]
        return not bool(first.check(heads, self._secret, others).suspicious(x, y).any())

    def _compare_with_unsharded(self, output: Any, args: Any, kwargs: Any, cache: Any) -> None:
        """On the first call, check that sharding has not changed the model's output."""
        if self._is_compared:
            return
        forked = {} if cache is None else {self._cache_argument: kv_cache.fork(cache)}
        reference = tree_leaves(self.unsharded(*args, **kwargs, **forked))
        for expected, actual in zip(reference, tree_leaves(output), strict=True):
            if not isinstance(expected, Tensor) or not expected.numel():
                continue
            expected = expected.cpu().double()
            tolerance = SAME_MODEL * float(expected.nan_to_num().abs().max())
            same = expected.shape == actual.shape and torch.allclose(
                actual.cpu().double(), expected, rtol=0.0, atol=tolerance, equal_nan=True
            )
            if not same:
                raise PreconditionError(
                    f"sharding by heads changes the output of {type(self._module).__name__}",
                    hint="between a column layer and the next row layer, heads must not interact",
                    code="heads-not-independent",
                )
        self._is_compared = True


def _has_low_precision() -> bool:
    return "cuda.matmul" in tf32_operators() or torch.get_float32_matmul_precision() != "highest"


def _forward_sharded(rank: TensorParallelRank, layer: ShardedLayer, x: Tensor) -> Tensor:
    return (rank.running.column if isinstance(layer.kind, Column) else rank.running.row)(layer, x)


def _forward_unsharded(rank: TensorParallelRank, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    return rank.running.unsharded(forward, *args, **kwargs)


def _recompute(
    layers: Sequence[ShardedLayer], heads: tuple[int, ...], x: Tensor, ys: Sequence[Tensor]
) -> bool:
    """Test products by computing them again. A ``_ProductCheck``."""
    return all(layer.shard(heads).is_product(x, y) for layer, y in zip(layers, ys, strict=True))
