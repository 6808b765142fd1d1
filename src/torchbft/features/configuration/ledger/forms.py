"""The digests of what each member would export. See ``docs/protocol/configuration.md``.

- Upon a member's statement, replace its earlier one.
- Upon more than f signers with one digest, record it as *agreed*. An honest member has it.
  Even with f = 0, one of several signers is not enough.

Honest members can differ here, in a path or a library's version, so no form stops a member.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Annotated

import msgspec

from torchbft.primitives.configuration import ExportForm
from torchbft.primitives.wire import Bytes32, Count, Name, Wire
from torchbft.protocols.round.ledger.messages import Statement
from torchbft.protocols.round.ledger.state import Jury

MAX_REVISIONS = 16
"""How often a member can correct a statement within one round."""
MAX_AGREED = 64


class DeclareForm(Statement, frozen=True, tag="export-form"):
    """A member states what it has stored for an export. A plain module needs nothing."""

    revision: Annotated[int, msgspec.Meta(ge=0, lt=MAX_REVISIONS)]
    form: ExportForm

    @property
    def slot(self) -> str:
        """One for each revision."""
        return f"export-form/{self.revision}"


class DeclaredForm(Wire, frozen=True):
    """A member's latest statement, with its round and revision."""

    author: Name
    place: tuple[Count, Count]
    form: ExportForm


class ExportForms(Wire, frozen=True, tag="export-forms"):
    """The members' latest statements, and the agreed digests of each kind, oldest first."""

    declared: tuple[DeclaredForm, ...] = ()
    tensors: tuple[Bytes32, ...] = ()
    files: tuple[Bytes32, ...] = ()
    bases: tuple[Bytes32, ...] = ()

    def of(self, name: str) -> ExportForm | None:
        """Return what a member has stated."""
        return next((one.form for one in self.declared if one.author == name), None)

    def after(self, statement: DeclareForm, members: Collection[str], signers: Jury) -> ExportForms:
        """Return the forms with one more statement, and without those of former members."""
        new = DeclaredForm(statement.author, (statement.round, statement.revision), statement.form)
        declared = {one.author: one for one in self.declared if one.author in members}
        if new.author not in declared or declared[new.author].place < new.place:
            declared[new.author] = new
        counted = [one.form for one in declared.values() if one.author in signers.members]
        f = max(signers.f, int(len(signers.members) > 1))
        return ExportForms(
            tuple(declared.values()),
            _agreed(self.tensors, [form.tensors for form in counted], f),
            _agreed(self.files, [form.files for form in counted], f),
            _agreed(self.bases, [form.bases for form in counted], f),
        )


def _agreed(before: tuple[bytes, ...], stated: list[bytes], f: int) -> tuple[bytes, ...]:
    new = (x for x, count in Counter(stated).items() if count > f and x not in before)
    return (*before, *new)[-MAX_AGREED:]
