"""Keep a member's ranks in step when a forward pass raises on only some of them.

The others would wait forever in FSDP2's next all-gather, or in a collective of the loss. So before
each one, the ranks ask each other whether any has failed. This does not cover the collectives of
tensor parallelism, whose ranks have the same inputs and so usually fail together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import _disable_current_modes

from torchbft.pytorch.operator_hooks import before_each_operator
from torchbft.pytorch.sharding.job_checks import param_groups
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.dtensors import fsdp_modules


class _Aborted(BaseException):
    """Another rank has failed. It is not an ``Exception``, which the user's code might catch."""


@contextmanager
def aborting_together(
    model: nn.Module, ranks: Ranks, on_collective: Callable[[], None] | None = None
) -> Iterator[None]:
    """Run forward passes without gradients, and stop them on all ranks if one raises. Collective.

    On the other ranks the body then ends early without an error, so follow this with
    ``Ranks.together`` or a gather. The model remains usable.

    With ``on_collective``, the body's own collectives are covered too, and it is called before
    each. That is slower, and runs a compiled model eagerly.
    """
    modules = fsdp_modules(model)
    if not modules and on_collective is None:
        yield
        return

    def check(*_: object) -> None:
        with _disable_current_modes():
            if ranks.any([False, True])[0]:
                raise _Aborted

    def check_collective(operator: Any, _: object) -> None:
        is_unshard = bool(modules) and operator._opname == "_allgather_base_"
        if on_collective and operator.namespace == "c10d" and not is_unshard:
            on_collective()
            check()

    has_failed = True
    with ExitStack() as hooks:
        for module in modules:
            hook = torch.compiler.disable(check)  # type: ignore[no-untyped-call]
            hooks.enter_context(module.register_forward_pre_hook(hook, prepend=True))
        try:
            with before_each_operator(check_collective) if on_collective else nullcontext():
                yield
            has_failed, is_running = False, True
            while is_running and not has_failed:
                has_failed, is_running = ranks.any([False, False])
        except _Aborted:
            pass
        except Exception:
            ranks.any([True, False])
            raise
        finally:
            if has_failed:
                _reset(modules)


def _reset(modules: Sequence[Any]) -> None:
    """Make FSDP2 forget an unfinished forward pass.

    It would otherwise keep stale whole parameters, and prefetch in an order that differs between
    the ranks. Only recent versions have ``reset_iter_state``, which also drops pending gradients.
    """
    for module in modules:
        state = module._get_fsdp_state()
        idle = type(state._training_state).IDLE
        state._training_state, state._state_ctx.iter_forward_root = idle, None
        state._modules_to_run_forward.clear()
        getattr(state._comm_ctx, "post_forward_order", []).clear()
        for group in param_groups(state):
            group._training_state = idle
            group._post_forward_indices.clear()
            group.wait_for_unshard()  # a prefetch
            group.reshard()
