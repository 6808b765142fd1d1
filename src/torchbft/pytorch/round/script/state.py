"""All that a session does for a script's own state, at the points of the round cycle."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.round.averages.kept import KeptAverages
from torchbft.pytorch.round.averages.watch import AverageWatch
from torchbft.pytorch.round.optimizers.inner_optimizer import has_step_count, unwrap_scheduler
from torchbft.pytorch.round.optimizers.optimizer_state import has_scheduler
from torchbft.pytorch.round.optimizers.plateau import needs_metric
from torchbft.pytorch.round.script import privacy
from torchbft.pytorch.round.script.found import FoundObjects, separate_objects
from torchbft.pytorch.round.script.kept import (
    KeptObjects,
    Stateful,
    check_keepable,
    check_name,
    is_data_source,
)
from torchbft.pytorch.round.script.schedulers import KeptScheduler
from torchbft.pytorch.round.script.secret_generators import SecretGenerators, check_generators
from torchbft.pytorch.round.script.unshared import UnsharedStateWatch
from torchbft.pytorch.round.script.watches import RateWatch, StepWatch, Warn, WeightWatch
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.sharding.ranks import Ranks


class ScriptState:
    """Keeps a script's objects and its privacy budget, and watches what cannot be kept.

    Create it before the node starts, since it checks its arguments, and then call ``join``. From
    there on its methods are collective.

    Args:
        run: The run.
        model: The model.
        optimizers: Its optimizers.
        schedulers: Their schedulers.
        keep: As for ``torchbft.join``.
        ranks: The member's processes.
        warn: Logs a message once.
        hooks: The session's step hooks.

    Attributes:
        is_private: The member trains with differential privacy.
        averages: The moving averages in ``keep``, which the agreed state holds.
        kept: The objects that are saved with each round.
        secrets: A private member's generators.
        rates: Watches learning rates that no scheduler sets.
        steps: Counts the optimizers' steps.
        weights: Watches the weights between rounds.

    Raises:
        ConfigError: An object cannot be kept, or the run would break the member's privacy.
    """

    kept: KeptObjects
    secrets: SecretGenerators | None = None

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[Any],
        keep: Mapping[str, Any],
        ranks: Ranks,
        warn: Warn,
        hooks: StepHooks,
    ) -> None:
        self._run = run
        self._model = model
        self._optimizers = optimizers
        self._schedulers = [*map(unwrap_scheduler, schedulers)]
        for name in keep:
            check_name(name)
        self.averages = KeptAverages(run, model, keep)
        keep = {name: value for name, value in keep.items() if value not in self.averages}
        self._keep = keep
        self._own_averages = AverageWatch(run, model, self.averages, keep, warn)
        self._ranks = ranks
        self._warn = warn
        for name, value in keep.items():
            check_keepable(name, value)
            if isinstance(value, nn.Module) and not value.state_dict():
                warn(f"the state_dict of {name!r} is empty, so nothing of it is kept")
        self.is_private = any(map(privacy.adds_noise, optimizers))
        if self.is_private:
            privacy.check_private(run, optimizers)
            check_generators(optimizers)
        self._accountants = privacy.find_accountants(optimizers, keep.values())
        if self.is_private and not self._accountants:
            raise ConfigError(
                "the optimizer is differentially private, but its accountant was not found, so"
                " epsilon would start over after a restart",
                where="join",
                hint='pass keep={"accountant": accountant}',
                code="accountant-missing",
            )
        self.steps = StepWatch(optimizers, warn, hooks)
        if self.is_private:
            self.averages.limit_to_steps(lambda: self.steps.count)
        is_scheduled = bool(schedulers) or any(hasattr(x, "optimizer") for x in keep.values())
        batches = run.training.rounds * run.training.inner_steps * run.training.accumulate
        self.rates = RateWatch(() if is_scheduled else optimizers, batches, warn)
        self._has_hidden_scheduler = not is_scheduled and any(map(has_scheduler, optimizers))
        self.weights = WeightWatch(model, optimizers)
        self._buffers = privacy.BufferGuard(model)
        self._has_begun = False
        self._adapters: list[KeptScheduler] = []
        self._found: FoundObjects | None = None
        self._unshared = UnsharedStateWatch(model, run.training.local_patterns)

    def join(
        self, folder: Path | None, inner_step: int, index: int, *, saves_plateaus: bool
    ) -> None:
        """Restore what an earlier process saved in the member's directory.

        Args:
            folder: That directory, on rank 0.
            inner_step: The agreed step.
            index: This rank's among those that train on different samples.
            saves_plateaus: Schedulers that step on a metric already have a file of their own.
        """
        if self.is_private:
            self.secrets = SecretGenerators(self._optimizers, self._ranks)
            self.secrets.renew(index)
        self._ledger = privacy.PrivacyLedger(self._accountants, self._run, folder, self._ranks)
        if self._ledger.restore():
            self._warn("restored the privacy accountant, so epsilon covers the earlier rounds")
        self.kept = KeptObjects(self._run, folder, self._ranks, inner_step)
        self._has_folder = self._ranks.broadcast(folder is not None)
        for name, value in self._keep.items():
            if not (privacy.is_accountant(value) or self._is_joined(value)):
                self.kept.add(name, value, is_listed=True)
        for index, scheduler in enumerate(self._schedulers):
            is_handled = saves_plateaus if needs_metric(scheduler) else has_step_count(scheduler)
            adapter = KeptScheduler(scheduler, with_state=not is_handled)
            if adapter.is_needed:
                self._adapters.append(adapter)
                self.kept.add(f"scheduler.{index}", adapter)

    def _is_joined(self, value: object) -> bool:
        """The run itself decides the state of what was passed to ``join``."""
        return any(value is owner for owner in (self._model, *self._optimizers, *self._schedulers))

    def see(self, objects: Mapping[str, Any]) -> None:
        """Keep a script's ``GradScaler``, and its other objects that change. Call it once."""
        scalers = {id(x): x for x in objects.values() if isinstance(x, GradScaler)}
        unlisted = [x for x in scalers.values() if x.is_enabled() and x not in self.kept]
        for index in range(min(self._ranks.gather(len(unlisted)))):
            self.kept.add(f"scaler.{index}", unlisted[index])
        joined = (*self._optimizers, *self._schedulers)
        others = {
            name: value
            for name, value in separate_objects(objects, self._model, joined).items()
            if not (value in self.kept or value in self.averages)
            and not (privacy.is_accountant(value) or is_data_source(value))
        }
        if self._has_folder:
            self._found = FoundObjects(others, self.kept, self._ranks)
        self._own_averages.search()

    def keep_data(self, passes: Stateful, source: object) -> None:
        """Keep the position in the training data, with the number of its pass."""
        self.kept.remove(source)  # if the script has listed it, that state lacks the number
        self.kept.add("data.position", passes)

    def begin(self, inner_step: int, *, has_counted: bool) -> None:
        """Prepare for a round. Call it before the agreed weights are loaded.

        ``has_counted`` is whether the ledger has accepted an update of this member.
        """
        if not inner_step:
            self._check_initial_weights()
        elif self.weights.take_changed():
            self._warn("the agreed model replaces the weights that were loaded after join")
        if inner_step and self._has_hidden_scheduler and not self._has_begun:
            raise MisuseError(
                "this member joined a run in progress, but its optimizer has a scheduler that join"
                " has not found, so the schedule would start over",
                where="join",
                hint="pass it as join(..., scheduler=scheduler)",
                code="schedule-started-over",
            )
        self.kept.begin(inner_step)
        if self.is_private:
            privacy.check_prior(self._model)
        if self._accountants and not self._has_begun:
            self._ledger.restore()  # the script may have loaded an older checkpoint since join
            if has_counted:
                self._ledger.check_not_lost()
        self._has_begun = True

    def _check_initial_weights(self) -> None:
        with self._ranks.together():
            if name := self.weights.take_changed():
                raise MisuseError(
                    f"the script changed {name!r} after join, but training starts from the weights"
                    " that the members have agreed on, so that would be lost",
                    where="join",
                    hint="load, initialize or cast the weights before join. If a forward pass or a"
                    " constraint changes them, run it once before join too",
                    code="weights-after-join",
                )

    def before_batch(self) -> None:
        """Prepare for a batch."""
        if self.is_private:
            self._buffers.before_batch()
        self._own_averages.sample()  # a script may take a snapshot of a round's first weights

    def end_batch(self) -> bool:
        """End a batch, and return whether a private optimizer has only accumulated it.

        Such an optimizer may split a step into any number of batches, to save memory.
        """
        is_within_step = self.is_private and not self.steps.has_stepped
        self.steps.end_batch()
        self._own_averages.sample()
        self.report_undone(self._buffers.after_batch())
        if self._unshared.end_batch():
            self._check_unshared()
        return is_within_step

    def _check_unshared(self) -> None:
        with self._ranks.together():
            self._unshared.check()

    def may_announce_data(self) -> bool:
        """Return whether what torchbft finds in the data may be sent, since it has no noise."""
        if not self.is_private:
            privacy.check_not_private(self._model)
        return not self.is_private

    def report_undone(self, names: set[str]) -> None:
        """Warn of tensors whose changes a private member has undone, if there are any."""
        if names:
            self._warn(
                f"{min(names)!r} changes without the optimizer's noise, so this differentially"
                " private member undoes that change"
            )

    def withheld(self) -> set[str]:
        """Return the tensors whose changes must not leave this member."""
        if not self.is_private:
            return set()
        return privacy.tensors_without_noise(self._model, self._optimizers)

    def finish(self, inner_step: int) -> str:
        """Save all state after a round. Return why its update must not be sent, if so."""
        self._check_unshared()
        self._own_averages.check()
        self._own_averages.search()
        if self.is_private:
            privacy.check_prior(self._model)
        else:
            privacy.check_not_private(self._model)
        if self._found is not None:
            self._found.keep_changed()
        self.kept.finish(inner_step)
        error = self._ledger.save() if self._accountants else ""
        return error or self._sampling_error()

    def _sampling_error(self) -> str:
        if self.secrets is None:
            return ""
        samplers = self.secrets.samplers()
        if not self.secrets.has_sampled(samplers):
            raise privacy.sampling_error()
        return self.secrets.sampling_error(samplers)

    def after_void(self) -> None:
        """Warn a private member that a void round has cost it privacy."""
        if self.is_private:
            self._warn(
                "others may have seen the update of a void round, so its steps count towards"
                " epsilon, which will exceed a target that was set for the run's rounds"
            )

    @contextmanager
    def around_callbacks(self, inner_step: int) -> Iterator[None]:
        """Watch the ``on_round`` callbacks of the agreed model at a step."""
        self.weights.note()
        self._own_averages.sample()
        with self.kept.saving_changes(inner_step), self.averages.between_rounds():
            yield
        self._own_averages.sample()
        self._own_averages.check()
        with self._ranks.together():
            self.weights.check("in on_round")

    def close(self) -> None:
        """Give the schedulers and the averages their own behaviour back. Not collective."""
        self.averages.close()
        for adapter in self._adapters:
            adapter.close()
