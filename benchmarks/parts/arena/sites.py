"""Sites whose data differs, and the quality of a model at each of them.

Shape suffixes: N sites, S samples, G groups, T tokens.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from parts.arena import workloads
from parts.arena.workloads import Workload

CLASSES = "classes"
LANGUAGE = "language"
OWN_CLASSES = 2
SCRIPT_SIZE = 64
"""The tokens of one language. The models have twice as many."""


def with_odd_site(workload: Workload, kind: str, seed: int) -> Workload:
    """Give the first site ``CLASSES`` or a ``LANGUAGE`` that no other has. ``""`` does neither."""
    if kind == CLASSES:
        classes = np.random.default_rng(seed).permutation(workload.groups_S.unique().numpy())
        return replace(workload, own_groups=tuple(classes[:OWN_CLASSES].tolist()))
    return _with_second_language(workload) if kind == LANGUAGE else workload


def _with_second_language(workload: Workload) -> Workload:
    """Add English prose in tokens of its own. It is a quarter of the held-out text."""
    english_ST = _in_script(workloads.english(), 1)
    order_S = torch.randperm(len(english_ST), generator=torch.Generator().manual_seed(0))
    held = len(workload.held_out[0]) // 3
    held_out, held_groups_S = _mixed(workload.held_out, english_ST[order_S[:held]])
    first = workload.train_set[: 3 * (len(english_ST) - held)]
    train, groups_S = _mixed(first, english_ST[order_S[held:]])
    return replace(
        workload,
        train_set=TensorDataset(*train),
        groups_S=groups_S,
        held_out=held_out,
        held_groups_S=held_groups_S,
        own_groups=(1,),
    )


def _mixed(first: tuple[Tensor, ...], second_ST: Tensor) -> tuple[tuple[Tensor, Tensor], Tensor]:
    """Return the inputs and targets of both languages, and each sample's language."""
    inputs_ST = torch.cat([_in_script(first[0], 0), second_ST[:, :-1]])
    targets_ST = torch.cat([_in_script(first[1], 0), second_ST[:, 1:]])
    languages_S = (torch.arange(len(inputs_ST)) >= len(first[0])).long()
    return (inputs_ST, targets_ST), languages_S


def _in_script(characters: Tensor, script: int) -> Tensor:
    """Map ASCII to one language's tokens, without case."""
    is_lower = (characters >= ord("a")) & (characters <= ord("z"))
    upper = torch.where(is_lower, characters - (ord("a") - ord("A")), characters)
    return (upper - ord(" ")) % SCRIPT_SIZE + script * SCRIPT_SIZE


def site_qualities(workload: Workload, model: nn.Module, holdings_NS: Tensor) -> list[float]:
    """Return the held-out quality for each site, with the groups weighted as in its own data.

    Args:
        workload: It must have ``held_groups_S``.
        model: The model.
        holdings_NS: Whether each site has each training sample.
    """
    held_groups_S = workload.held_groups_S
    count = int(max(workload.groups_S.max(), held_groups_S.max())) + 1
    trained_NG = torch.stack(
        [workload.groups_S[own_S].bincount(minlength=count) for own_S in holdings_NS]
    )
    held_G = held_groups_S.bincount(minlength=count)
    weights_NS = trained_NG[:, held_groups_S] / held_G[held_groups_S]
    return (weights_NS @ workload.sample_qualities(model) / weights_NS.sum(1)).tolist()
