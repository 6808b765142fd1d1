"""What the operations of ``torch.distributed`` are built on: a group's options and its calls."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future as ThreadFuture
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, get_args

import torch.distributed as dist
from torch import Tensor

from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.peer import CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.host import CallResult
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.keys import SigningKey

RULE = "arc+nnm+trimmed_mean"
"""Default rule. The default of training runs rescales its inputs, which would distort a loss."""
CHECKS = 0.1
"""Default probability that an incorrect slice is detected in the robust mode."""

Mode = Literal["commitment", "robust", "strict"]


@dataclass(frozen=True)
class GroupOptions:
    """Options of the backend. Pass them as ``pg_options`` to ``init_process_group``.

    All ranks must use the same ``mode``, ``rule``, ``checks``, ``encrypt`` and ``publics``.

    Attributes:
        mode: How floats are summed and averaged. By default, DDP's gradients use ``"strict"`` and
            all other sums are exact, as on gloo. A mode that is set applies to both. ``"strict"``
            computes a robust aggregate, with f+1 ranks reducing each slice. ``"robust"`` has one
            rank reduce each slice, which sends less, but detects an incorrect slice only with
            probability ``checks``. ``"commitment"`` computes the exact sum of the finite tensors,
            including incorrect values.
        rule: The aggregation rule of the strict and robust modes.
        checks: In the robust mode, the probability that an incorrect slice is detected.
        encrypt: If False, the calls that go through the ledger send their tensors in plaintext.
        host: The address at which the other ranks reach this one; by default that of the interface
            that routes to the store's host.
        key: This rank's long-term identity key. Required if ``publics`` is set.
        publics: Every rank's 32-byte public key, in rank order. Ranks on several hosts need them,
            or any rank could impersonate others while the group forms. With them,
            ``init_process_group`` raises ``HaltError`` if one tries.
        trusted_globals: Classes and functions that the object collectives may call, in addition to
            those of plain data and tensors. A Byzantine rank chooses their arguments and state.

    Example:
        A group of one rank. Under ``torchrun``, omit ``store``, ``rank`` and ``world_size``.

        >>> import torch.distributed as dist
        >>> from torchbft.distributed.process_group import GroupOptions
        >>> options = GroupOptions(mode="robust", rule="median", checks=0.3)
        >>> dist.init_process_group(
        ...     "torchbft", pg_options=options, store=dist.HashStore(), rank=0, world_size=1
        ... )
        >>> dist.destroy_process_group()
    """

    mode: Mode | None = None
    rule: str = RULE
    checks: float = CHECKS
    encrypt: bool = True
    host: str = ""
    key: SigningKey | None = None
    publics: Sequence[bytes] = ()
    trusted_globals: Sequence[Callable[..., Any]] = ()

    _timeout = None  # a DeviceMesh reads this from any backend's options

    def __post_init__(self) -> None:
        if self.mode not in (None, *get_args(Mode)):
            what = f"must be None or one of {', '.join(get_args(Mode))}, got {self.mode!r}"
            raise PreconditionError(what, where="GroupOptions.mode", code="invalid-argument")


@dataclass(frozen=True)
class Result:
    """Which ranks contributed to a reduction.

    Attributes:
        ranks: The ranks whose tensors are in the result.
        excluded: The reason for each other rank.
        risk: The probability that an incorrectly reduced slice would have gone undetected.
    """

    ranks: tuple[int, ...]
    excluded: Mapping[int, str]
    risk: float

    def __str__(self) -> str:
        notes = [exclusion_note(*excluded) for excluded in sorted(self.excluded.items())]
        if self.risk:
            notes.append(f"an incorrect slice would go undetected in {self.risk:.0%} of cases")
        return "; ".join(notes) or f"all {len(self.ranks)} ranks count"


def exclusion_note(rank: int, reason: str) -> str:
    """Return the sentence that reports an excluded rank."""
    return f"rank {rank} does not count: {reason}"


class CollectiveCalls(dist.ProcessGroup):
    """The calls of a group. ``ProcessGroupBFT`` implements them, and documents them in full."""

    options: GroupOptions
    pace: CollectiveTimeouts

    @property
    @abstractmethod
    def members(self) -> RankGroup:
        """The ranks' names and session keys in rank order."""

    @abstractmethod
    def spec(self, collective: str, op: str, tensor: Tensor, mode: str = "") -> CallSpec:
        """Describe a collective call on ``tensor``."""

    @abstractmethod
    def call(
        self,
        spec: CallSpec,
        tensor: Tensor | None,
        *,
        into: Tensor | None = None,
        may_overflow: bool = False,
        timeout: timedelta | None = None,
    ) -> ThreadFuture[CallResult]:
        """Start the group's next collective call."""

    @abstractmethod
    def result(self, outcome: CallResult) -> Result:
        """Translate a call's outcome from member names to ranks."""

    @abstractmethod
    def check_open(self) -> None:
        """Raise MisuseError if the group was destroyed."""

    @abstractmethod
    def warn_once(self, warning: Warning) -> None:
        """Issue a warning, unless this group has issued the same text before."""
