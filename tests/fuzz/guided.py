"""Fuzz one decoder of peer data, and its consumer, with coverage guidance. CI does not run this.

    pip install atheris
    PYTHONPATH=tests/support python tests/fuzz/guided.py TARGET -max_total_time=60

Without arguments it lists the targets. The arguments after the target go to libFuzzer. The corpus
and the failing inputs are kept in build/fuzz/TARGET. Pass a failing input's path to replay it.
"""

from __future__ import annotations

import logging
import random
import sys
from pathlib import Path

import atheris

from fuzz_input import Choices

with atheris.instrument_imports(include=["torchbft"]):
    import test_fuzz_gossip as gossip

    from fuzz_targets import INPUT_BYTES, TARGETS

GOSSIP = {
    "gossip": gossip.test_no_message_makes_a_member_raise_or_stall,
    "mixing": gossip.test_a_payload_is_rejected_or_mixes_to_a_finite_model,
}
CHECKS = {
    **{name: lambda data, one=one: one(Choices(data)) for name, one in TARGETS.items()},
    **{name: test.hypothesis.fuzz_one_input for name, test in GOSSIP.items()},
}


def main(name: str, *options: str) -> None:
    corpus = Path("build/fuzz", name, "corpus")
    corpus.mkdir(parents=True, exist_ok=True)
    size = INPUT_BYTES * (1 if name in TARGETS else 16)  # hypothesis discards many bytes
    for seed in range(8):
        (corpus / f"seed-{seed}").write_bytes(random.Random(seed).randbytes(size))
    inputs = [] if any(not option.startswith("-") for option in options) else [str(corpus)]
    logging.disable(logging.WARNING)
    arguments = [sys.argv[0], f"-artifact_prefix={corpus.parent}/", *inputs, *options]
    atheris.Setup(arguments, CHECKS[name])
    atheris.Fuzz()


if __name__ == "__main__":
    if not sys.argv[1:] or sys.argv[1] not in CHECKS:
        sys.exit(f"{__doc__}\nTargets: {', '.join(CHECKS)}")
    main(*sys.argv[1:])
