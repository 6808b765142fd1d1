"""Run a script as a Byzantine rank: ``python byzantine_rank.py SCRIPT ARGUMENTS``.

In the first reductions it contributes -10 times its gradient. After that its gradients are honest,
but it takes every call to the ledger, and multiplies the slices that it reduces there by -10.
"""

import runpy
import sys
from typing import Any

from torchbft.distributed.allreduce import reduction
from torchbft.distributed.allreduce.state import GroupState, WindowKind
from torchbft.distributed.host import CollectiveHost
from torchbft.distributed.process_group import ProcessGroupBFT

POISONED_SUMS = 20
"""The number of reductions to which it contributes incorrect gradients."""

script, *arguments = sys.argv[1:]
honest_call, honest_work = ProcessGroupBFT.call, reduction.compute_slice
sums = 0


def call(group: ProcessGroupBFT, spec: Any, tensor: Any, *more: Any, **named: Any) -> Any:
    global sums
    sums += spec.op in ("sum", "mean")
    attacks = spec.op in ("sum", "mean") and sums <= POISONED_SUMS
    return honest_call(group, spec, tensor * -10 if attacks else tensor, *more, **named)


def work(spec: Any, order: Any, rows: Any, members: int) -> Any:
    found = honest_work(spec, order, rows, members)
    return found * -10 if sums > POISONED_SUMS and order.kind is WindowKind.RESULT else found


GroupState.may_be_unanimous = lambda state, number: sums <= POISONED_SUMS  # type: ignore[method-assign]
ProcessGroupBFT.call = call  # type: ignore[method-assign]
CollectiveHost.__init__.__kwdefaults__["reduce"] = work
sys.argv = [script, *arguments]
runpy.run_path(script, run_name="__main__")
