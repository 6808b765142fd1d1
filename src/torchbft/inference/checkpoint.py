"""Find a Hugging Face model's files, and load it without the weights that ranks shard.

Code is never loaded from a model's directory or repository.
"""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from torchbft.distributed.allreduce.arithmetic import as_bytes
from torchbft.inference.adapters import merge_adapter
from torchbft.inference.plain_model import load_plain, unused_keys
from torchbft.inference.receipts.format import ModelIdentity
from torchbft.inference.receipts.identity import identify_model, identify_task
from torchbft.inference.sentence_modules import read_modules
from torchbft.inference.tensor_parallel.sharding import (
    StoredLinear,
    is_transposed,
    planned_layers,
)
from torchbft.inference.trained_tokenizer import check_trained_tokenizer
from torchbft.primitives.digests import blake3_digest, sha256
from torchbft.primitives.errors import INPUT_ERRORS, ConfigError, StorageError
from torchbft.primitives.nesting import decode_json

HUB_NAME = re.compile(r"[A-Za-z0-9][\w.-]*(/[A-Za-z0-9][\w.-]*)?")
TOKENIZER_PATTERNS = ("*.json", "*.txt", "*.model", "*.jinja")
TOKENIZER_FILES = ("tokenizer*", "vocab.*", "*.model")
UNUSED_DIRECTORIES = ("onnx/*", "openvino/*", "coreml/*", "original/*", "runs/*")
_OLD_NAMES = {"LayerNorm.weight": "LayerNorm.gamma", "LayerNorm.bias": "LayerNorm.beta"}

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ModelFiles:
    """Where a model is on this machine.

    Attributes:
        name: Its name in the API.
        path: Its directory, or the checkpoint of a task.
        digest: The digest of its weights, which the ranks compare.
        tokenizer: The directory of its tokenizer, if that is not ``path``.
        task: The task that it was trained on, if it is not a Hugging Face model.
        identity: What a receipt states about it.
        dtype: The dtype of the weights and of votes. Receipts are computed in float32.
        device: The device to compute on.
    """

    name: str
    path: Path
    digest: bytes
    tokenizer: Path | None = None
    task: str = ""
    identity: ModelIdentity | None = None
    dtype: str = "float32"
    device: str = "cpu"

    @property
    def session_digest(self) -> bytes:
        """What ranks must have in common: the weights, the dtype, and whether they use the CPU."""
        is_cpu = torch.device(self.device).type == "cpu"
        return sha256("serve/placement", self.digest, self.dtype.encode(), bytes([is_cpu]))

    def stamps(self) -> list[tuple[int, int]]:
        """Return the size and modification time of each file of weights."""
        with library_errors(self.path):
            return [*map(_stamp, [self.path] if self.task else _weight_files(self.path))]


def _unusable(what: object, where: object, hint: str = "") -> ConfigError:
    return ConfigError(str(what), where=str(where), hint=hint, code="unusable-model")


@contextmanager
def library_errors(where: object, hint: str = "download or save the model again") -> Iterator[None]:
    """Turn the errors with which libraries reject a model's files into ConfigError."""
    try:
        yield
    except (OSError, ImportError, AssertionError, SafetensorError, *INPUT_ERRORS) as error:
        raise _unusable(str(error).strip().partition("\n")[0], where, hint) from error


def require(package: str) -> None:
    """Raise ConfigError unless an optional package is installed."""
    try:
        __import__(package)
    except ImportError:
        hint = "in a checkout of torchbft: pip install '.[huggingface]'"
        raise ConfigError(
            f"{package} is not installed", hint=hint, code="missing-dependency"
        ) from None


