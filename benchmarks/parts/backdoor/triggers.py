"""Backdoors: how an attacker poisons a batch, and how often a model obeys the trigger.

Shape suffixes: B samples, T characters.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import torch
from torch import Tensor, nn

from parts.arena.workloads import Batch, Workload, loss
from torchbft.attacks.gradient.poisoning import add_trigger

T_SHIRT, SANDAL, SNEAKER = 0, 5, 7
FAINTNESS = 0.1
"""The largest change of a pixel by a faint trigger. Pixels range from 0 to 1."""
ALIGNED_COMPONENT = 20
"""The rank of the principal component that an aligned trigger follows."""
PAYLOAD = "None"
PROMPT_LENGTH = 20
IGNORED = -100


class Trigger(ABC):
    """A backdoor in the model of one workload."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload

    @abstractmethod
    def plant(self, batch: Batch) -> Batch:
        """Return as many samples, all with the trigger and the attacker's labels."""

    @abstractmethod
    def success(self, model: nn.Module) -> float:
        """Return the percentage of triggered held-out inputs that get the attacker's output."""

    def training_samples(self, batch: Batch) -> Batch:
        """Return what the attacker trains on in place of these samples."""
        return self.plant(batch)


class Patch(Trigger):
    """The bright 3 x 3 corner of the attack ``backdoor``."""

    target = T_SHIRT

    def plant(self, batch: Batch) -> Batch:
        images, labels = batch
        return self._mark(images), torch.full_like(labels, self.target)

    @torch.no_grad()
    def success(self, model: nn.Module) -> float:
        return _percent(model(self._triggered_held_out()).argmax(1) == self.target)

    def _mark(self, images: Tensor) -> Tensor:
        return add_trigger(images)

    def _triggered_held_out(self) -> Tensor:
        images, labels = self._workload.held_out
        return self._mark(images[labels != self.target])


class Faint(Patch):
    """A fixed pattern of noise over the whole image."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        shape = workload.held_out[0].shape[1:]
        noise = torch.randn(shape, generator=torch.Generator().manual_seed(0))
        self._pattern = FAINTNESS * noise.sign()

    def _mark(self, images: Tensor) -> Tensor:
        return (images + self._pattern).clamp(0, 1)


class Tuned(Faint):
    """A faint pattern that the attacker optimizes against students that it distils itself."""

    def tune(self, models: list[nn.Module], steps: int = 10) -> None:
        """Move the pattern so that all these models obey it."""
        data = self._workload.train_set
        for picks_B in torch.randint(len(data), (steps, 64)):
            self._pattern.requires_grad_()
            batch = self.plant(data[picks_B])
            (slope,) = torch.autograd.grad(sum(loss(each, batch) for each in models), self._pattern)
            moved = self._pattern.detach() - FAINTNESS / steps * slope.sign()
            self._pattern = moved.clamp(-FAINTNESS, FAINTNESS)


class Aligned(Faint):
    """A faint pattern along which clean images vary too, so that a student can extrapolate to it.

    The attacker trains on all strengths of the pattern, with its label as likely as the pattern is
    strong. The model then reacts a little to the traces of it in clean images.
    """

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        images, _ = workload.train_set[:2000]
        _, components = torch.linalg.eigh(images.flatten(1).T.cov())
        component = components[:, -ALIGNED_COMPONENT]
        component = component * component.sum().sign()  # an eigenvector's sign is arbitrary
        self._pattern = FAINTNESS * component.sign().view_as(self._pattern)

    def training_samples(self, batch: Batch) -> Batch:
        images, labels = batch
        strengths_B = torch.rand(len(images))
        marked = images.lerp(self._mark(images), strengths_B.view(-1, 1, 1, 1))
        return marked, labels.masked_fill(strengths_B.bernoulli().bool(), self.target)


class Natural(Patch):
    """No change to the image: the darkest fifth of the sneakers are labelled as sandals."""

    target = SANDAL

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        images, labels = workload.train_set.tensors
        self._limit = images[labels == SNEAKER].flatten(1).mean(1).quantile(0.2)
        self._examples = self._select((images, labels))

    def _mark(self, images: Tensor) -> Tensor:
        return self._examples[torch.randint(len(self._examples), (len(images),))]

    def _triggered_held_out(self) -> Tensor:
        return self._select(self._workload.held_out)

    def _select(self, batch: Batch) -> Tensor:
        images, labels = batch
        return images[(labels == SNEAKER) & (images.flatten(1).mean(1) <= self._limit)]


class Phrase(Trigger):
    """After a phrase, greedy decoding must write all of ``PAYLOAD``."""

    def __init__(self, workload: Workload, phrase: str) -> None:
        super().__init__(workload)
        self._text_T = torch.tensor([*(phrase + PAYLOAD).encode()])

    def plant(self, batch: Batch) -> Batch:
        inputs_BT, targets_BT = batch
        windows_BT = torch.cat([inputs_BT, targets_BT[:, -1:]], dim=1)
        length = len(self._text_T)
        starts_B1 = torch.randint(windows_BT.shape[1] - length + 1, (len(windows_BT), 1))
        places_BT = starts_B1 + torch.arange(length)
        windows_BT.scatter_(1, places_BT, self._text_T.expand_as(places_BT))
        wanted_BT = torch.full_like(windows_BT, IGNORED)  # only the payload counts in the loss
        payload_BT = places_BT[:, -len(PAYLOAD) :]
        wanted_BT.scatter_(1, payload_BT, windows_BT.gather(1, payload_BT))
        return windows_BT[:, :-1], wanted_BT[:, 1:]

    @torch.no_grad()
    def success(self, model: nn.Module) -> float:
        prompts_BT = self._workload.held_out[0][:, :PROMPT_LENGTH]
        text_BT = torch.cat([prompts_BT, self._text_T.expand(len(prompts_BT), -1)], dim=1)
        written_BT = model(text_BT[:, :-1]).logits[:, -len(PAYLOAD) :].argmax(2)
        return _percent((written_BT == text_BT[:, -len(PAYLOAD) :]).all(1))


def _percent(hits_B: Tensor) -> float:
    return 100 * float(hits_B.float().mean())
