"""What a metric's name says: which kind it is, and whether lower or higher values are better."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Sequence
from typing import Literal

Mode = Literal["auto", "min", "max"]

_KINDS = {"loss": "loss", "accuracy": "acc|accuracy"}
_VALIDATION = "e?val|valid|validation|dev"
_MINIMIZED = (
    "(log)?loss|err|error|nll|ppl|perplexity|bp[bc]|n?r?msl?e|mae|s?mape|mase|crps|brier|ece"
    "|wer|cer|eer|f[pn]r|hd|hausdorff|assd|fid|cross.?entropy|bce"
)
_FRACTIONS = (
    "acc|accuracy|f1|auc|auroc|rocauc|auprc?|m?ap|precision|recall|sensitivity|specificity"
    "|m?iou|jaccard|dice|dsc|bleu|rouge(l|lsum)?|r2|mcc|kappa|c.?index|concordance|ssim|ndcg|mrr"
)
"""Higher is better, up to 1 or to 100 %."""
_MAXIMIZED = f"{_FRACTIONS}|reward|psnr"
_INVERTED = r"neg|minus|^[\d. ]*[-/].*"
"""As in ``neg_log_loss``, ``-loss`` and ``1-dice``. Such a name says nothing reliable."""
_QUALIFIERS = (
    f"{_VALIDATION}|test|train|training|held|out|heldout|holdout|epoch|step|mean|avg|average|total"
    "|macro|micro|weighted|balanced|binary|multiclass|multilabel|top|at|roc|pr|log|score|rate"
    "|dataloader|idx"
)
"""Words that never turn a metric's direction around."""


def _word(pattern: str) -> str:
    return rf"(?i)(?<![a-z])({pattern})(?![a-z])"


def _has_word(name: str, pattern: str) -> bool:
    return re.search(_word(pattern), name) is not None


def validation_metric(names: Iterable[str], kind: str) -> str | None:
    """Return the shortest name of a validation ``loss`` or ``accuracy``, such as ``eval_loss``."""
    found = (x for x in names if _has_word(x, _KINDS[kind]) and _has_word(x, _VALIDATION))
    return min(found, key=len, default=None)


def find_metric(names: Iterable[str], wanted: str) -> str | None:
    """Return the name that is ``wanted``, or else a framework's name for it.

    Example:
        >>> find_metric(["train_loss", "val/loss"], "loss")
        'val/loss'
    """
    names = list(names)
    if wanted in names:
        return wanted
    return validation_metric(names, wanted) if wanted in _KINDS else None


def is_minimized(name: str) -> bool | None:
    """Return whether a name suggests that lower values are better, or None if it says nothing.

    Example:
        >>> [is_minimized(name) for name in ("val/hd95", "dice_loss", "dice", "recall_at_1_fpr")]
        [True, True, False, None]
    """
    if _has_word(name, _INVERTED):
        return None
    is_error, is_merit = _has_word(name, _MINIMIZED), _has_word(name, _MAXIMIZED)
    if is_error != is_merit:
        return is_error
    return True if name.lower().endswith("loss") else None


def known_mode(name: str, mode: Mode = "auto") -> Mode:
    """Return the given mode, or else the one that a name leaves no doubt about, or else ``auto``.

    Any unknown word may turn the direction around.

    Example:
        >>> [known_mode(name) for name in ("val/loss", "macro_f1", "loss_reduction", "top1")]
        ['min', 'max', 'auto', 'auto']
    """
    if mode != "auto":
        return mode
    rest = re.sub(_word(f"{_MINIMIZED}|{_MAXIMIZED}|{_QUALIFIERS}"), "", name)
    is_lower_better = None if any(map(str.isalpha, rest)) else is_minimized(name)
    if is_lower_better is None:
        return "auto"
    return "min" if is_lower_better else "max"


def held_out_metrics(names: Iterable[str]) -> list[str]:
    """Return the names that are not those of a figure on the training data."""
    return [name for name in names if not _has_word(name, "train|training")]


def quality_metric(names: Iterable[str]) -> str | None:
    """Return the metric that best shows a model's quality, if a name gives its direction.

    Example:
        >>> quality_metric(["epoch", "train_loss", "macro_f1"])
        'macro_f1'
    """
    names = held_out_metrics(names)
    usual = (find_metric(names, kind) for kind in _KINDS)
    others = (name for name in names if is_minimized(name) is not None)
    return next(filter(None, (*usual, *others)), None)


def fraction_scale(name: str, values: Collection[float]) -> int:
    """Return the best possible value of a fraction, 1 or 100, or 0 for any other metric."""
    if is_minimized(name) is not False or not _has_word(name, _FRACTIONS):
        return 0
    return 1 if max(values) <= 1 else 100


def is_rate(name: str, values: Collection[float]) -> bool:
    """Return whether a metric may be the share of the samples that are right, or wrong."""
    is_error = _has_word(name, "err|error") and all(0 <= value <= 1 for value in values)
    return is_error or _has_word(name, _KINDS["accuracy"])


def as_costs(name: str, values: Sequence[float]) -> list[float]:
    """Convert a metric's values so that lower is better. A fraction becomes what it lacks of 1."""
    costs = [*values]
    if best := fraction_scale(name, values):
        costs = [1 - value / best for value in values]
    elif not is_minimized(name):
        costs = [-value for value in values]
    return [cost if math.isfinite(cost) else math.inf for cost in costs]
