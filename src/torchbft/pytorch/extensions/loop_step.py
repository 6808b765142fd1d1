"""What a training loop tells a feature that replays its steps, or measures its loss."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import nn

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.data import Batch, MapStyle

TrainStep = Callable[[Any, Any, Batch], object]
"""Takes the model, the optimizer and a batch, and trains on that batch."""


class ReplayPosition(NamedTuple):
    """The batch that is being replayed. The fields are as in ``Swarm``."""

    ledger_round: int
    inner_step: int
    batch_index: int


@dataclass(frozen=True)
class LoopStep:
    """How a loop takes one optimizer step.

    Attributes:
        take: Takes the step's batches, and a function to call with each one's number before it.
        source: What members compare of their code.
        function: The script's step function, if it has one.
        quiet: Returns a context in which a framework records and logs nothing.
        loss: Returns a batch's training loss without a step, if the framework can.
        why_no_loss: Why it cannot.
        owners: The framework's objects whose state that function may change.
    """

    take: Callable[[Sequence[Batch], Callable[[int], None]], None]
    dataset: MapStyle
    collate: Callable[[list[Any]], Batch] | None
    source: str
    function: TrainStep | None = None
    quiet: Callable[[], AbstractContextManager[object]] = nullcontext
    loss: Callable[[Batch], Any] | None = None
    why_no_loss: str = ""
    owners: Sequence[object] = ()

    @staticmethod
    def of(
        function: TrainStep,
        arguments: tuple[object, object],
        dataset: MapStyle,
        collate: Callable[[list[Any]], Batch] | None,
    ) -> LoopStep:
        """Return the step that calls a script's function with the model and the optimizer."""
        try:
            if isinstance(function, nn.Module):
                raise TypeError("it is a module")
            inspect.signature(function).bind(None, None, None)
        except TypeError as error:
            raise MisuseError(
                f"train_step must be a function of the model, the optimizer and a batch: {error}",
                where="swarm.audit_with",
                hint="write def train_step(model, optimizer, batch), and pass it uncalled",
                code="bad-step-function",
            ) from None

        def take(batches: Sequence[Batch], enter: Callable[[int], None]) -> None:
            for number, batch in enumerate(batches):
                enter(number)
                function(*arguments, batch)

        return LoopStep(take, dataset, collate, source_of(function), function)


def source_of(function: object) -> str:
    """Return a function's source without its comments and layout, or nothing if it has none."""
    try:
        return ast.unparse(ast.parse(textwrap.dedent(inspect.getsource(function))))  # type: ignore[arg-type]
    except OSError, TypeError, SyntaxError:
        return ""
