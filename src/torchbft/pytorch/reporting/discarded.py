"""Warn a member when the agreed model did not follow its update as it may expect."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import torch

from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wording import first_few
from torchbft.tensors.compression import BaseCodec
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.matrix.idle_rows import idle_rows, rows_without_gradient
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.rare_signals import norm_bound

_LOCAL = "name it in local under [training]"

_log = logging.getLogger(__name__)


def _has_moved(before: torch.Tensor, after: torch.Tensor) -> bool:
    """Return whether a change exceeds rounding noise, such as a bias before a batch norm gets."""
    if after.equal(before):
        return False
    return bool((after - before).abs_().max() > torch.finfo(torch.float32).eps * before.abs().max())


class DiscardWarnings:
    """Logs each cause once, or once for each tensor. Too many mask parts are logged at join."""

    def __init__(self, run: RunSpec, codec: BaseCodec) -> None:
        self._run, self._named, self._has_warned_of_bound = run, set[str](), False
        self._used: set[str] | None = set()
        """The parameters that have had a gradient. None once an unused one has been reported."""
        if isinstance(codec, MaskCodec) and codec.parts > run.training.rounds and not run.is_gossip:
            _log.warning(
                "the mask has %d parts and the run only %d rounds, so some weights are never"
                " trained. Lower parts in the run file's codec",
                codec.parts, run.training.rounds,
            )  # fmt: skip

    def check(self, sent: StateLayout, before: AgreedState, agreed: AgreedState) -> None:
        """Compare the tensors of an accepted update with the states around its round."""
        if self._run.screening and agreed.statistics == before.statistics:
            return  # screening has kept the old model
        self._warn_of_unused(sent, before, agreed)
        lost = [spec for spec in sent.tensors if spec.name not in agreed.layout.slices]
        f, norms = self._run.contributor_faults.f, [norm for _, norm in agreed.statistics.norms]
        if f and norms and not norm_bound(norms, f) and len(lost) < len(sent.tensors):
            self._warn_of_bound(sent, f)
        is_new = self._run.format.has_local_tensors
        if names := self._first_time(spec.name for spec in lost if spec.kind == "parameter"):
            _log.warning(
                "this member trains %s, but too few others do, so the change is discarded. %s",
                names,
                "They freeze it or leave it out of their optimizers. Do the same at every member,"
                f" or to keep it to this member, {_LOCAL}"
                if is_new
                else "Freeze the same tensors at every member",
            )
        if is_new and (names := self._first_time(s.name for s in lost if s.kind != "parameter")):
            _log.warning(
                "the buffer %s changes at too few other members, so the change is discarded. To"
                " keep it to this member, %s",
                names, _LOCAL,
            )  # fmt: skip

    def _warn_of_unused(self, sent: StateLayout, before: AgreedState, agreed: AgreedState) -> None:
        """A layer under ``torch.no_grad`` may be meant as frozen, but looks like an unused head."""
        if self._used is None or not self._run.contributor_faults.f:
            return
        idle_R = idle_rows(sent)
        self._used |= {name for name in sent.slices if not idle_R[sent.rows[name]].all()}
        for name in sorted(agreed.layout.slices.keys() - self._used):
            if idle_R[sent.rows[name]].any() and _has_moved(before.value(name), agreed.value(name)):
                self._used = None
                _log.warning(
                    "another member moved %r, for which this one has had no gradient. That is"
                    " normal for a head or an expert. If it must not change, freeze it at every"
                    " member with requires_grad_(False)",
                    name,
                )
                return

    def _warn_of_bound(self, sent: StateLayout, f: int) -> None:
        if not self._has_warned_of_bound and not rows_without_gradient(sent).all():
            self._has_warned_of_bound = True
            _log.warning(
                "this member's update is discarded, because fewer than %d members have had a"
                " gradient so far%s, and so nothing bounds its size. Once that many have had one,"
                " a single member's update counts",
                f + 1, " (a group with equal rewards has none)" if self._run.rl else "",
            )  # fmt: skip

    def _first_time(self, names: Iterable[str]) -> str:
        new = [name for name in names if name not in self._named]
        self._named.update(new)
        return first_few(map(repr, new))
