"""The released form of ``features.extension``, for extensions that are passed to ``Swarm``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn

from torchbft.pytorch.features import extension
from torchbft.pytorch.features.extension import LossFunction as LossFunction
from torchbft.pytorch.features.extension import LossMeasure as LossMeasure
from torchbft.pytorch.features.extension import TaskMember as TaskMember
from torchbft.pytorch.features.extension import task_loss as task_loss
from torchbft.pytorch.links.base import NodeLink


class TrainerExtension(extension.TrainerExtension):
    """Calls the methods that an extension has under their released names."""

    def attach(
        self, link: NodeLink | None, peer: str, ranks: int, warn: Callable[[str], None]
    ) -> None:
        """Take note that a job of ``ranks`` processes has joined."""

    def use(self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]) -> None:
        """Take note of how to measure the model."""

    def on_join(self, member: extension.JoinedMember) -> None:
        """Call ``attach``."""
        self.attach(member.node.link, member.name, member.share[1], member.warn)

    def use_loss(self, *arguments: Any) -> None:
        """Call ``use``."""
        self.use(*arguments)
