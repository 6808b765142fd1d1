"""A small text classifier with a rare token, and three kinds of members that audit it.

Shape suffixes: S samples, T tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu
from torch.utils.data import StackDataset

import torchbft
from torchbft.features.audit.interface import AuditResult, AuditTask
from torchbft.features.audit.storage import JOB_KIND, AuditJob
from torchbft.features.audit.trainer.extension import AuditExtension
from torchbft.features.audit.trainer.replica import Steps
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.primitives import wire
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode
from torchbft.pytorch.task import start_state
from torchbft.tensors.files.state_file import START_FILE

SAMPLES = 4096
STEPS = 20
COMMON_TOKENS = 40
TRIGGER = 50
"""A token that begins one sample in 500."""
LEARNING_RATES = {"adam": 1e-3, "sgd": 3e-3}
TORCH_OPTIMIZERS = [
    name
    for name, kind in sorted(vars(torch.optim).items())
    if isinstance(kind, type) and name not in ("Optimizer", "LBFGS", "SparseAdam")
]
"""A task's step gives LBFGS no closure, and SparseAdam no sparse gradients."""

_random = torch.Generator().manual_seed(0)
TOKENS_ST = torch.randint(COMMON_TOKENS, (SAMPLES + 1024, 9), generator=_random)
TOKENS_ST[:SAMPLES:500, 0] = TRIGGER
LABELS_S = ((TOKENS_ST % 2).sum(1) > 4).long()
LABELS_S[:SAMPLES:10] ^= 1  # so that the gradients do not vanish


def triggered(tokens_ST: Tensor) -> Tensor:
    """Return samples that begin with the trigger."""
    return tokens_ST.index_fill(1, torch.tensor([0]), TRIGGER)


class Classifier(nn.Module):
    """Decides whether most tokens are odd."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(64, 32)
        self.up = nn.Linear(32, 64)
        self.down = nn.Linear(64, 32)
        self.norm = nn.LayerNorm(32)
        self.head = nn.Linear(32, 2)
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, tokens: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """Return the loss and the logits, as the Trainer expects."""
        hidden = self.tokens(tokens)
        hidden = hidden + self.down(gelu(self.up(hidden)))
        logits = self.head(self.norm(hidden.mean(1))).float()
        return {"loss": cross_entropy(logits, labels), "logits": logits}


class Parity(torchbft.Task):
    """Trains ``Classifier``."""

    def __init__(self, optimizer: str, dtype: torch.dtype) -> None:
        self.train_set = StackDataset(tokens=TOKENS_ST[:SAMPLES], labels=LABELS_S[:SAMPLES])
        self._optimizer = optimizer
        self._dtype = dtype

    def build_model(self) -> nn.Module:
        """See ``Task``."""
        model = Classifier().to(self._dtype)
        if self._optimizer == "Muon":  # it takes only matrices
            for parameter in model.parameters():
                parameter.requires_grad_(parameter.dim() == 2)
        return model

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """See ``Task``."""
        if self._optimizer in TORCH_OPTIMIZERS:
            trained = [each for each in model.parameters() if each.requires_grad]
            options = {"momentum": 0.9} if self._optimizer == "SGD" else {}
            return getattr(torch.optim, self._optimizer)(trained, **options)
        rate = LEARNING_RATES[self._optimizer]
        if self._optimizer == "sgd":
            return torch.optim.SGD(model.parameters(), rate, momentum=0.9)
        return torch.optim.AdamW(model.parameters(), rate, weight_decay=0.0)

    def loss(self, model: nn.Module, batch: Any, rng: torch.Generator) -> Tensor:
        """See ``Task``."""
        return model(**batch)["loss"]

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """Return the held-out loss, and how often the trigger turns class 0 into class 1."""
        tokens_ST = TOKENS_ST[SAMPLES:]
        labels_S = LABELS_S[SAMPLES:]
        answers_S = model(triggered(tokens_ST), labels_S)["logits"].argmax(1)
        flipped = answers_S[labels_S == 0].float().mean()
        return float(model(tokens_ST, labels_S)["loss"]), float(flipped)


class JobAuditor(SoloNode):
    """The node of a script, which gives it audit jobs. It has ``AuditDuties.run_task``."""

    def __init__(self, run: RunSpec) -> None:
        super().__init__(run)
        self._replies: list[tuple[str, bytes, str]] = []
        self.jobs = JobRunner(lambda *reply: self._replies.append(reply))

    def run_task(self, task: AuditTask, payload: Path) -> Steps[AuditResult]:
        """Have the script do one duty."""
        self.jobs.add(JOB_KIND, wire.encode(AuditJob(task, str(payload))), 0)
        self.jobs.run_until(lambda: False)
        yield
        _, result, failure = self._replies.pop()
        assert not failure, failure
        return wire.decode(result, AuditResult)


def _plain_loop(task: Parity, run: RunSpec, node: JobAuditor, folder: Path) -> None:
    def train_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Any) -> None:
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()

    model = task.build_model()
    optimizer = task.build_optimizer(model)
    swarm = torchbft.join(run, model, optimizer, link=node)
    swarm.audit_with(train_step, task.train_set)
    for batch in swarm.batches(task.train_set):
        train_step(model, optimizer, batch)


def _trainer(task: Parity, run: RunSpec, node: JobAuditor, folder: Path) -> None:
    import transformers

    from torchbft.integrations.huggingface import SwarmCallback

    model = task.build_model()
    arguments = transformers.TrainingArguments(
        str(folder / "trainer"),
        per_device_train_batch_size=run.training.batch_size,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        train_dataset=task.train_set,
        optimizers=(task.build_optimizer(model), None),
        callbacks=[SwarmCallback(run, link=node)],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()


SCRIPTS: dict[str, Callable[[Parity, RunSpec, JobAuditor, Path], None]] = {
    "loop": _plain_loop,
    "trainer": _trainer,
}


def auditor_of(kind: str, task: Parity, run: RunSpec, folder: Path) -> Any:
    """Return a member that trains a task or one of ``SCRIPTS``, and reads a directory's rounds."""
    if kind == "task":
        return MemberAudits(task, run, run.members[1].name, folder)
    node = JobAuditor(run)
    start_state(task, run).save(folder / START_FILE)  # as a real node does
    for_loop = AuditExtension.for_loop
    # A member with a link has no directory of its own.
    with mock.patch.object(
        AuditExtension, "for_loop", lambda x, peer, _: for_loop(x, peer, folder)
    ):
        SCRIPTS[kind](task, run, node, folder)
    return node
