"""Payloads and rounds of mask and sparseloco match their frozen hashes and their specification.

A difference is a format change. Run as a script, this file prints the hashes as JSON.
"""

import hashlib
import json
import os
import struct
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from blake3 import blake3

from torchbft.tensors import aggregation
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import get_codec
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.outer import DILOCO
from torchbft.tensors.state import AgreedState

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "tensors"))
from tensor_cases import ATTACKERS, PEERS, model, numbers, update  # noqa: E402

CODECS = {
    "mask:parts=11,bits=2,keep=1.0,decay=1.0,dense=256": "norm_scaling+min_covariance",
    "mask:parts=3,bits=1,keep=0.5,decay=0.9,dense=0": "centred_clipping",
    "sparseloco:chunk=4096,k=64,bits=2,keep=0.0,decay=0.95,dense=256": "norm_clipping+mean",
    "sparseloco:chunk=100,k=7,bits=1,keep=0.0,decay=1.0,dense=0": "norm_clipping+mean",
}
FACTORS = {"zero": 0.0, "subnormal": 2.0**-126, "tiny": 2.0**-94, "huge": 2.0**126}


def start(rule="mean"):
    module = model()
    for tensor in module.state_dict().values():
        tensor.copy_(numbers(tensor.numel(), 1).abs().view(tensor.shape))
    return AgreedState.initial(module, rule=aggregation.get(rule), version=2)


def update_of(state, seed, omit=()):
    layout = state.layout.select(state.layout.specs.keys() - {*omit})
    values_D = numbers(layout.parameter_count, 10 + seed)
    return replace(
        update(state, seed),
        parameters_D=values_D * values_D.abs() if seed % 2 else values_D,
        layout=layout,
    )


def encoding(name):
    """Three payloads with error feedback, and the final residual."""
    state, residual, out = start(), None, b""
    for turn in range(3):
        payload, pending = get_codec(name).encode(update_of(state, turn), residual, turn=turn)
        residual, out = pending.settled(accepted=True), out + payload
    return out + bytes(tensor_view(residual.values_D))


def extremes(name):
    state = start()
    plain = update_of(state, 0)
    vectors = [plain.parameters_D * factor for factor in FACTORS.values()]
    vectors += [torch.full_like(plain.parameters_D, value) for value in (-0.3, 3.4e38)]
    updates = [replace(plain, parameters_D=values_D) for values_D in vectors]
    updates.append(update_of(state, 0, [spec.name for spec, _ in state.layout.group("parameter")]))
    return b"".join(get_codec(name).encode(each, turn=1)[0] for each in updates)


def advanced(name):
    """The root after three rounds. One member omits a tensor, and one sends the wrong part."""
    state, codec, rule = start(CODECS[name]), get_codec(name), aggregation.get(CODECS[name])
    for turn in range(3):
        readers = []
        for peer in range(PEERS):
            own = update_of(state, turn * PEERS + peer, ["0.bias"] if peer == 1 else [])
            payload, _ = codec.encode(own, turn=turn + (peer == 2))
            readers.append((f"p{peer}", codec.read(payload, state.layout)))
        ledger = LedgerFields(turn + 1, state.inner_step + 20, 0, 0, bytes(32), bytes(32))
        state, _ = advance(state, readers, rule=rule, f=ATTACKERS, outer=DILOCO, ledger=ledger)
    return state.root()


CASES = {
    f"{case.__name__}/{name}": partial(case, name)
    for case in (encoding, extremes, advanced)
    for name in CODECS
}


def digests():
    return {name: hashlib.sha256(case()).hexdigest() for name, case in CASES.items()}


def test_the_bytes_match_their_frozen_hashes():
    assert digests() == json.loads((HERE / "frozen.json").read_text())


@pytest.mark.slow
def test_the_bytes_are_the_same_without_simd_and_kernels():
    narrow = {
        "ATEN_CPU_CAPABILITY": "default",
        "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4 AVX512_ICL AVX512_SPR",
        "TORCHBFT_KERNELS": "off",
        "OMP_NUM_THREADS": "2",
    }
    printed = subprocess.check_output([sys.executable, __file__], env=os.environ | narrow)
    assert json.loads(printed) == json.loads((HERE / "frozen.json").read_text())


# A second decoder, which follows docs/protocol/compression.md and checks nothing.


def bits_of(data):
    return [byte >> bit & 1 for byte in data for bit in range(8)]


def rice(data, count, universe):
    shift = min(range(64), key=lambda r: count * r + (universe - count) // 2**r)
    bits, found = bits_of(data), [-1]
    quotients = "".join(map(str, bits[count * shift :])).split("1")
    for i in range(count):
        low = sum(bits[bit * count + i] << bit for bit in range(shift))
        found.append(found[-1] + 1 + low + (len(quotients[i]) << shift))
    return found[1:]


def mask_part(name, size, parts, part):
    message = b"\0\x15torchbft/1/codec/mask" + len(name).to_bytes(8, "big") + name.encode()
    stream = blake3(key=blake3(message).digest()).digest(size // parts)
    found = [j * parts + (byte + part) % parts for j, byte in enumerate(stream)]
    return [at for at in (*found, len(stream) * parts + part) if at < size]


def specified_values(payload, layout, dense):
    form, quantiser, _, parts, _, size, length = struct.unpack_from("<BBBIIQQ", payload, 5)
    section, groups = payload[48 : 48 + length], []
    if form == 2:
        part, section, dense = section[0], section[1:], max(dense, parts)
    else:
        count, code, outers = struct.unpack_from("<QQQ", section)
        selected, section = rice(section[24 : 24 + code], count, size), section[24 + code :]
    for spec, place in layout.group("parameter"):
        held = range(place.start, place.stop)
        if spec.size > dense and form == 2:
            held = [held[at] for at in mask_part(spec.name, spec.size, parts, part)]
        elif spec.size > dense:
            held = [at for at in selected if at in held]
        groups += [held[at : at + 256] for at in range(0, len(held), 256)]
    sent = [(at, number) for number, group in enumerate(groups) for at in group]
    end = 2 * len(groups) + (len(sent) + 7) // 8
    signs = bits_of(section[2 * len(groups) : end])
    outer = {i for i, bit in enumerate(bits_of(section[end:])) if bit}
    if form == 3:
        outer = set(rice(section[end:], outers, len(sent)))
    assert bool(outer) == (quantiser == 5)
    values = [0.0] * size
    for i, (at, number) in enumerate(sent):
        (scale,) = struct.unpack("<f", bytes(2) + section[2 * number : 2 * number + 2])
        values[at] = scale * (-1) ** signs[i] * (3 if i in outer else 1)
    return values


@pytest.mark.parametrize("name", CODECS)
def test_a_second_decoder_reads_the_same_values(name):
    state, codec = start(), get_codec(name)
    payload, _ = codec.encode(update_of(state, 1), turn=13)
    decoded = codec.decode(payload, state.layout).parameters_D
    assert decoded.tolist() == specified_values(payload, state.layout, codec.dense)


if __name__ == "__main__":
    print(json.dumps(digests(), indent=1))
