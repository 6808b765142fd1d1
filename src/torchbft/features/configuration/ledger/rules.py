"""The model's configuration on the ledger. See ``docs/protocol/configuration.md``.

- Upon a signer's statement, replace its earlier one.
- Upon enough statements that agree with each setting's most common value, sign those settings of
  theirs that more than f have. That is final.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec

from torchbft.features.configuration.ledger.forms import (
    MAX_REVISIONS,
    DeclareForm,
    ExportForms,
)
from torchbft.primitives.configuration import Entries, are_compatible
from torchbft.primitives.formats import Format
from torchbft.primitives.wire import Count, Name, Wire
from torchbft.protocols.round.ledger.events import Event
from torchbft.protocols.round.ledger.jury import panel_of
from torchbft.protocols.round.ledger.messages import Statement
from torchbft.protocols.round.ledger.rules import FeatureRules, Role, Step, feature_statement
from torchbft.protocols.round.ledger.state import Jury, LedgerState, extension, with_extension


class ConfigurationSettings(Wire, frozen=True, tag="configuration"):
    """Marks the genesis of a run that signs its model's configuration."""


class Configure(Statement, frozen=True, tag="configure"):
    """A signer states its model's configuration, sorted by name. A plain module's is empty."""

    revision: Annotated[int, msgspec.Meta(ge=0, lt=MAX_REVISIONS)]
    entries: Entries

    @property
    def slot(self) -> str:
        """One for each revision."""
        return f"configure/{self.revision}"


class StatedConfiguration(Wire, frozen=True):
    """A member's latest statement, with its round and revision."""

    author: Name
    place: tuple[Count, Count]
    entries: Entries


class Configurations(Wire, frozen=True, tag="configurations"):
    """The signers' statements, until a configuration is ``signed``."""

    stated: tuple[StatedConfiguration, ...] = ()
    signed: tuple[tuple[bytes, str], ...] | None = None


def signed_configuration(state: LedgerState) -> Entries | None:
    """Return the configuration that a quorum has signed, if there is one."""
    return extension(state, Configurations).signed


def signers(state: LedgerState) -> Jury:
    """Return the present committee, or else the jury.

    A majority of light members could otherwise sign a configuration that stops every founder.
    """
    return panel_of(state, state.current)


def stated_configurations(state: LedgerState) -> dict[str, Entries]:
    """Return the latest statement of each present signer."""
    names = signers(state).members
    return {
        x.author: x.entries for x in extension(state, Configurations).stated if x.author in names
    }


def needed_statements(state: LedgerState) -> int:
    """Return the quorum: a majority of the signers, and more than 2f."""
    jury = signers(state)
    return max(len(jury.members) // 2, 2 * jury.f) + 1


def _configure_error(statement: Configure, state: LedgerState) -> str | None:
    if signed_configuration(state) is not None or statement.round != state.current.number:
        return f"round {statement.round} takes no configuration"
    if statement.author not in signers(state).members:
        return f"{statement.author} is not asked to sign the configuration"
    names = [name for name, _ in statement.entries]
    return None if names == sorted({*names}) else "the settings must be sorted and distinct"


def _apply_configure(statement: Configure, state: LedgerState) -> Step:
    current = stated_configurations(state)
    stated = {x.author: x for x in extension(state, Configurations).stated if x.author in current}
    place = statement.round, statement.revision
    if statement.author not in stated or stated[statement.author].place < place:
        stated[statement.author] = StatedConfiguration(statement.author, place, statement.entries)
    return with_extension(state, Configurations(tuple(stated.values()))), []


def _form_error(statement: DeclareForm, state: LedgerState) -> str | None:
    is_current = statement.round == state.current.number
    return None if is_current else f"round {statement.round} takes no export form"


def _apply_form(statement: DeclareForm, state: LedgerState) -> Step:
    members = {member.name for member in state.members}
    forms = extension(state, ExportForms).after(statement, members, signers(state))
    return with_extension(state, forms), []


def _counts(configurations: Iterable[Entries]) -> Counter[tuple[bytes, str]]:
    return Counter(entry for entries in configurations for entry in entries)


def _agreeing(stated: Sequence[Entries], *, more_than: int) -> list[Entries]:
    """Return the statements that fit each setting's most common value, if enough have that."""
    counts = _counts(stated)
    backed = (entry for entry, count in counts.items() if count > more_than)
    rarest_first = sorted(backed, key=lambda entry: (counts[entry], entry))
    commonest = tuple(dict(rarest_first).items())
    return [entries for entries in stated if are_compatible(entries, commonest)]


def _tally(state: LedgerState, events: Sequence[Event]) -> Step:
    if not extension(state, Configurations).stated:
        return state, []
    f = signers(state).f
    # A statement that is outvoted in one setting must not decide a tie in another.
    plausible = _agreeing([*stated_configurations(state).values()], more_than=f)
    agreeing = _agreeing(plausible, more_than=0)
    if len(agreeing) < needed_statements(state):
        return state, []
    signed = sorted(entry for entry, count in _counts(agreeing).items() if count > f)
    return with_extension(state, Configurations(signed=tuple(signed))), []


RULES = FeatureRules(
    settings=(ConfigurationSettings,),
    from_run=lambda run: [ConfigurationSettings()],
    extensions=(Configurations, ExportForms),
    statements={
        Configure: feature_statement(
            Role.CONTRIBUTOR, _configure_error, _apply_configure, needs=Format.signs_configuration
        ),
        DeclareForm: feature_statement(
            Role.MEMBER, _form_error, _apply_form, needs=Format.signs_export_forms
        ),
    },
    follows_secrets=False,
    on_events=_tally,
)
