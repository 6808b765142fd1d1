"""Fuzz the decoders of ``mask`` and ``sparseloco`` with coverage guidance. CI does not run this.

    pip install atheris
    PYTHONPATH=tests/support python tests/fuzz/guided_lowbit.py build/corpus -max_total_time=120

The first argument is the corpus directory, and the others go to libFuzzer. The first byte of an
input selects the codec and the tensors, and whether the rest is a payload or only its parameter
section.
"""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import atheris
import torch

with atheris.instrument_imports(include=["torchbft.tensors.compression"]):
    import lowbit_payloads as payloads

CASES = list(itertools.product(payloads.NAMES, range(len(payloads.LAYOUTS)), (False, True)))


def check(data: bytes) -> None:
    name, index, is_section = CASES[int.from_bytes(data[:1]) % len(CASES)]
    layout, payload = payloads.LAYOUTS[index], data[1:]
    if is_section:
        update = payloads.update_of(torch.zeros(layout.parameter_count), layout)
        payload = payloads.framed(name, payload, update)
    if reader := payloads.read_checked(name, payload):
        payloads.check_influence(name, reader)


def write_seeds(corpus: Path) -> None:
    corpus.mkdir(parents=True, exist_ok=True)
    for number, (name, index, is_section) in enumerate(CASES):
        payload = payloads.valid_payload(name, index)
        body = payloads.section_of(payload, payloads.LAYOUTS[index]) if is_section else payload
        (corpus / f"seed-{number}").write_bytes(bytes([number]) + body)


if __name__ == "__main__":
    if not sys.argv[1:]:
        sys.exit(__doc__)
    write_seeds(Path(sys.argv[1]))
    atheris.Setup(sys.argv, check)
    atheris.Fuzz()
