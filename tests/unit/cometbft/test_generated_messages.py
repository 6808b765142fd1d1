"""The generated protobuf modules match their ``.proto`` sources (``make proto``)."""

from __future__ import annotations

from pathlib import Path

import pytest

protoc = pytest.importorskip("grpc_tools.protoc", reason="needs the development dependencies")

SOURCE = Path(__file__).resolve().parents[3] / "src"
PROTO_DIR = SOURCE / "torchbft" / "cometbft" / "proto"


@pytest.mark.parametrize("proto", sorted(path.name for path in PROTO_DIR.glob("*.proto")))
def test_generated_files_are_current(proto: str, tmp_path: Path) -> None:
    include = Path(protoc.__file__).parent / "_proto"
    options = (f"-I{SOURCE}", f"-I{include}", f"--python_out={tmp_path}", f"--pyi_out={tmp_path}")
    assert protoc.main(("protoc", *options, str(PROTO_DIR / proto))) == 0
    for suffix in ("_pb2.py", "_pb2.pyi"):
        name = proto.removesuffix(".proto") + suffix
        compiled = tmp_path / PROTO_DIR.relative_to(SOURCE) / name
        assert (PROTO_DIR / name).read_text() == compiled.read_text(), "run: make proto"


def test_every_generated_file_has_its_source() -> None:
    generated = {path.name.removesuffix("_pb2.py") for path in PROTO_DIR.glob("*_pb2.py")}
    assert generated == {path.stem for path in PROTO_DIR.glob("*.proto")}
    assert generated
