"""The messages in Python are those of the ``.proto`` files beside them (``make proto``)."""

from collections.abc import Iterable
from importlib.resources import files
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from torchbft.cometbft.proto import abci_pb2, privval_pb2

SOURCE = Path(__file__).parents[3] / "src"


@pytest.mark.parametrize("compiled", [abci_pb2, privval_pb2])
def test_the_compiled_messages_are_those_of_the_source(compiled: object, tmp_path: Path) -> None:
    told = compiled.DESCRIPTOR  # type: ignore[attr-defined]
    out = tmp_path / "set"
    folders = [f"-I{SOURCE}", f"-I{files('grpc_tools') / '_proto'}"]
    assert protoc.main(["", *folders, f"--descriptor_set_out={out}", told.name]) == 0
    (made,) = FileDescriptorSet.FromString(out.read_bytes()).file
    _without_json_names(made.message_type)
    assert made == FileDescriptorProto.FromString(told.serialized_pb)


def _without_json_names(messages: Iterable[DescriptorProto]) -> None:
    """The generator for Python leaves them out."""
    for message in messages:
        for field in message.field:
            field.ClearField("json_name")
        _without_json_names(message.nested_type)
