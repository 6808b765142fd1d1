"""Our chain checks agree with CometBFT's light client, or are stricter."""

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
from comet_swarm import needs_cometbft
from light_client import verdict

from cometbft_chain import ChainBuilder, crafted_signature
from torchbft.cometbft.protocol.checks import Genesis, link_error, record_error
from torchbft.cometbft.protocol.hashes import consensus_hash
from torchbft.cometbft.protocol.messages import ChainRecord, CometValidator, CommitSig, Timestamp
from torchbft.primitives.keys import SigningKey

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

CHAIN_ID = "light-chain"
AT = 3
"""The height that each case modifies. Block 1 is trusted, and one more block follows."""
Make = Callable[[], list[ChainRecord]]
replace = msgspec.structs.replace


def maker_of(members: int) -> ChainBuilder:
    keys = [SigningKey.derive(bytes(32), f"light/{i}") for i in range(members)]
    validators = tuple(CometValidator(key.public, 10) for key in keys)
    start = Timestamp(1_700_000_000, 0)
    genesis = Genesis(CHAIN_ID, start, validators, consensus_hash(1 << 20, -1), b"start")
    return ChainBuilder(genesis, keys)


def made(members: int = 4, **at: object) -> list[ChainRecord]:
    """Return four blocks, the third of which is built with these options."""
    maker = maker_of(members)
    for height in range(1, AT + 2):
        maker.block([b"tx%d" % height], **(at if height == AT else {}))  # type: ignore[arg-type]
    return maker.records


def zip215_signatures() -> list[ChainRecord]:
    maker = maker_of(4)
    maker.sign[maker.validators[0].public] = crafted_signature
    for height in range(1, AT + 2):
        maker.block([b"tx%d" % height])
    return maker.records


def unannounced_validators() -> list[ChainRecord]:
    """Return a chain whose third block has validators that the second did not announce."""
    records, other = made(), maker_of(7)
    other.records = records[: AT - 1]
    other.block()
    other.block()
    return other.records


def with_edited_commit(
    edit: Callable[[list[CommitSig], list[ChainRecord]], None], **at: object
) -> Make:
    """Return a factory of a chain whose third commit is edited."""

    def make() -> list[ChainRecord]:
        records = made(**at)  # type: ignore[arg-type]
        record = records[AT - 1]
        held = list(record.commit.signatures)
        edit(held, records)
        commit = replace(record.commit, signatures=tuple(held))
        records[AT - 1] = replace(record, commit=commit)
        return records

    return make


def falsify(place: int) -> Callable[[list[CommitSig], list[ChainRecord]], None]:
    def edit(held: list[CommitSig], records: list[ChainRecord]) -> None:
        data = bytearray(held[place].signature)
        data[3] ^= 4
        held[place] = replace(held[place], signature=bytes(data))

    return edit


def of_another_height(held: list[CommitSig], records: list[ChainRecord]) -> None:
    held[0] = records[AT - 2].commit.signatures[0]


def at_another_time(held: list[CommitSig], records: list[ChainRecord]) -> None:
    held[0] = replace(held[0], time=replace(held[0].time, nanos=7))


def swapped(held: list[CommitSig], records: list[ChainRecord]) -> None:
    held[0], held[1] = held[1], held[0]


def another_header() -> list[ChainRecord]:
    records = made()
    record = records[AT - 1]
    records[AT - 1] = replace(record, header=replace(record.header, app_hash=b"other"))
    return records


def ours(records: list[ChainRecord]) -> str:
    """Return the first error that our checks find up to height ``AT``, or an empty string."""
    found = [record_error(record, CHAIN_ID) for record in records[:AT]]
    found += [link_error(before, record) for before, record in pairwise(records[:AT])]
    return next((wrong for wrong in found if wrong), "")


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(made, id="a valid chain"),
        pytest.param(lambda: made(absent=[2]), id="an absent vote"),
        pytest.param(lambda: made(nil=[3]), id="a nil vote beside a quorum"),
        pytest.param(zip215_signatures, id="signatures that OpenSSL rejects"),
    ],
)
def test_both_accept_a_valid_chain(make: Make, tmp_path: Path) -> None:
    records = make()
    assert verdict(records, tmp_path, AT) == ""
    assert ours(records) == ""


@pytest.mark.parametrize(
    ("make", "engine", "ours_says"),
    [
        (lambda: made(6, absent=[1, 2]), "got 40, needed more than 40", "41"),
        (with_edited_commit(falsify(0)), "wrong signature (#0)", "invalid signature"),
        (with_edited_commit(of_another_height), "wrong signature (#0)", "invalid signature"),
        (with_edited_commit(at_another_time), "wrong signature (#0)", "invalid signature"),
        (with_edited_commit(swapped), "address mismatch at index 0", "is at the index of"),
        (another_header, "commit signs block", "the commit is for another block"),
        (unannounced_validators, "next validators", "previous block announced"),
    ],
    ids=[
        "exactly two thirds",
        "an invalid signature",
        "a signature of another height",
        "a vote at another time",
        "swapped votes",
        "another header",
        "unannounced validators",
    ],
)
def test_both_reject_an_invalid_chain_for_the_same_reason(
    make: Make, engine: str, ours_says: str, tmp_path: Path
) -> None:
    records = make()
    assert engine in verdict(records, tmp_path, AT)
    assert ours_says in ours(records)


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(with_edited_commit(falsify(3)), id="an invalid signature beyond two thirds"),
        pytest.param(with_edited_commit(falsify(0), nil=[0]), id="an invalid nil vote"),
    ],
)
def test_our_checks_are_stricter(make: Make, tmp_path: Path) -> None:
    """CometBFT's full nodes are equally strict: they reject a block with such a commit."""
    records = make()
    assert verdict(records, tmp_path, AT) == ""
    assert "invalid signature" in ours(records)
