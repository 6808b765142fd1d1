"""Decoding of chain records from another member's log."""

from msgspec.structs import replace

from checks import raises
from torchbft.cometbft.protocol.messages import (
    NO_TIME,
    AccusedValidator,
    ChainRecord,
    LightClientAttack,
    decode_record,
)
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError


def test_an_unknown_field_of_evidence_is_rejected_before_its_nesting_is_followed(make_chain):
    attack = LightClientAttack(b"false", 1, (AccusedValidator(bytes(32), 1, -1),), 40, NO_TIME)
    record = replace(make_chain(4).block(), evidence=(attack,))
    assert decode_record(wire.encode(record)) == record
    fields = {name: getattr(attack, name) for name in attack.__slots__}
    nested = wire.encode(replace(record, evidence=(fields | {"more": [[[[0]]]]},)))
    with raises(DecodeError, "decode"):
        decode_record(nested)
    with raises(DecodeError, "not-canonical"):  # the type alone lets the decoder skip the field
        wire.decode(nested, ChainRecord)
