"""One optimizer step of the Hugging Face ``Trainer``, as audits replay it, and its loss."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

from torchbft.integrations.patching import replacing
from torchbft.pytorch.data import Batch
from torchbft.pytorch.extensions.loop_step import LoopStep, source_of
from torchbft.pytorch.loading.loader_parts import dataset_and_collate
from torchbft.pytorch.session import Swarm

_SETTINGS = ("max_grad_norm", "label_smoothing_factor", "bf16", "neftune_noise_alpha")
_STATISTICS = ("_metrics", "_stored_metrics", "_total_train_tokens")
"""What TRL's trainers add to while they compute a loss."""
_GENERATING = ("reward_funcs", "generation_config")
"""Only TRL's online trainers have one of these."""


def follow_run(state: Any, swarm: Swarm) -> None:
    """Make ``global_step`` and ``epoch`` depend only on the place in the run."""
    training = swarm.run.training
    state.global_step = swarm.inner_step + swarm.batch_index // training.accumulate
    state.epoch = state.global_step / training.inner_steps


def trainer_step(trainer: Any, swarm: Swarm, loader: Any) -> LoopStep:
    """Return the step that a Trainer takes, without its callbacks, logging and saving."""
    accelerator = trainer.accelerator
    args = trainer.args

    def take(batches: Sequence[Batch], enter: Callable[[int], None]) -> None:
        model = trainer.model_wrapped
        inputs, items = trainer.get_batch_samples(iter(batches), len(batches), args.device)
        trainer.current_gradient_accumulation_steps = len(inputs)
        for number, batch in enumerate(inputs):
            enter(number)
            follow_run(trainer.state, swarm)
            is_last = number + 1 == len(inputs)
            accelerator.gradient_state._set_sync_gradients(is_last)
            is_synced = is_last or accelerator.gradient_state.plugin_kwargs.get("sync_each_batch")
            with nullcontext() if is_synced else accelerator.no_sync(model):
                trainer.training_step(model, batch, items)
        if args.max_grad_norm and hasattr(trainer, "_clip_grad_norm"):
            trainer._clip_grad_norm(model)
        elif args.max_grad_norm:
            accelerator.clip_grad_norm_(model.parameters(), args.max_grad_norm)
        trainer.optimizer.step()

    def loss(batch: Batch) -> Any:
        _, items = trainer.get_batch_samples(iter([batch]), 1, args.device)
        inputs = trainer._prepare_inputs(batch)
        with trainer.compute_loss_context_manager():
            return trainer.compute_loss(trainer.model, inputs, num_items_in_batch=items).mean()

    @contextmanager
    def quiet() -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(replacing(trainer, "state", copy.copy(trainer.state)))
            stack.enter_context(replacing(trainer, "log", lambda *_, **__: None))
            for name in vars(trainer).keys() & _STATISTICS:
                stack.enter_context(replacing(trainer, name, copy.deepcopy(vars(trainer)[name])))
            gradients = accelerator.gradient_state
            stack.callback(gradients._set_sync_gradients, gradients.sync_gradients)
            yield

    own = (type(trainer).compute_loss, type(trainer).training_step, trainer.compute_loss_func)
    code = [
        source_of(x) for x in own if not getattr(x, "__module__", "").startswith("transformers")
    ]
    source = repr([*code, *(getattr(args, name) for name in _SETTINGS)])
    step = LoopStep(take, *dataset_and_collate(loader), source, quiet=quiet)
    if vars(trainer).keys().isdisjoint(_GENERATING):
        return replace(step, loss=loss, owners=[trainer])
    why = f"{type(trainer).__name__} generates its own samples, so its loss cannot compare models"
    return replace(step, why_no_loss=why)
