"""The data of one member's process: which samples it reads in a round, and how."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from torch.utils.data import DataLoader, IterableDataset

from torchbft.primitives.configuration import is_accepted
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.fingerprints import DATASET
from torchbft.pytorch.data import (
    Batch,
    Feed,
    MapStyle,
    check_dataset,
    is_map_style,
    own_positions,
    part_of,
    private_seed,
)
from torchbft.pytorch.loading.content_digest import content_digest, content_hash
from torchbft.pytorch.loading.prefetch import tensors_in
from torchbft.pytorch.loading.streams import (
    Passes,
    SampleShare,
    fail_when_exhausted,
    is_loader,
    share_of,
)
from torchbft.pytorch.loading.workers import ReadOptions, RoundLoader
from torchbft.pytorch.randomness import seed_all
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.round.cycle import RoundCycle
from torchbft.pytorch.round.script.privacy import random_samplers, sampling_error
from torchbft.pytorch.sharding.ranks import Ranks

COMPARED_SAMPLES = 4
"""How many of their first samples the ranks compare, to see whether a stream is already split."""

RoundReader = Callable[[], Iterator[Batch]]
"""Returns the batches of the open round."""


class MemberData:
    """Validates a train set against the run, and reads each round's part of it.

    ``share`` is (rank, world size) of this process within the member.

    Attributes:
        read_seed: If set, it returns the seed with which each batch of the open round is read.
        ranks: The member's processes.
        preview: If the train set is a stream, returns its first batches without using them up.
    """

    read_seed: Callable[[int], int] | None = None
    ranks = Ranks()
    preview: Callable[[int], list[Batch]] | None = None

    def __init__(
        self,
        run: RunSpec,
        cycle: RoundCycle,
        notices: Notices,
        *,
        peer: str,
        share: tuple[int, int],
    ) -> None:
        self._run, self._cycle, self._notices = run, cycle, notices
        self._peer, self._share = peer, share
        self._private = run.data.mode == "private"
        self._batch_size = run.training.batch_size // share[1]

    def reader(
        self,
        source: MapStyle | Iterable[Any],
        batch_size: int | None,
        options: ReadOptions,
    ) -> RoundReader:
        """Validate the arguments of ``Swarm.batches``, and return a reader for each round."""
        workers = options.workers
        agreed = self._run.training.batch_size
        if batch_size not in (None, agreed):
            raise ConfigError(
                f"batch_size must be the run's, {agreed}, got {batch_size}",
                where="swarm.batches",
                hint="omit it; for a new run, set it with torchbft init --batch-size",
                code="batch-size-mismatch",
            )
        if not isinstance(workers, int) or workers < 0:
            raise ConfigError(
                f"num_workers must be an integer of at least 0, got {workers!r}",
                where="swarm.batches",
                hint="0 reads the data in this process",
                code="bad-num-workers",
            )
        is_stream = options.batched or (isinstance(source, Iterable) and not is_map_style(source))
        if self._private and is_stream:
            stream = self._stream(source, options)
            return lambda: stream
        if options.batched or options.sharded:
            raise MisuseError(
                "batched and sharded describe a stream of private data, but this is read by index",
                where="swarm.batches",
                hint="omit them; the ranks get their own indices of a map-style dataset",
                code="loader-options-ignored",
            )
        feed = self.feed(cast(MapStyle, source), options.collate)
        loader = RoundLoader(source, options)

        def read() -> Iterator[Batch]:
            positions = self.positions(feed.samples)
            if self.read_seed is not None and not workers:
                return _seeded(feed, positions, self.read_seed)
            if not (workers or options.pin_memory):
                return feed.batches(positions)
            self._cycle.seed("loader")
            batches = loader.read(feed.index_batches(positions), self.read_seed)
            self._cycle.seed("train")
            return batches

        return read

    def feed(self, dataset: MapStyle, collate: Callable[[list[Any]], Batch] | None = None) -> Feed:
        """Check a map-style dataset and, where the run file pins no digest, announce its own."""
        feed = Feed(dataset, self._batch_size, collate, peer=self._peer)
        self.check_sampling(dataset)
        if self._private:
            return feed
        data = self._run.data
        check_dataset(dataset, samples=data.samples, digest=data.digest)
        if not data.digest:
            self.announce(dataset)
        return feed

    def announce(self, dataset: MapStyle) -> None:
        """Have the members compare a dataset that the run file calls shared."""
        is_compared = self._run.format.compares_digests and not is_accepted(DATASET)
        if is_compared and self._share[0] == 0 and (digest := content_digest(dataset)):
            self._cycle.node.link.announce_data(digest)

    def check_sampling(self, source: object) -> None:
        """Make a private member's sampling secret. Raises MisuseError if it is not Poisson.

        A wrapper such as ``tqdm`` hides its loader, so it is checked when the round ends.
        """
        if (secrets := self._cycle.script.secrets) is None:
            return
        if samplers := random_samplers(source):
            secrets.include(samplers)
        elif hasattr(source, "batch_sampler") or hasattr(source, "__getitem__"):
            raise sampling_error()

    def positions(self, samples: int) -> Sequence[int]:
        """Return this process's sample indices in the open round."""
        start = self._cycle.start
        assert start is not None
        positions = start.positions
        if positions is None or self._private:
            seed = private_seed(self._run, self._peer)
            count = self._cycle.position.round_batches * self._run.training.batch_size
            positions = own_positions(samples, start.round, count, seed, start.offset)
        return part_of(positions, self._run.training.batch_size, *self._share)

    def keep_position(self, passes: Passes, source: object, *, is_visible: bool = True) -> None:
        """Save the position in a source with each round, or else warn after a restart.

        ``is_visible`` is False if only worker processes know that position.
        """
        script = self._cycle.script
        self.check_sampling(source)
        if passes.has_position and is_visible:
            script.keep_data(passes, source)
        elif 0 < self._cycle.position.round < self._run.training.rounds and not script.is_private:
            self._notices.once(
                "the position in this loader or stream is not saved, so it starts a new pass. To"
                " keep it, use one with state_dict, such as torchdata's StatefulDataLoader"
            )

    def _stream(self, source: Any, options: ReadOptions) -> Iterator[Batch]:
        """Return endless batches. Nothing is read before the first is taken."""
        is_batched = is_loader(source) if options.batched is None else options.batched
        if is_batched and replace(options, batched=None, sharded=None) != ReadOptions():
            raise MisuseError(
                "collate_fn, num_workers, worker_init_fn and pin_memory do not apply to a"
                f" {type(source).__name__}",
                where="swarm.batches",
                hint="set them on the loader itself, or pass batched=False if it yields samples",
                code="loader-options-ignored",
            )
        own_size = getattr(source, "batch_size", None) if is_batched else None
        if own_size not in (None, self._batch_size):
            self._notices.once(
                f"the loader's batch_size is {own_size}, but the run file's is {self._batch_size}"
                " per process; this member trains with the loader's"
            )
        passes = Passes.of(source, self._cycle.position.round)
        self.keep_position(passes, source, is_visible=not options.workers)
        read = partial(self._collated, passes, source, options)
        if is_batched:
            read = partial(self._own_batches, passes, options)
        self.preview = partial(passes.preview, read)
        return fail_when_exhausted(read())

    def _own_batches(self, passes: Passes, options: ReadOptions) -> Iterator[Batch]:
        batches = iter(passes)
        if options.sharded is None and self._has_other_ranks():
            first = [*itertools.islice(batches, 1)]
            batches = itertools.chain(first, batches)
            if not self._differs_between_ranks(first):
                self._notices.once(
                    "all ranks begin with the same batch, so they may all train on the same data;"
                    " give the loader a DistributedSampler, or pass sharded=False to split it"
                )
        yield from share_of(batches, *self._share) if options.sharded is False else batches

    def _collated(self, passes: Passes, source: object, options: ReadOptions) -> Iterator[Batch]:
        samples: Iterable[Any] = passes
        is_sharded = options.sharded
        if is_sharded is None and self._has_other_ranks():
            # With equal random numbers, only a split makes the ranks' samples differ.
            self._cycle.seed("compare", is_shared=True)
            rest = iter(passes)
            first = [*itertools.islice(rest, min(COMPARED_SAMPLES, self._batch_size))]
            self._cycle.seed("train")
            is_sharded = self._differs_between_ranks(first)
            samples = passes if options.workers else itertools.chain(first, rest)
        splits_workers = not isinstance(source, IterableDataset)
        share = (0, 1) if is_sharded else self._share
        own = SampleShare(samples, share, splits_workers=splits_workers)
        batches = iter(DataLoader(own, self._batch_size, **options.loader_arguments()))
        for batch in itertools.islice(batches, 1):
            if options.batched is None and options.collate is None:
                self._check_unbatched(batch)
            yield batch
        yield from batches

    def _check_unbatched(self, batch: Batch) -> None:
        size = self._batch_size
        shapes = [tuple(tensor.shape) for tensor in tensors_in(batch)]
        if size > 1 and len(shapes) > 1 and all(shape[:2] == (size, size) for shape in shapes):
            self._notices.once(
                f"the source's items look like batches of {size}, and are batched again into"
                f" {shapes[0]}; pass batched=True to use them as they are, or batched=False"
            )

    def _has_other_ranks(self) -> bool:
        return self._share[1] > 1 and self.ranks.size > 1

    def _differs_between_ranks(self, items: list[Any]) -> bool:
        return len(set(self.ranks.gather(content_hash(items)))) > 1


def _seeded(feed: Feed, positions: Sequence[int], seed: Callable[[int], int]) -> Iterator[Batch]:
    for number, indices in enumerate(feed.index_batches(positions)):
        seed_all(seed(number))
        yield from feed.batches(indices)
