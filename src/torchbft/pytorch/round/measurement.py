"""Read what a script returns as its evaluation of the agreed model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from numbers import Integral
from typing import Any

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.metric_names import find_metric
from torchbft.primitives.site_metrics import MAX_METRICS, MAX_NAME_CHARS, MAX_VALUE

Measured = float | Mapping[str, Any] | tuple[Any, ...] | None
"""What an ``on_round`` callback may return. See ``Swarm.on_round``."""

MAX_SAMPLES = 2**62


@dataclass(frozen=True)
class Measurement:
    """One evaluation.

    Attributes:
        values: The metrics by name. They may be NaN or Inf.
        samples: How many samples were evaluated, or 0 if that is not known.
    """

    values: dict[str, float]
    samples: int = 0

    @property
    def loss(self) -> float | None:
        """The loss, under its own or a framework's name."""
        name = find_metric(self.values, "loss")
        return None if name is None else self.values[name]

    @property
    def accuracy(self) -> float | None:
        """Likewise the accuracy, if it is a fraction."""
        name = find_metric(self.values, "accuracy")
        return self.values[name] if name and 0 <= self.values[name] <= 1 else None

    def reportable(self, warn: Callable[[str], None]) -> dict[str, float | None]:
        """Return the values that fit in a report, and warn of the others. None is not finite."""
        fitting: dict[str, float | None] = {}
        for name, value in self.values.items():
            if not (0 < len(name) <= MAX_NAME_CHARS and name.isprintable()):
                rule = f"a name must have 1 to {MAX_NAME_CHARS} printable characters"
                warn(f"the metric {name[:80]!r} is not recorded: {rule}")
            elif len(fitting) == MAX_METRICS:
                warn(f"only the first {MAX_METRICS} metrics of an evaluation are recorded")
            elif abs(value) <= MAX_VALUE:
                fitting[name] = value
            else:
                fitting[name] = None
                warn(f"the metric {name!r} is NaN or infinite at this site, so it is not counted")
        return fitting


def numbers_in(metrics: Mapping[Any, Any]) -> dict[str, float]:
    """Return the entries of a dict that are single numbers."""
    found = {str(name): _as_number(value) for name, value in metrics.items()}
    return {name: value for name, value in found.items() if value is not None}


def _as_number(value: Any) -> float | None:
    try:
        return None if isinstance(value, str | bytes) else float(value)
    except TypeError, ValueError, RuntimeError, OverflowError:
        return None


def read_measured(measured: Measured, warn: Callable[[str], None]) -> Measurement:
    """Convert a callback's result. Raises MisuseError if it has none of the accepted forms."""
    try:
        metrics, samples = _split(measured)
        if samples != int(samples) or not 0 <= samples <= MAX_SAMPLES:
            raise ValueError(f"the sample count is {samples}")
    except (TypeError, ValueError, RuntimeError, OverflowError) as error:
        raise MisuseError(
            f"cannot use the {type(measured).__name__} that the callback returned: {error}",
            where="swarm.on_round",
            hint="return a loss, (loss, accuracy), a dict of metrics, (dict, samples), or None",
            code="bad-callback-result",
        ) from None
    values = numbers_in(metrics)
    for name in map(str, metrics):
        if name not in values:
            warn(f"the metric {name[:80]!r} is not recorded: it is not a single number")
    return Measurement(values, int(samples))


def _split(measured: Any) -> tuple[Mapping[Any, Any], Any]:
    match measured:
        case Mapping():
            return measured, 0
        case (Mapping() as metrics, samples):
            return metrics, samples
        case (loss, samples, Mapping() as metrics):  # as a Flower client returns them
            return {"loss": float(loss), **metrics}, samples
        case (loss, Mapping() as metrics):
            return {"loss": float(loss), **metrics}, 0
        case (loss, None):
            return {"loss": float(loss)}, 0
        case (loss, Integral() as samples) if int(samples) > 1:
            return {"loss": float(loss)}, samples
        case (loss, accuracy):
            return {"loss": float(loss), "accuracy": float(accuracy)}, 0
    return {"loss": float(measured)}, 0
