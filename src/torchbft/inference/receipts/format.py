"""What a receipt states, and the bytes that are hashed and signed. It does not import torch."""

from __future__ import annotations

import base64
import struct
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import Hex32, Hex64

SIGN_DOMAIN = "receipt/signature"
DELIVERY_FIELDS = ("receipt", "stream", "stream_options", "encoding_format")
"""Parameters that only say how an answer is sent. Client libraries add some by themselves."""
IGNORED = (
    *("metadata", "prediction", "safety_identifier", "service_tier"),
    *("prompt_cache_key", "prompt_cache_options", "prompt_cache_retention", "store", "user"),
)
"""Labels and hints that by definition change no answer."""
WITH_SCHEMAS = ("tools", "response_format", "text")
"""Parameters in which a member named ``parameters`` or ``schema`` is a JSON schema."""
VERSION = 4

Json = dict[str, Any]
Kind = Literal["chat.completion", "text_completion", "list", "response"]


class ModelIdentity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The model that gave an answer.

    Attributes:
        name: The last part of its name in the API.
        weights: The digest of its tensors.
        config: The digest of its configuration.
        tokenizer: The digest of its tokenizer.
        chat_template: The digest of its chat template.
        run_id: The run from which it was exported, or empty.
        root: The signed root of that export, or empty.
    """

    name: str
    weights: str
    config: str
    tokenizer: str
    chat_template: str
    run_id: str
    root: str

    @property
    def digest(self) -> str:
        """One hash of all fields."""
        return digest_of("model", msgspec.to_builtins(self))


class Receipt(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """What members have signed about one answer.

    Attributes:
        version: The format version.
        run_id: The run whose members serve the model.
        model: The model.
        dtype: The precision of the weights in memory.
        tolerance: The rounding error that they allow.
        kind: The ``object`` of the whole response.
        request: The digest of the request.
        sampling: The sampling settings, with their defaults.
        seed: The seed in decimal: the request's, or else one that follows from its digest.
        nonce: The request's nonce, or else one that rank 0 chose.
        date: What the chat template took for today, if it uses that.
        output: The digest of the response's choices, output or embeddings.
        usage: The counts of tokens.
        tokens: The generated tokens of each choice.
        ties: For each choice, the positions at which rounding could give another token. Without
            any, no other text could have got a receipt.
        signatures: By member name.
    """

    version: Annotated[int, msgspec.Meta(ge=3, le=VERSION)]
    run_id: Hex32
    model: ModelIdentity
    dtype: str
    tolerance: float
    kind: Kind
    request: Hex32
    sampling: dict[str, float | dict[str, float]]
    seed: str
    nonce: str
    date: str
    output: Hex32
    usage: dict[str, int | dict[str, int]]
    tokens: list[list[int]]
    ties: list[list[int]]
    signatures: dict[str, Hex64]

    @property
    def digest(self) -> bytes:
        """What a member signs."""
        fields = msgspec.to_builtins(self) | {"signatures": None}
        return bytes.fromhex(digest_of("statement", fields))


def short_name(model: str) -> str:
    """Return a model's name without its path or owner."""
    return model.rstrip("/").rpartition("/")[2]


def canonical(value: Any) -> bytes:
    """Encode a JSON value, independently of the order of keys and the spelling of numbers."""
    if value is None or isinstance(value, bool):
        return {None: b"n", True: b"t", False: b"f"}[value]
    if isinstance(value, int) and abs(value) > 2**53:
        return b"i%d:" % value
    if isinstance(value, int | float):
        return b"d" + struct.pack(">d", value + 0.0)  # the sum turns -0 into 0
    if isinstance(value, str):
        return b"s%d:%b" % (len(data := value.encode()), data)
    if isinstance(value, Mapping):
        keys = sorted(key for key in value if value[key] is not None)
        return b"o%d:" % len(keys) + b"".join(canonical(k) + canonical(value[k]) for k in keys)
    return b"a%d:" % len(value) + b"".join(map(canonical, value))


def digest_of(purpose: str, value: Any) -> str:
    """Return the hash of a JSON value, in hex."""
    return sha256(f"receipt/{purpose}", canonical(value)).hex()


def request_digest(body: Json) -> str:
    """Return ``Receipt.request`` for the body of a request."""
    return digest_of(
        "request", _with_exact_values(body, _in_order) | dict.fromkeys(DELIVERY_FIELDS)
    )


def with_plain_numbers(body: Json) -> Json:
    """Spell 1.0 as 1 where a model reads a request's JSON, since both have the same digest."""
    return _with_exact_values(body, _with_integers)


def _with_exact_values(body: Json, convert: Callable[[Any], Any]) -> Json:
    """Convert the values that a template prints, or of which a grammar is made."""

    def search(value: Any) -> Any:
        if not isinstance(value, dict):
            return [*map(search, value)] if isinstance(value, list) else value
        return {
            k: (convert if k in ("parameters", "schema") else search)(x) for k, x in value.items()
        }

    found = {name: search(body.get(name)) for name in WITH_SCHEMAS if name in body}
    return body | found | {"chat_template_kwargs": convert(body.get("chat_template_kwargs"))}


def _in_order(value: Any) -> Any:
    """Make the order of keys and null members count, or rank 0 could choose among the answers."""
    if isinstance(value, dict):
        return {"members": [[key, _in_order(item)] for key, item in value.items()]}
    return [*map(_in_order, value)] if isinstance(value, list) else value


def _with_integers(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_integers(item) for key, item in value.items()}
    if isinstance(value, float) and value.is_integer() and abs(value) <= 2**53:
        return int(value)
    return [*map(_with_integers, value)] if isinstance(value, list) else value


def output_of(response: Json) -> list[Json]:
    """Return the choices, output or embeddings of a whole response, in the form that is hashed."""
    if response["object"] == "response":
        return [without_empty({name: response.get(name) for name in ("status", "output")})]
    if response["object"] != "list":
        return [without_empty(choice) for choice in response["choices"]]
    return [row | {"embedding": _floats(row["embedding"])} for row in response["data"]]


def _floats(vector: Any) -> Any:
    if not isinstance(vector, str):
        return vector
    return [x for (x,) in struct.iter_unpack("<f", base64.b64decode(vector, validate=True))]


def without_empty(value: Any) -> Any:
    """Remove the members that clients may add or omit."""
    if isinstance(value, list):
        return [*map(without_empty, value)]
    if not isinstance(value, dict):
        return value
    members = ((key, without_empty(item)) for key, item in value.items())
    return {key: member for key, member in members if member not in (None, "", [], {})}
