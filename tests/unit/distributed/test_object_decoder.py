"""The decoder of pickled objects, against ``pickle`` itself and against hostile streams."""

import argparse
import collections
import dataclasses
import datetime
import os
import pickle
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from checks import raises
from torchbft.distributed.object_decoder import decode_object
from torchbft.primitives.errors import DecodeError

MATRIX = torch.arange(12.0).view(3, 4)
VALUES = [
    [None, True, False, -1, 300, 2**70, 0.5, 2j, "é" * 300, b"b", bytearray(b"a"), ()],
    {(1, "a"): {1, 2}, frozenset({3}): range(4), "slice": slice(1, None), "long": [0] * 2500},
    [collections.Counter("aab"), collections.defaultdict(list, a=[1]), argparse.Namespace(a=1)],
    [Path("a/b"), datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC), datetime.timedelta(1)],
    [np.arange(6).reshape(2, 3), np.asfortranarray(np.eye(2, 3)), np.float32(2), np.array(["ab"])],
    [MATRIX, MATRIX.t()[1:], MATRIX.bfloat16(), MATRIX > 3, torch.zeros(0), (MATRIX * 1j).conj()],
    [MATRIX.to(torch.uint16), torch.nn.Parameter(MATRIX), torch.ones(1, requires_grad=True)],
    [torch.int8, torch.Size([1, 2]), torch.device("cpu"), torch.strided, KeyError("a")],
    torch.nn.BatchNorm1d(2).state_dict(),
]


@dataclasses.dataclass
class Config:
    steps: int


class Calls:
    """Pickles as a call of any function."""

    def __init__(self, *reduced: Any) -> None:
        self.reduced = reduced

    def __reduce__(self) -> Any:
        return self.reduced


@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
def test_data_decodes_to_what_was_pickled(value: Any, protocol: int) -> None:
    assert repr(decode_object(pickle.dumps(value, protocol))) == repr(value)


def test_shared_and_cyclic_references_are_kept() -> None:
    cycle: list[Any] = []
    cycle += [cycle, MATRIX, MATRIX]
    found = decode_object(pickle.dumps(cycle))
    assert found[0] is found
    assert found[1] is found[2]


@pytest.mark.parametrize("hidden_in_storage", [False, True])
def test_no_function_is_called(tmp_path: Path, hidden_in_storage: bool) -> None:
    marker = tmp_path / "ran"
    data = pickle.dumps(Calls(os.mkdir, (str(marker),)))
    if hidden_in_storage:  # torch unpickles a tensor's storage in a second pass
        data = pickle.dumps(Calls(torch.storage._load_from_bytes, (data,)))
    with raises(DecodeError, "untrusted-object"):
        decode_object(data)
    assert not marker.exists()
    with suppress(RuntimeError):
        pickle.loads(data)
    assert marker.exists(), "pickle does run it"


@pytest.mark.parametrize(
    "value", [Config(1), print, [float], {"a": (len,)}, np.array([None]), Calls(SystemExit, ())]
)
def test_other_names_are_rejected(value: Any) -> None:
    with raises(DecodeError, "untrusted-object"):
        decode_object(pickle.dumps(value))


def test_a_trusted_class_is_built_but_cannot_be_modified() -> None:
    assert decode_object(pickle.dumps([Config(3)]), [Config]) == [Config(3)]
    state = pickle.dumps((None, {"steps": 1}), 2)[2:]
    with raises(DecodeError, "malformed-object"):
        decode_object(pickle.dumps(Config, 2)[:-1] + state[:-1] + b"b.", [Config])
    assert not hasattr(Config, "steps")


def test_streams_that_expand_are_rejected() -> None:
    storage, blob = MATRIX._typed_storage(), b"x" * 10_000
    beyond = (storage, 0, (10**6,), (1,), False, collections.OrderedDict())
    doubling = b"".join(b"\x94h%c\x86" % level for level in range(100))
    for data in [
        pickle.dumps(Calls(bytearray, (10**12,))),
        pickle.dumps(Calls(torch._utils._rebuild_tensor_v2, beyond)),
        pickle.dumps([Calls(bytearray, (blob,)) for _ in range(1000)]),
        b"})" + doubling + b"Ns.",  # a key with 2**100 leaves
        b"})" + b"\x85" * 1000 + b"Ns.",
        b"\x8e" + (2**60).to_bytes(8, "little"),
        b"",
    ]:
        with raises(DecodeError, "malformed-object"):
            decode_object(data)


def test_corrupted_streams_raise_only_decode_errors() -> None:
    generator, rejected = random.Random(0), 0
    streams = [pickle.dumps(value) for value in VALUES[2:]]
    for _ in range(1000):
        data = bytearray(generator.choice(streams))
        data[generator.randrange(len(data))] = generator.randrange(256)
        try:
            decode_object(bytes(data))
        except DecodeError:
            rejected += 1
    assert 0 < rejected < 1000