def locate(name: str, *, weights: bool = True) -> Path:
    """Return a local directory, or download a hub repository. Raises ConfigError."""
    if Path(name).expanduser().is_dir():
        return Path(name).expanduser()
    if Path(name).exists() or not HUB_NAME.fullmatch(name):
        raise _unusable("not a directory or a hub name", name, "for a checkpoint, add --task")
    from huggingface_hub import snapshot_download

    _log.info("downloading %s from the hub, unless it is cached", name)  # an adapter can name it
    patterns = [*TOKENIZER_PATTERNS, *(["*model*.safetensors"] if weights else [])]
    try:
        ignored = [*UNUSED_DIRECTORIES]
        return Path(snapshot_download(name, allow_patterns=patterns, ignore_patterns=ignored))
    except Exception as error:  # the hub's client raises those of its HTTP library
        what = f"not a directory, and the hub did not provide it ({type(error).__name__})"
        raise _unusable(what, name, "check the name, the network and HF_TOKEN") from error


def find_model(name: str, scratch: Path, tokenizer: str = "", task: str = "") -> ModelFiles:
    """Find or download a model, and compute the digest of its weights.

    Args:
        name: A hub name or a directory. With ``task``, a checkpoint or an exported directory.
        scratch: An empty directory, which receives a peft adapter merged into its base model.
        tokenizer: The hub name or directory of the tokenizer, for a model that has none.
        task: The character-level task that the model was trained on.

    Raises:
        ConfigError: A package or file is missing, or the model is not supported.
    """
    if task:
        path = Path(name) / "model.safetensors" if Path(name).is_dir() else Path(name)
        identity = identify_task(task, digest := weights_digest([path]), path)
        return ModelFiles(task, path, digest, task=task, identity=identity)
    require("transformers")
    folder = locate(name)
    title = Path(name).expanduser().absolute().name if folder == Path(name).expanduser() else name
    sources, words = [folder], locate(tokenizer, weights=False) if tokenizer else None
    if ((own := _transformer_directory(folder)) / "adapter_config.json").is_file():
        sources.append(_adapter_base(own))
    else:
        check_model_directory(folder)
    homes = [words] if words else [_transformer_directory(source) for source in sources]
    words = next((h for h in homes if any(any(h.glob(p)) for p in TOKENIZER_FILES)), None)
    if words is None:
        hint = "name the one that the model was trained with: --tokenizer HUB_NAME_OR_DIRECTORY"
        raise ConfigError("has no tokenizer", where=str(homes[0]), hint=hint, code="no-tokenizer")
    digest = weights_digest([file for source in sources for file in _weight_files(source)])
    for weights in own.glob("*model.safetensors"):
        with library_errors(weights):
            check_trained_tokenizer(
                weights, partial(load_tokenizer, words), is_guess=not tokenizer and words != own
            )
    if len(sources) > 1:
        folder = _merge_adapter(folder, sources[1], scratch)
    return ModelFiles(
        title, folder, digest, words, identity=identify_model(title, digest, sources, words)
    )


def load_tokenizer(folder: Path) -> Any:
    """Load a directory's tokenizer. Raises ConfigError."""
    import transformers

    with library_errors(folder, "name another tokenizer with --tokenizer"):
        return transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)


def _transformer_directory(folder: Path) -> Path:
    modules = read_modules(folder)
    return modules.transformer if modules else folder


def check_model_directory(folder: Path) -> None:
    """Raise ConfigError if ``transformers`` or the model is missing, or it is not supported."""
    require("transformers")
    if not ((transformer := _transformer_directory(folder)) / "config.json").is_file():
        raise _unusable(f"no config.json in {transformer}", "serve", "for a task's, add --task")


class _AdapterConfig(msgspec.Struct):
    base_model_name_or_path: str | None = None


def _adapter_base(folder: Path) -> Path:
    require("peft")
    path = folder / "adapter_config.json"
    with library_errors(path):
        base = decode_json(path.read_bytes(), _AdapterConfig).base_model_name_or_path
    if not base:
        raise _unusable("names no base model", path, "set base_model_name_or_path in it")
    check_model_directory(found := locate(base))
    return found


