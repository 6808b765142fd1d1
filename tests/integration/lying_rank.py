"""Runs a script as a rank that lies: ``python lying_rank.py SCRIPT ARGUMENTS``.

To the first sums of gradients it contributes -10 times its tensor. Afterwards its own gradients are
honest, and of its slices of the result it says -10 times the truth.
"""

import runpy
import sys
from typing import Any

from torchbft.distributed.host import CollectiveHost
from torchbft.distributed.process_group import ProcessGroupBFT
from torchbft.protocols.allreduce import reduction
from torchbft.protocols.allreduce.state import WindowKind

FALSE_VALUES = 20
"""Sums to which it contributes wrong values."""

script, *arguments = sys.argv[1:]
honest_call, honest_work = ProcessGroupBFT.call, reduction.compute_slice
sums = 0


def call(group: ProcessGroupBFT, spec: Any, tensor: Any, *more: Any, **named: Any) -> Any:
    global sums
    sums += spec.op in ("sum", "mean")
    lies = spec.op in ("sum", "mean") and sums <= FALSE_VALUES
    return honest_call(group, spec, tensor * -10 if lies else tensor, *more, **named)


def work(spec: Any, order: Any, rows: Any, members: int) -> Any:
    found = honest_work(spec, order, rows, members)
    return found * -10 if sums > FALSE_VALUES and order.kind is WindowKind.RESULT else found


ProcessGroupBFT.call = call  # type: ignore[method-assign]
CollectiveHost.__init__.__kwdefaults__["reduce"] = work
sys.argv = [script, *arguments]
runpy.run_path(script, run_name="__main__")
