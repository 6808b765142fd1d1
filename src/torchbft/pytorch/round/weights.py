"""Which weights a member's model holds, and every change between them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from torch import Tensor

from torchbft.pytorch.round.deviation import KeptDeviation
from torchbft.pytorch.round.head_start import HeadStart
from torchbft.pytorch.round.model_sync import ModelSync, Origin
from torchbft.pytorch.round.optimizers.weight_copies import WeightCopies
from torchbft.pytorch.round.sent_tensors import SentTensors
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.transfer import copy_, host_copy
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import local_values


class WeightState(Enum):
    """What the model holds."""

    CURRENT = auto()
    """The round's origin, plus the steps that were taken since."""
    STALE = auto()
    """The weights of an earlier round. Nothing reads them, so loading waits for the next round."""
    UNSHIFTED = auto()
    """The agreed weights, before the round's first step. The origin can be computed again."""
    SUSPENDED = auto()
    """The agreed weights. A copy of the round's progress is set aside."""


class ModelWeights:
    """Loads weights into the model, and knows which ones it holds.

    ::

        any state --- load ---> CURRENT      CURRENT --- unshift ---> UNSHIFTED
        any state --- defer --> STALE        CURRENT --- suspend ---> SUSPENDED
                        UNSHIFTED, SUSPENDED --- unsuspend ---> CURRENT

    Some optimizers keep copies of the weights. Every method that writes weights therefore begins
    with ``hold``. The copies stay held until ``training`` or ``unsuspend`` ends.

    Attributes:
        state: What the model holds.
        origin: The weights that the round's steps start from.
        is_watched: Something may read the model between two rounds, so it is never ``STALE``.
    """

    def __init__(
        self, sync: ModelSync, copies: WeightCopies, sent: SentTensors, origin: Origin
    ) -> None:
        self._sync = sync
        self._copies = copies
        self._sent = sent
        self.state = WeightState.CURRENT
        self.origin = origin
        self.is_watched = True
        self._progress: dict[str, Tensor] = {}
        """While ``SUSPENDED``, the tensors that the round had changed."""
        self._head_start: HeadStart | None = None

    def hold(self) -> None:
        """Prepare the optimizers for weights that change outside their steps."""
        self._copies.hold()

    @contextmanager
    def training(self) -> Iterator[None]:
        """Let the block change weights and optimizer state, and then let training go on."""
        self.hold()
        yield
        self._copies.release()

    def load(self, origin: Origin) -> None:
        """Move to an origin and load it, discarding local progress."""
        self.origin = origin
        self._show(origin, WeightState.CURRENT)

    def defer(self, origin: Origin) -> None:
        """Like ``load``, but leave the model as it is unless it is watched."""
        if self.is_watched:
            self.load(origin)
            return
        self.origin = origin
        self._enter(WeightState.STALE)

    def restart(self) -> None:
        """Train on from the round's origin, discarding local progress."""
        with self.training():
            self.load(self.origin)

    @standard_tensor_defaults()
    def suspend(self) -> None:
        """Load the agreed weights, and set the round's progress aside."""
        agreed = Origin(self.origin.state)
        if self.state is WeightState.UNSHIFTED:  # there is no progress
            self._show(agreed, self.state)
            return
        self.hold()
        live = self._sent.live()
        for name in self._sync.changed(agreed):
            self._progress[name] = host_copy(local_values(live[name]))
        self._show(agreed, WeightState.SUSPENDED)

    @standard_tensor_defaults()
    def unshift(self) -> None:
        """Like ``suspend`` before the round's first step, where it usually needs no copy."""
        if self.is_ahead:
            self.suspend()
        elif self.origin.shifts or self._copies.modal:
            self._show(Origin(self.origin.state), WeightState.UNSHIFTED)

    def unsuspend(self) -> None:
        """Undo ``suspend`` or ``unshift``; does nothing without them."""
        if not self.is_set_aside:  # this is called for every batch
            return
        with standard_tensor_defaults(), self.training():
            if self.state is WeightState.UNSHIFTED:
                self.load(self.origin)
                return
            live = self._sent.live()
            for name, values in self._progress.items():
                copy_(local_values(live[name]), values)
            self._enter(WeightState.CURRENT)

    @property
    def is_set_aside(self) -> bool:
        """Whether ``unsuspend`` would overwrite the model."""
        return self.state in (WeightState.UNSHIFTED, WeightState.SUSPENDED)

    @standard_tensor_defaults()
    def revert(self, names: set[str]) -> set[str]:
        """Undo the round's changes to some tensors, and return those that had any."""
        changed = names & self._sync.changed(self.origin) if names else set()
        self._sync.load_some(self.origin, changed)
        return changed

    @property
    def is_ahead(self) -> bool:
        """With overlap, whether the round's steps are not yet on top of an agreed model."""
        return self._head_start is not None

    def run_ahead(self) -> None:
        """Begin a head start from the weights that the model holds."""
        self.hold()
        self._head_start = HeadStart(self._sync, self._sent.layout)

    def measure_head_start(self, kept: KeptDeviation | None, ranks: Ranks) -> None:
        """Set the head start aside, before another origin overwrites it."""
        assert self._head_start is not None, "run_ahead has been called"
        self.hold()
        self._head_start.set_aside(kept, ranks)

    def merge_head_start(self) -> None:
        """Add the measured head start to the origin that the model holds."""
        assert self._head_start is not None, "run_ahead has been called"
        self._head_start.restore()
        self._head_start = None

    def drop_head_start(self) -> None:
        """Forget the head start, if there is one."""
        self._head_start = None

    def _show(self, weights: Origin, state: WeightState) -> None:
        self._enter(state)
        self.hold()
        self._sync.load(weights)
        self._copies.follow()

    def _enter(self, state: WeightState) -> None:
        self.state = state
        if state is not WeightState.SUSPENDED:
            self._progress = {}