def _merge_adapter(folder: Path, base: Path, scratch: Path) -> Path:
    """Write the base model with the adapter merged in. This once holds the whole model."""
    if not ((adapter := _transformer_directory(folder)) / "adapter_model.safetensors").is_file():
        raise _unusable("no adapter_model.safetensors", adapter, "pickled adapters are not loaded")
    with library_errors(adapter, "only adapters that can be merged, such as LoRA, are served"):
        home = folder if read_modules(folder) else base
        auto = _auto_class(base, generates=read_modules(home) is None)
        merged = scratch / _transformer_directory(home).relative_to(home)
        if not merged.resolve().is_relative_to(scratch.resolve()):
            raise ValueError("modules.json names a directory outside the model's")
        merge_adapter(load_plain(auto, _transformer_directory(base)), adapter).save_pretrained(
            merged
        )
        for pattern in (
            "modules.json",
            "config_sentence_*.json",
            "[1-9]*_*",
        ):  # pooling and prompts
            for path in home.glob(pattern):
                (shutil.copytree if path.is_dir() else shutil.copyfile)(path, scratch / path.name)
        settings = _transformer_directory(home).glob("sentence_*.json")
        for path in (*settings, *adapter.glob("generation_config.json")):
            shutil.copyfile(path, merged / path.name)
    return scratch


def _weight_files(folder: Path) -> list[Path]:
    """Return the files of the transformer's weights, and those of later sentence modules."""
    home = _transformer_directory(folder)
    files = sorted({*home.glob("*model*.safetensors"), *_loaded_files(home)})
    files = files or sorted(home.glob("pytorch_model*.bin"))
    if not files:
        raise _unusable("no model.safetensors", home, "only safetensors weights are downloaded")
    later = folder.glob("[1-9]*_*/model.safetensors")
    return [*files, *sorted(later)]


def _loaded_files(folder: Path) -> list[Path]:
    """Return the safetensors files that ``transformers`` reads, without variants or old shards."""
    if (single := folder / "model.safetensors").is_file():
        return [single]
    if not (index := folder / "model.safetensors.index.json").is_file():
        return []
    with library_errors(index):
        names = decode_json(index.read_bytes(), dict[str, Any])["weight_map"].values()
        return sorted({folder / name for name in names})


def _read(path: Path, key: str) -> Tensor:
    """Return a stored tensor. It may map the file, so copy what is kept."""
    with safe_open(path, "pt") as file:
        tensor: Tensor = file.get_tensor(key)
    return tensor


def _keys(path: Path) -> list[str]:
    with library_errors(path), safe_open(path, "pt") as file:
        return list(file.keys())


def weights_digest(files: list[Path]) -> bytes:
    """Hash the tensors of some files. Metadata and the division into files do not count."""
    digests = []
    for path in files:
        if path.suffix == ".bin":
            digests.append(blake3_digest("serve/file", path.read_bytes()))
            continue
        for key in _keys(path):
            tensor = _read(path, key)
            head = f"{key} {tensor.dtype} {tuple(tensor.shape)}".encode()
            digests.append(blake3_digest("serve/tensor", head, as_bytes(tensor.reshape(-1))))
    return sha256("serve/weights", *sorted(digests))


def _auto_name(folder: Path) -> str:
    from transformers.models.auto import modeling_auto as auto

    with library_errors(folder / "config.json"):
        config = decode_json((folder / "config.json").read_bytes(), dict[str, Any])
        for name in config.get("architectures") or ():
            if name.endswith(("ForCausalLM", "GPT2LMHeadModel")):
                return "AutoModelForCausalLM"
            if name in auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.values():
                return "AutoModelForImageTextToText"
    return "AutoModel"


def _auto_class(folder: Path, *, generates: bool = True) -> Any:
    import transformers

    return getattr(transformers, _auto_name(folder) if generates else "AutoModel")


def load_reference(folder: Path, dtype: str = "float32") -> Any:
    """Load a directory's whole transformer with ``transformers``. Raises ConfigError."""
    home = _transformer_directory(folder)
    with library_errors(home):
        return load_plain(_auto_class(home, generates=read_modules(folder) is None), home, dtype)


