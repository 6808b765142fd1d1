"""A quick digest of a dataset's content, with which members notice that their datasets differ.

A difference stops a member, so it errs towards calling datasets equal: it reads a fixed subset of
the samples, and leaves out whatever is random, local to a machine or of an unknown type. The exact
digest that a run file can pin is ``data.dataset_digest``.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import os
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn

from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import INPUT_ERRORS
from torchbft.pytorch.data import MapStyle
from torchbft.pytorch.randomness import RoundRandomness

MAX_SAMPLES = 4096
"""Samples that are compared, evenly spaced. A smaller dataset is compared in full."""

LARGE_SAMPLE_BYTES, MAX_LARGE_SAMPLES = 1 << 14, 256
"""Larger samples, such as photos, are slow to decode, so fewer of them are compared."""

REREADS = 256
"""Reads that are repeated under another seed to find the fields that are random."""

MAX_SECONDS = 10.0
"""A dataset that takes longer to read is not compared."""

_SCALARS = (bool, int, float, str, bytes)

_log = logging.getLogger(__name__)


def content_digest(dataset: MapStyle) -> bytes | None:
    """Return 32 bytes, or None with a warning if the dataset is too slow or fails to read.

    The global random generators are left as they were.
    """
    randomness = RoundRandomness(nn.Module())
    try:
        return _digest(dataset, randomness, time.monotonic() + MAX_SECONDS)
    except (*INPUT_ERRORS, OSError) as error:
        _log.warning(
            "the dataset is not compared with the other members' (%s: %s)",
            type(error).__name__, error,
        )  # fmt: skip
        return None
    finally:
        randomness.restore()


def _digest(dataset: MapStyle, randomness: RoundRandomness, deadline: float) -> bytes:
    def read(index: int) -> dict[str, bytes]:
        if time.monotonic() > deadline:
            raise TimeoutError(f"reading samples took more than {MAX_SECONDS:.0f} s")
        return {name: content_hash(value) for name, value in _fields(dataset[index])}

    randomness.seed(b"content", "read", 0)
    total = len(dataset)
    first = dataset[0]
    if _is_opaque(first):
        raise TypeError(f"the content of a {type(first).__name__} is unknown; give it a to_dict()")
    large = sum(map(len, _chunks(first))) > LARGE_SAMPLE_BYTES
    count = min(total, MAX_LARGE_SAMPLES if large else MAX_SAMPLES)
    indices = [place * (total - 1) // max(count - 1, 1) for place in range(count)]
    samples = {index: read(index) for index in indices}

    randomness.seed(b"content", "read", 1)
    random_fields: set[str] = set()
    for index in itertools.islice(itertools.cycle(indices[:: max(count // REREADS, 1)]), REREADS):
        random_fields |= {name for name, _ in read(index).items() ^ samples[index].items()}

    columns: dict[str, list[bytes]] = defaultdict(list)
    for sample in samples.values():
        for name in sample.keys() - random_fields:
            columns[name].append(sample[name])
    parts = (blake3(b"".join(columns[name])).digest() for name in sorted(columns))
    return blake3_digest("data/content", total.to_bytes(8, "big"), *parts)


def _fields(sample: Any) -> list[tuple[str, Any]]:
    """Split a sample into its top-level parts, such as image and label."""
    if dataclasses.is_dataclass(sample):
        return [(field.name, getattr(sample, field.name)) for field in dataclasses.fields(sample)]
    if _has_dict(sample):
        return _fields(sample.to_dict())
    if isinstance(sample, Mapping):
        named = [(str(key), part) for key, part in sample.items() if isinstance(key, _SCALARS)]
        return sorted(named, key=lambda pair: pair[0])
    if isinstance(sample, tuple) or (isinstance(sample, list) and not _is_numbers(sample)):
        return [(str(place), part) for place, part in enumerate(sample)]
    return [("", sample)]


def _has_dict(value: object) -> bool:
    return not isinstance(value, Mapping) and callable(getattr(type(value), "to_dict", None))


def _is_opaque(sample: object) -> bool:
    return not isinstance(sample, str | os.PathLike) and next(_chunks(sample), None) is None


def _is_numbers(value: object) -> bool:
    return isinstance(value, list) and {*map(type, value)} <= {bool, int, float}


def content_hash(value: object) -> bytes:
    """Return a digest of what is known to be content in a value."""
    hasher = blake3()
    for chunk in _chunks(value):
        hasher.update(len(chunk).to_bytes(8, "big"))
        hasher.update(chunk)
    return hasher.digest()


def _chunks(value: Any) -> Iterator[bytes]:
    """Serialise what is known to be content. Anything else yields nothing."""
    if isinstance(value, Tensor):
        if value.layout == torch.strided and not (value.is_nested or value.is_quantized):
            flat = value.detach().cpu().reshape(-1).clone(memory_format=torch.contiguous_format)
            yield flat.view(torch.uint8).numpy().tobytes()
    elif isinstance(value, np.ndarray | np.generic):
        yield from [value.tobytes()] if value.dtype.kind in "biufc" else _chunks(value.tolist())
    elif isinstance(value, str):
        if not os.path.isabs(value):  # a path depends on the machine
            yield value.encode(errors="replace")
    elif isinstance(value, bytes):
        yield value
    elif isinstance(value, bool | int | float) or _is_numbers(value):
        yield repr(value).encode()
    elif hasattr(value, "__array_interface__"):  # a PIL image
        yield from _chunks(np.asarray(value))
    elif (
        isinstance(value, Mapping | tuple | list)
        or dataclasses.is_dataclass(value)
        or _has_dict(value)
    ):
        for name, part in _fields(value):
            yield name.encode(errors="replace")
            yield from _chunks(part)
