"""The generated protobuf modules match their ``.proto`` sources (``make proto``)."""

from __future__ import annotations

import ast
import importlib
from pathlib import Path

import pytest

protoc = pytest.importorskip("grpc_tools.protoc", reason="needs the development dependencies")

SOURCE = Path(__file__).resolve().parents[3] / "src"
PROTO_DIR = SOURCE / "torchbft" / "cometbft" / "proto"


def serialized_descriptor(path: Path) -> bytes:
    """Return the schema in a generated module. Unlike the code around it, it is version-neutral."""
    (call,) = (
        node
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("AddSerializedFile")
    )
    return ast.literal_eval(call.args[0])


def declared_names(path: Path) -> dict[str, set[str]]:
    """Return the attributes of each class in a stub file."""
    classes = (n for n in ast.walk(ast.parse(path.read_text())) if isinstance(n, ast.ClassDef))
    return {
        class_.name: {ast.unparse(n.target) for n in class_.body if isinstance(n, ast.AnnAssign)}
        for class_ in classes
    }


@pytest.mark.parametrize("proto", sorted(path.name for path in PROTO_DIR.glob("*.proto")))
def test_generated_files_are_current(proto: str, tmp_path: Path) -> None:
    include = Path(protoc.__file__).parent / "_proto"
    options = (f"-I{SOURCE}", f"-I{include}", f"--python_out={tmp_path}", f"--pyi_out={tmp_path}")
    assert protoc.main(("protoc", *options, str(PROTO_DIR / proto))) == 0
    for suffix, read in (("_pb2.py", serialized_descriptor), ("_pb2.pyi", declared_names)):
        name = proto.removesuffix(".proto") + suffix
        compiled = tmp_path / PROTO_DIR.relative_to(SOURCE) / name
        assert read(PROTO_DIR / name) == read(compiled), "run: make proto"
    module = importlib.import_module(f"torchbft.cometbft.proto.{proto.removesuffix('.proto')}_pb2")
    assert module.DESCRIPTOR.serialized_pb == serialized_descriptor(compiled.with_suffix(".py"))


def test_every_generated_file_has_its_source() -> None:
    generated = {path.name.removesuffix("_pb2.py") for path in PROTO_DIR.glob("*_pb2.py")}
    assert generated == {path.stem for path in PROTO_DIR.glob("*.proto")}
    assert generated
