"""Give the moving averages in ``keep`` the values of the agreed state.

An average of a member's own steps would differ between members, and between two rounds follow
weights that only suit that member's data. So the script's calls of the update method go to a
``Probe``, which records their combined ``Decay``. That travels with the member's update, and the
node applies the members' median to the agreed models. The script's object only receives the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from torchbft.primitives.configuration import ACCEPT_VARIABLE, is_accepted
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.judging import is_judging
from torchbft.pytorch.round.averages.copies import Originals, parameters_in
from torchbft.pytorch.round.averages.probe import AverageParts, Probe, find_parts
from torchbft.pytorch.round.model_sync import Origin, checksum, load_tensor
from torchbft.pytorch.sharding.box import Box
from torchbft.tensors.decays import MAX_AVERAGES, Decay
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.layout import named_tensors
from torchbft.tensors.state import AgreedState


def own_average_hint(name: str) -> str:
    """Return how a member can have an average that differs from the others'."""
    return f"If it should be this member's own, set {ACCEPT_VARIABLE}={name}"


class _Redirect:
    """Takes the place of an update method. A copy or a pickle of the object gets the real one."""

    def __init__(self, kept: KeptAverage) -> None:
        self.kept = kept

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.kept.update(args, kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        value = self.kept.value
        return partial, (getattr(type(value), self.kept.parts.method), value)


class KeptAverage:
    """One of the script's averages.

    Its updates are in one of three places until the agreed state has them. Members may update at
    different steps, as at the end of their own epochs, so updates wait until most have some.

    Attributes:
        name: Its key in ``keep``.
        value: The script's object.
        parts: How to drive it.
        is_replaying: Whether an audit is calling the script's code, whose updates do not count.
        count_steps: If set, at most one update counts for each optimizer step.
    """

    def __init__(self, name: str, value: Any, parts: AverageParts, originals: Originals) -> None:
        self.name = name
        self.value = value
        self.parts = parts
        self.is_replaying: Callable[[], bool] = lambda: False
        self.count_steps: Callable[[], int] | None = None
        self._updated_at = 0
        original = parts.original
        buffers = [*self.holder.buffers()] if isinstance(self.holder, nn.Module) else []
        self._has_buffers = [x.shape for x in buffers] == [x.shape for x in original.buffers]
        sources = (*original.parameters, *(original.buffers if self._has_buffers else ()))
        self._names = [originals.names.get(id(tensor)) for tensor in sources]
        self._model_ids = originals.names.keys()
        self._check_tensors(sources)

        self._agreed_updates = 0
        self._waiting = Decay(name)
        """The updates from between two rounds, and from rounds that left the average as it was."""
        self._sent = Decay(name)
        """Those of the round whose outcome is due."""
        self._probe = Probe(self.holder)
        self._calls = 0
        """Those of the open round, which the probe has seen."""
        self._loaded: set[str] | None = None
        """The tensors that some agreed state has stored. None before the first."""
        self._written: tuple[torch.dtype, int] | None = None
        self._left_with: list[int] | None = None
        """Once the member has left, the checksums of the model's weights at that time."""

    @property
    def holder(self) -> Any:
        """The copy of the weights. Moving an average to a device may replace it."""
        return getattr(self.value, self.parts.holder)

    def _tensors(self) -> list[Tensor]:
        has_buffers = self._has_buffers and isinstance(self.holder, nn.Module)
        return [*parameters_in(self.holder), *(self.holder.buffers() if has_buffers else ())]

    def _check_tensors(self, sources: tuple[Tensor, ...]) -> None:
        pairs = zip(self._tensors(), sources, strict=True)
        if any(own.is_meta or Box.of(own) != Box.of(source) for own, source in pairs):
            raise MisuseError(
                f"the average {self.name!r} has no values yet, or is not sharded like the model",
                where="join",
                hint="create it after the model has been given memory and has been sharded",
                code="average-mismatch",
            )

    # The script's calls

    def redirect(self) -> None:
        """Receive the calls of the update method from now on."""
        vars(self.value)[self.parts.method] = _Redirect(self)

    def release(self) -> None:
        """Give the object its own method back."""
        found = vars(self.value).get(self.parts.method)
        if isinstance(found, _Redirect) and found.kept is self:
            del vars(self.value)[self.parts.method]

    def leave(self) -> None:
        """Ignore updates until the model changes. A loop may update after its last step."""
        self._left_with = self._model_checksums()

    def _model_checksums(self) -> list[int]:
        return [checksum(x) for x in self.parts.original.parameters if x.requires_grad]

    def update(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Handle one call of the update method."""
        if self._left_with is not None:
            if self._left_with == self._model_checksums():
                return None
            self.release()
            return getattr(type(self.value), self.parts.method)(self.value, *args, **kwargs)
        if is_judging() or self.is_replaying():
            return None
        if self.count_steps is not None:
            if self.count_steps() == self._updated_at:
                return None
            self._updated_at = self.count_steps()
        if args:
            args = (self._substitute(args[0]), *args[1:])
        else:
            kwargs = {key: self._substitute(given) for key, given in kwargs.items()}
        pending = self._waiting.updates + self._sent.updates + self._calls
        self.parts.set_counters(self.value, self._agreed_updates + pending)
        try:
            result = self.parts.update(self.value, self._probe, args, kwargs)
        finally:
            self.parts.set_counters(self.value, self._agreed_updates)
        self._calls += 1
        return result

    def _substitute(self, given: Any) -> Any:
        """Return the probe's counterpart of an argument that is a model or its parameters."""
        is_module = isinstance(given, nn.Module)
        if not is_module and (isinstance(given, str | Tensor) or not isinstance(given, Iterable)):
            return given
        first = next(iter(given.parameters() if is_module else given), None)
        if id(first) in self._model_ids and first is not self.parts.original.parameters[0]:
            raise MisuseError(
                f"the average {self.name!r} is updated with another part of the model than the one"
                " whose weights it had at join",
                hint="create it from that part, after loading that part's weights",
                code="average-mismatch",
            )
        return self._probe.model if is_module else [self._probe.model.weight]

    def _take(self) -> Decay:
        """Return the effect of the calls that the probe has seen, and start a new one."""
        if not self._calls:
            return Decay(self.name)
        shares = self._probe.shares()
        if shares is None:
            raise _not_a_mean_error(self.name)
        decay = Decay(self.name, *shares, self._calls)
        self._clear_probe()
        return decay

    def _clear_probe(self) -> None:
        self._probe = Probe(self.holder)
        self._calls = 0

    # The round

    def restart(self) -> None:
        """Forget the updates of steps that have been discarded."""
        self._sent = Decay(self.name)
        self._clear_probe()

    @contextmanager
    def between_rounds(self) -> Iterator[None]:
        """Keep the block's updates even if the next round is void."""
        head_start = self._probe, self._calls
        self._clear_probe()
        yield
        self._waiting = self._waiting.then(self._take())
        self._probe, self._calls = head_start

    def finish(self) -> Decay:
        """End a round's steps, and return the decay for its update."""
        self._sent = self._take()
        decay = self._waiting.then(self._sent)
        is_unused = not (self._agreed_updates or decay.updates)
        if is_unused and self._was_written():
            raise MisuseError(
                f"the script changes the average {self.name!r} without calling its"
                f" {self.parts.method}, so that change would be lost",
                hint=f"call average.{self.parts.method}(...) in the loop, and not through a"
                f" reference from before join. {own_average_hint(self.name)}",
                code="average-not-agreed",
            )
        return decay

    def _mark(self) -> tuple[torch.dtype, int]:
        pairs = zip(parameters_in(self.holder), self.parts.original.parameters, strict=True)
        tensor = next((own for own, x in pairs if x.requires_grad), parameters_in(self.holder)[0])
        return tensor.dtype, checksum(tensor)

    def _was_written(self) -> bool:
        """Whether the script has changed the weights since ``load``, other than by a cast."""
        dtype, found = self._mark()
        return self._written is not None and self._written[0] == dtype and self._written[1] != found

    def follow(self, state: AgreedState) -> None:
        """Take note of a state that follows from a round that counted."""
        updates = state.average_updates.get(self.name, 0)
        is_applied = updates != self._agreed_updates
        self._waiting = Decay(self.name) if is_applied else self._waiting.then(self._sent)
        self._sent = Decay(self.name)
        self._agreed_updates = updates

    def load(self, state: AgreedState, model: nn.Module) -> None:
        """Write a state's average. At the first call, the model must hold the agreed weights."""
        layout = state.layout
        origin = Origin(state.averaged(self.name) if self.name in state.average_updates else state)
        is_first = self._loaded is None
        loaded = self._loaded = (self._loaded or set()).union(layout.slices)
        live = named_tensors(model) if is_first or layout.local else {}
        for name, tensor in zip(self._names, self._tensors(), strict=True):
            if name in loaded:
                load_tensor(origin, name, tensor)
            elif name in live and (is_first or name not in layout.specs):  # frozen, or local
                local_values(tensor).copy_(local_values(live[name]))
        self.parts.set_counters(self.value, self._agreed_updates)
        self._written = None if self._agreed_updates else self._mark()


def _not_a_mean_error(name: str) -> MisuseError:
    return MisuseError(
        f"the update of {name!r} is not a weighted mean of the average and the model, so the"
        " members cannot agree on it",
        hint="let it compute d * average + (1 - d) * weights, with d between 0 and 1."
        f" {own_average_hint(name)}",
        code="average-not-linear",
    )


class KeptAverages:
    """The averages among a member's kept objects. No method needs another rank.

    Args:
        run: The run.
        model: The model, with the weights that the averages were created from.
        keep: As for ``torchbft.join``.

    Attributes:
        originals: Recognizes copies of the model.

    Raises:
        ConfigError: The run cannot have these averages.
        MisuseError: One is no weighted mean, or does not fit the model.
    """

    def __init__(self, run: RunSpec, model: nn.Module, keep: Mapping[str, Any]) -> None:
        self._model = model
        self.originals = Originals(model)
        self._kept: list[KeptAverage] = []
        self._inner_step: int | None = None
        for name in sorted(keep) if run.format.has_averages else ():
            value = keep[name]
            parts = None if is_accepted(name) else find_parts(value, model, self.originals)
            if parts is not None and parts.is_mean:
                self._kept.append(KeptAverage(name, value, parts, self.originals))
            elif parts is not None and isinstance(value, AveragedModel):
                raise _not_a_mean_error(name)
        self._check(run)

    def _check(self, run: RunSpec) -> None:
        if self._kept and run.is_gossip:
            name = self._kept[0].name
            raise ConfigError(
                f"{name!r} is a moving average of the weights, but the rounds of a gossip run have"
                " no agreed model to average",
                where="join",
                hint=f"remove it, or create the run without gossip. {own_average_hint(name)}",
                code="average-unsupported",
            )
        if len(self._kept) > MAX_AVERAGES or len({id(x.value) for x in self._kept}) < len(
            self._kept
        ):
            raise ConfigError(
                f"keep may have {MAX_AVERAGES} moving averages, each under one name, but has"
                f" {', '.join(kept.name for kept in self._kept)}",
                where="join",
                hint="remove the others",
                code="too-many-averages",
            )

    def objects(self) -> list[object]:
        """Return the averages, and their copies of the weights."""
        return [part for kept in self._kept for part in (kept.value, kept.holder)]

    def __contains__(self, value: object) -> bool:
        return any(value is part for part in self.objects())

    def ignore_while(self, is_replaying: Callable[[], bool]) -> None:
        """Do not count the updates that the script makes while an audit calls its step."""
        for kept in self._kept:
            kept.is_replaying = is_replaying

    def limit_to_steps(self, count_steps: Callable[[], int]) -> None:
        """Count one update for each step, since the others see that number.

        A private optimizer may split a step into batches, whose number depends on the sample.
        """
        for kept in self._kept:
            kept.count_steps = count_steps

    def load(self, state: AgreedState, *, is_forced: bool = False) -> None:
        """Give the averages a state's values, unless they have them."""
        is_first = self._inner_step is None
        is_new = state.inner_step != self._inner_step
        self._inner_step = state.inner_step
        for kept in self._kept:
            if is_first:
                kept.redirect()
            if is_new:
                kept.follow(state)
            if is_new or is_forced:
                kept.load(state, self._model)

    def check_agreed(self, state: AgreedState) -> None:
        """Raise ConfigError if a round that counted has left the state without an average."""
        for kept in self._kept if state.inner_step else ():
            if kept.name not in state.average_updates:
                raise ConfigError(
                    f"most members do not keep a moving average named {kept.name!r}, so the run"
                    " has none",
                    where="join",
                    hint=f"pass keep={{{kept.name!r}: ...}} at every member."
                    f" {own_average_hint(kept.name)}",
                    code="average-not-shared",
                )

    def restart(self) -> None:
        """Begin a round's steps anew."""
        for kept in self._kept:
            kept.restart()

    @contextmanager
    def between_rounds(self) -> Iterator[None]:
        """Run the script's callbacks. Their updates take effect with the next round."""
        with ExitStack() as stack:
            for kept in self._kept:
                stack.enter_context(kept.between_rounds())
            yield

    def finish(self) -> tuple[Decay, ...]:
        """End a round's steps, and return the decays for its update."""
        return tuple(kept.finish() for kept in self._kept)

    def close(self) -> None:
        """Let the averages work as usual again, once the script trains the model further."""
        for kept in self._kept:
            kept.leave()
