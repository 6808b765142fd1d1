"""State this peer's configuration, and keep it from training with another than the run's."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from torchbft.features.configuration.ledger.forms import (
    MAX_REVISIONS,
    DeclareForm,
    ExportForms,
)
from torchbft.features.configuration.ledger.rules import (
    Configure,
    needed_statements,
    signed_configuration,
    signers,
    stated_configurations,
)
from torchbft.primitives.configuration import (
    Configuration,
    Entries,
    ExportForm,
    are_compatible,
    describe_differences,
    entries_of,
)
from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger.messages import Statement, parse
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, extension
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import StateAdvanced

HOLD_SECONDS = 30.0
"""The longest that training waits for a signed configuration, once a round is open."""


@dataclass(frozen=True, slots=True)
class Configured:
    """Input: the trainer has attached, with this configuration."""

    own: Configuration


@dataclass(frozen=True, slots=True)
class ConfigurationAwaited:
    """Effect: training waits for the statements of some of these members."""

    names: tuple[str, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class ConfigurationRejected:
    """Effect: end the trainer with an error."""

    differences: str


class ConfigurationRole(FeatureRole):
    """A peer whose model has no configuration signs only if another's has, and never waits."""

    inputs = (Configured, ExportForm)
    _form: ExportForm | None = None
    _own: Configuration | None = None
    """None before the trainer has attached, and once the comparison is over."""
    _entries: Entries = ()
    _hold_until: float | None = None
    _may_train = True

    def on_input(
        self, event: Configured | ExportForm, state: LedgerState, now: float
    ) -> list[Effect]:
        """Take the trainer's configuration, or the digests of what it has stored."""
        if isinstance(event, ExportForm):
            self._form = event
            return []
        self._own = event.own
        self._entries = entries_of(event.own)
        self._may_train = not event.own
        return []

    def allows_training(self, state: LedgerState) -> bool:
        return self._may_train

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        return [*self._declare_form(state), *self._compare(state, now)]

    def _compare(self, state: LedgerState, now: float) -> list[Effect]:
        """Compare with the signed configuration, or help to sign one."""
        if (own := self._own) is None:
            return []
        if (signed := signed_configuration(state)) is not None:
            return self._conclude(describe_differences(own, signed, "in the signed configuration"))
        stated = stated_configurations(state)
        effects = self._state_own(state, stated) if own or stated else []
        if not own or state.phase != RoundPhase.COMMIT:
            return effects
        ctx = self._ctx
        signer_names = signers(state).members
        if self._hold_until is None:
            seconds = min(HOLD_SECONDS, ctx.waits.patience("commit") / 2)
            self._hold_until = now + seconds
            effects.append(
                ConfigurationAwaited(tuple(x for x in signer_names if x != ctx.me), seconds)
            )
        if ctx.wait_until(self._hold_until, now):
            return effects
        self._may_train = True
        others = {name: entries for name, entries in stated.items() if name != ctx.me}
        differing = [
            x for x, entries in others.items() if not are_compatible(self._entries, entries)
        ]
        if len(differing) > max(len(signer_names) - needed_statements(state), signers(state).f):
            name = differing[0]  # this one can no longer get a quorum
            effects += self._conclude(describe_differences(own, stated[name], f"at {name}"))
        return effects

    def _conclude(self, differences: str) -> list[Effect]:
        self._own = None
        self._may_train = not differences
        return [ConfigurationRejected(differences)] if differences else []

    def _state_own(self, state: LedgerState, stated: dict[str, Entries]) -> list[Effect]:
        me = self._ctx.me
        if stated.get(me) == self._entries or me not in signers(state).members:
            return []
        return self._revise(state, partial(Configure, entries=self._entries))

    def _declare_form(self, state: LedgerState) -> list[Effect]:
        me = self._ctx.me
        if self._form is None or not state.genesis.format.signs_export_forms:
            return []
        if extension(state, ExportForms).of(me) == self._form or state.current.member(me) is None:
            return []
        return self._revise(state, partial(DeclareForm, form=self._form))

    def _revise(self, state: LedgerState, build: Callable[..., Statement]) -> list[Effect]:
        """Sign the round's next revision of a statement, unless the latest says the same."""
        ctx = self._ctx
        number = state.current.number
        is_pending = False
        for revision in range(MAX_REVISIONS):
            statement = build(*ctx.header(number), revision)
            if (tx := ctx.log.get(number, statement.slot)) is None:
                return [] if is_pending else ctx.log.sign(statement)
            is_pending = parse(tx).statement == statement
        return []
