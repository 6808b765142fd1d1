"""The table of statement kinds is complete, and the ledger follows it."""

from dataclasses import MISSING, fields
from dataclasses import replace as replace_field

import pytest

from round_world import World
from torchbft.primitives.formats import LATEST_VERSION, Flag
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.kinds import CONVICTABLE, KINDS, all_kinds
from torchbft.protocols.round.ledger.rules import Role, StatementKind
from torchbft.protocols.round.ledger.validation import tx_error


def test_every_statement_has_a_row() -> None:
    rows = set(all_kinds())
    declared = m.Statement.__subclasses__()
    declared += [child for kind in declared for child in kind.__subclasses__()]
    assert rows == {kind for kind in declared if kind.__module__.startswith("torchbft.")}


def test_no_column_has_a_default() -> None:
    for column in fields(StatementKind):
        assert column.default is column.default_factory is MISSING, column.name


def test_a_kind_that_chooses_its_own_slot_name_cannot_convict() -> None:
    """``CONVICTABLE`` lists tags, and is compared with slot names."""
    assert CONVICTABLE == ("attest", "commit", "open")
    assert not [cls for cls, kind in KINDS.items() if kind.convicts and "slot" in vars(cls)]


@pytest.mark.parametrize(
    "column",
    [
        {"role": Role.NOBODY},
        {"needs": Flag(since=LATEST_VERSION + 1)},
        {"limit": 0},
        {"check": lambda statement, state: "bad content"},
        {"verify": lambda statement, state, checks: "bad proof"},
    ],
    ids=lambda column: next(iter(column)),
)
def test_validation_follows_the_table(column: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World().start()
    tx = world.commit("peer-0", 0)
    assert tx_error(tx, world.state) is None
    monkeypatch.setitem(all_kinds(), m.Commitment, replace_field(KINDS[m.Commitment], **column))
    assert tx_error(tx, world.state) is not None


def test_a_root_vote_is_not_a_valid_transaction() -> None:
    world = World().start()
    world.play_round(0)
    assert "not transactions" in tx_error(world.root_vote("peer-0", 0), world.state)
