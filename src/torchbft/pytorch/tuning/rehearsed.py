"""What ``torchbft up --alone`` measures at a member, once its script has ended."""

from __future__ import annotations

import io
import math
from collections import Counter
from contextlib import redirect_stdout, suppress
from random import Random

from torch import nn
from torch.utils.data import Subset

from torchbft.primitives.errors import ConfigError, TorchbftError
from torchbft.primitives.site_facts import SiteFacts
from torchbft.pytorch.classes.hook import has_prior
from torchbft.pytorch.data import MapStyle, is_map_style
from torchbft.pytorch.driver import LoopDriver
from torchbft.pytorch.loading.rehearsal import Rehearsal, class_labels
from torchbft.pytorch.tuning.copies import answering_as
from torchbft.pytorch.tuning.search import restoring

MAX_LABELS = 500
"""The class shares are estimated from so many samples."""
MAX_REASON_CHARS = 300


def measure_site(rehearsal: Rehearsal, driver: LoopDriver) -> SiteFacts:
    """Tune the model unless the script has, and evaluate the result as the script would."""
    has_tuned_itself = rehearsal.has_tuned
    tuned: dict[str, float] = {}
    why_untuned = ""
    try:
        if not has_tuned_itself:
            rehearsal.tune()
        if rehearsal.tuned is not None:
            tuned = _evaluate(rehearsal, driver, rehearsal.tuned)
    except Exception as error:  # noqa: BLE001  (the script's code, on what the script left behind)
        why = error.what if isinstance(error, TorchbftError) else repr(error)
        why_untuned = why[:MAX_REASON_CHARS]
    dataset = driver.observed.training.dataset
    is_indexed = dataset is not None and is_map_style(dataset)
    return SiteFacts(
        tuned=tuned,
        why_untuned=why_untuned,
        has_tuned_itself=has_tuned_itself,
        loss_spread=rehearsal.loss_spread,
        samples=len(dataset) if is_indexed else 0,
        class_shares=_class_shares(dataset) if is_indexed else {},
        has_prior=has_prior(driver.model),
    )


def _evaluate(rehearsal: Rehearsal, driver: LoopDriver, tuned: nn.Module) -> dict[str, float]:
    last_round = driver.cycle.position.state.round - 1
    model = driver.model
    with redirect_stdout(io.StringIO()), restoring(model), answering_as(model, tuned):
        values = {**rehearsal.evaluate(), **driver.cycle.evaluations.measure(last_round)}
    return {name: value for name, value in values.items() if math.isfinite(value)}


def _class_shares(dataset: MapStyle) -> dict[int, float]:
    chosen = Random(0).sample(range(len(dataset)), min(len(dataset), MAX_LABELS))
    with suppress(ConfigError):  # the samples have no classes
        counts = Counter(class_labels(Subset(dataset, chosen)).tolist())  # type: ignore[arg-type]
        return {label: count / len(chosen) for label, count in counts.items()}
    return {}