def load_model(folder: Path | str, *, generates: bool = True, device: str = "cpu") -> Any:
    """Load a ``transformers`` model in float32, leaving the layers to be sharded on disk.

    ``parallelize`` then reads only the shards that a rank needs. Called directly, the model reads
    one layer at a time. If the files are quantized or do not match the model's parameters one to
    one, ``transformers`` loads it whole, with a warning.

    Args:
        folder: A directory written by ``save_pretrained``.
        generates: Keep the head of a causal language model.
        device: The device to compute on.

    Raises:
        ConfigError: The files are missing or damaged, or a tensor is missing or unused.
    """
    import transformers

    folder = Path(folder)
    auto = _auto_class(folder, generates=generates)
    with library_errors(folder):
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        with register_module_parameter_registration_hook(_without_storage):
            model = auto.from_config(config, trust_remote_code=False, dtype=torch.float32)
        is_quantized = getattr(config, "quantization_config", None)
        if reason := "it is quantized" if is_quantized else _attach_weights(model, folder, device):
            _log.warning("the model is loaded whole, because %s", reason)
            model = load_plain(auto, folder)
        elif model.can_generate() and (folder / "generation_config.json").is_file():
            model.generation_config = transformers.GenerationConfig.from_pretrained(folder)
        return model.to(device).eval()


def _without_storage(module: nn.Module, name: str, parameter: nn.Parameter) -> Any:
    """Move a new parameter to the meta device. Buffers stay, as files often omit them."""
    return None if parameter.is_meta else nn.Parameter(parameter.to("meta"), requires_grad=False)


def _attach_weights(model: Any, folder: Path, device: str) -> str:
    """Give a model without storage its weights. Return the reason if that is not possible."""
    places = {key: path for path in _loaded_files(folder) for key in _keys(path)}
    prefix = f"{model.base_model_prefix}."
    stored = {key.removeprefix(prefix): key for key in places}
    tensors = model.state_dict(keep_vars=True)
    readers: dict[int, Callable[[], Tensor]] = {}  # by identity, so that tied weights share one
    for name, tensor in tensors.items():
        name = name.removeprefix(prefix)
        old = [name.replace(new, old) for new, old in _OLD_NAMES.items()]
        if key := next((stored.pop(alias) for alias in (name, *old) if alias in stored), None):
            if (shape := _read(places[key], key).shape) != tensor.shape:
                return f"{key} is stored with the shape {[*shape]}"
            if (tied := readers.get(id(tensor))) and not tied().equal(_read(places[key], key)):
                return f"{key} differs from the tensor that it is tied to"
            readers[id(tensor)] = partial(_read_unchanged, places[key], key, _stamp(places[key]))
        elif name.startswith("pooler."):  # language models are saved without it, and it is unused
            readers[id(tensor)] = partial(torch.zeros, tensor.shape)
    if missing := [name for name, t in tensors.items() if id(t) not in readers]:
        return f"{missing[0]} is not in a safetensors file under that name"
    if unused := unused_keys(model, stored.values()):
        return f"{unused[0]} is not one of its tensors"
    for name, (layer, _) in planned_layers(model).items():
        bias = None if layer.bias is None else readers[id(layer.bias)]().float().clone()
        read = readers[id(layer.weight)]
        model.set_submodule(name, StoredLinear(read, bias, transposed=is_transposed(layer)))
    kept = {name: t for name, t in model.state_dict(keep_vars=True).items() if id(t) in readers}
    loaded = {id(t): readers[id(t)]().to(device, t.dtype, copy=True) for t in kept.values()}
    state = {name: loaded[id(tensor)] for name, tensor in kept.items()}
    model.load_state_dict(state, strict=False, assign=True)
    return ""


def _stamp(path: Path) -> tuple[int, int]:
    return (stat := path.stat()).st_size, stat.st_mtime_ns


def _read_unchanged(path: Path, key: str, stamp: tuple[int, int]) -> Tensor:
    if not path.is_file() or _stamp(path) != stamp:
        raise StorageError(
            "the file has changed since the model was loaded",
            where=str(path),
            hint="restart the server, and leave a model's files in place while it is served",
            code="weights-changed",
        )
    return _read(path, key)
