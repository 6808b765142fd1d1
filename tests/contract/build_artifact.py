"""Compile the contract into the artifact that the package ships. Run it with ``make contract``."""

import hashlib
import json
from pathlib import Path

import vyper

SOURCE = Path(__file__).resolve().parents[2] / "src/torchbft/features/chain/contract/Settlement.vy"
ARTIFACT = SOURCE.with_suffix(".json")


def compile_artifact(source: str) -> dict:
    """Return the ABI and the creation code, without metadata so that comments do not change it."""
    output = vyper.compile_code(
        source, output_formats=["abi", "bytecode"], no_bytecode_metadata=True
    )
    digest = hashlib.sha256(source.encode()).hexdigest()
    return {"compiler": f"vyper {vyper.__version__}", "source_sha256": digest, **output}


if __name__ == "__main__":
    ARTIFACT.write_text(json.dumps(compile_artifact(SOURCE.read_text())) + "\n")
