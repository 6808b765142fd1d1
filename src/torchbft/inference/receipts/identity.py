"""Hash the files that decide a model's answers, besides its weights."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from safetensors import safe_open

from torchbft.inference.receipts.format import ModelIdentity, digest_of, short_name
from torchbft.primitives.digests import sha256
from torchbft.pytorch.task import load_task, source_digest
from torchbft.tensors.state import AgreedState

_CONFIGS = (
    *("config*.json", "generation_config.json", "adapter_config.json", "modules.json"),
    *("sentence_*config.json", "[0-9]*_*/*config.json"),
)
_TOKENIZERS = ("tokenizer*", "vocab.*", "merges.txt", "*.model", "*_tokens*.json")
_TEMPLATES = ("chat_template.*", "additional_chat_templates/*", "tokenizer_config.json")


def identify_model(
    name: str, weights: bytes, sources: Sequence[Path], tokenizer: Path
) -> ModelIdentity:
    """Describe a Hugging Face model. ``sources`` are its directory, and then that of any base."""
    files = sorted(sources[0].glob("*model*.safetensors"))
    return ModelIdentity(
        short_name(name),
        weights.hex(),
        digest_of("config", [_digest_files(source, _CONFIGS) for source in sources]),
        _digest_files(tokenizer, _TOKENIZERS),
        _digest_files(tokenizer, _TEMPLATES),
        *(_origin(files[0]) if len(files) == 1 else ("", "")),
    )


def identify_task(name: str, weights: bytes, path: Path) -> ModelIdentity:
    """Describe a task's model, whose source defines its architecture and its alphabet."""
    source = source_digest(load_task(name))
    return ModelIdentity(short_name(name), weights.hex(), source, source, "", *_origin(path))


def _digest_files(directory: Path, patterns: Iterable[str]) -> str:
    paths = (path for pattern in patterns for path in directory.glob(pattern) if path.is_file())
    digests = {
        path.relative_to(directory).as_posix(): sha256("receipt/file", path.read_bytes()).hex()
        for path in paths
    }
    return digest_of("files", digests)


def _origin(path: Path) -> tuple[str, str]:
    """Return the run id and the root that ``export`` recorded, or the root of a checkpoint."""
    with safe_open(path, "pt") as file:
        metadata = file.metadata() or {}
    if "torchbft" in metadata:
        return "", AgreedState.load(path, copy=False).root().hex()
    return metadata.get("torchbft_run_id", ""), metadata.get("torchbft_root", "")
