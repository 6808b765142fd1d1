"""Check a receipt against the run file, the request and the response. It does not import torch."""

from __future__ import annotations

import os
import struct
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from torchbft.inference.receipts.format import (
    SIGN_DOMAIN,
    Json,
    Receipt,
    canonical,
    digest_of,
    output_of,
    request_digest,
    short_name,
)
from torchbft.inference.receipts.streams import join_stream
from torchbft.primitives.errors import INPUT_ERRORS, ReceiptError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.keys import verify
from torchbft.primitives.nesting import MAX_DEPTH, decode_json
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.wording import plural

_CLIENT_OPTIONS = ("extra_body", "extra_headers", "extra_query", "timeout")
_PAYLOADS = {
    "chat.completion": "choices",
    "text_completion": "choices",
    "response": "output",
    "list": "data",
}
_DISTRUST = "do not rely on this answer"


class VerifiedAnswer(NamedTuple):
    """A valid receipt, with the request and the output that it binds."""

    receipt: Receipt
    request: Json
    output: list[Json]


def verify_receipt(
    run: str | os.PathLike[str] | RunSpec, request: Any, response: Any, *, model: str = ""
) -> Receipt:
    """Check that f + 1 members of a run have signed this answer to this request.

    It needs neither the network nor the model, and does not import torch.
    ``docs/guides/serving.md`` has an example.

    Args:
        run: The server's run file, from a source that you trust.
        request: The keyword arguments of the ``openai`` client's call, or the JSON body.
        response: What the call returned, or its JSON. For a stream, a list of all its chunks.
        model: If given, the model must have this digest, digest of its weights or signed root.

    Returns:
        The receipt. Its ``signatures`` are by member name, ``model`` identifies the model, and
        ``ties`` lists the positions at which rounding could have given another token.

    Raises:
        ReceiptError: The receipt is missing or invalid, or is for something else.
        ConfigError: The run file is invalid or not signed.

    Warns:
        UserWarning: The run has fewer than four members, so that one signature is enough.
    """
    spec = run if isinstance(run, RunSpec) else load_run(Path(run))
    receipt = verify_answer(spec, request, response, model).receipt
    if caveat := single_signer_warning(spec):
        warnings.warn(caveat, UserWarning, stacklevel=2)
    return receipt


def single_signer_warning(run: RunSpec) -> str | None:
    """Return what a receipt of a run that tolerates no attacker fails to prove, or None."""
    count = len(run.members)
    if FaultModel(count).f:
        return None
    return (
        f"the run has {plural(count, 'member')}, so one signature is enough, and rank 0"
        " alone can make a valid receipt for any answer; to tolerate one dishonest member, serve"
        " with four or more"
    )


def verify_answer(run: RunSpec, request: Any, response: Any, model: str = "") -> VerifiedAnswer:
    """Do what ``verify_receipt`` does, and also return what the receipt binds."""
    run.check_signed()
    try:
        given, answer = _parse(request), _parse(response)
        body = given | dict.fromkeys(_CLIENT_OPTIONS) | (given.get("extra_body") or {})
        return _check(run, body, join_stream(answer) if isinstance(answer, list) else answer, model)
    except (msgspec.DecodeError, struct.error, *INPUT_ERRORS) as error:
        reason = f"{error} is missing or unknown" if isinstance(error, KeyError) else str(error)
        what = f"the request, the response or its receipt is malformed: {reason:.200}"
        hint = "pass the call's arguments as a dict, and its result unchanged"
        raise ReceiptError(what, code="receipt-malformed", hint=hint) from None


def _check(run: RunSpec, body: Json, response: Json, model: str) -> VerifiedAnswer:
    if response.get("receipt") is None:
        hint = 'send "receipt": true, and for a stream pass a list of all its chunks'
        raise ReceiptError("the response has no receipt", code="receipt-missing", hint=hint)
    receipt = msgspec.convert(response["receipt"], Receipt, strict=False)  # 3.0 is 3
    if canonical(msgspec.to_builtins(receipt)) != canonical(response["receipt"]):
        raise TypeError("a field of the receipt has another type")
    _check_signatures(run, receipt)
    if receipt.request != request_digest(body):
        hint = f"pass exactly the arguments that were sent, extra_body included; else {_DISTRUST}"
        raise ReceiptError("the receipt is for another request", code="receipt-request", hint=hint)
    if model not in ("", receipt.model.digest, receipt.model.weights, receipt.model.root):
        what = f"the receipt is for the model {receipt.model.digest}, not {model[:80]}"
        raise ReceiptError(what, code="receipt-model", hint=_DISTRUST)
    # One body can be a request for embeddings and for a response, and rank 0 picks the kind.
    for name in {*_PAYLOADS.values(), "output_text"} - {_PAYLOADS[receipt.kind]}:
        if response.get(name) is not None:
            what = f"the response has {name}, which its receipt does not cover"
            raise ReceiptError(what, code="receipt-output", hint=_DISTRUST)
    output, usage = output_of(response), response.get("usage") or receipt.usage
    for name, found, signed in (
        ("object", response["object"], receipt.kind),
        ("model", short_name(response["model"]), receipt.model.name),
        ("usage", canonical(usage), canonical(receipt.usage)),
        ("output", digest_of("output", output), receipt.output),
    ):
        if found != signed:
            what = f"the response's {name} is not what the members signed"
            raise ReceiptError(what, code="receipt-output", hint=_DISTRUST)
    return VerifiedAnswer(receipt, body, output)


def _check_signatures(run: RunSpec, receipt: Receipt) -> None:
    if receipt.run_id != run.run_id.hex():
        what = f"the receipt is from run {receipt.run_id[:16]}, not {run.run_id.hex()[:16]}"
        hint = "use the server's run file; a server without --run writes a new one at each start"
        raise ReceiptError(what, code="receipt-run", hint=hint)
    keys, digest = {x.name: bytes.fromhex(x.identity) for x in run.members}, receipt.digest
    for name, signature in receipt.signatures.items():
        if not verify(keys.get(name, b""), SIGN_DOMAIN, digest, bytes.fromhex(signature)):
            what = f"the receipt has an invalid signature of {name[:40]!r}"
            raise ReceiptError(what, code="receipt-signatures", hint=_DISTRUST)
    if (count := len(receipt.signatures)) < (needed := FaultModel(len(keys)).f + 1):
        what = f"the receipt has {count} of the {needed} required signatures"
        raise ReceiptError(what, code="receipt-signatures", hint=_DISTRUST)


def _parse(value: Any) -> Any:
    return decode_json(value) if isinstance(value, str | bytes) else _to_json(value, MAX_DEPTH)


def _to_json(value: Any, depth: int) -> Any:
    """Convert objects as the ``openai`` client does when it sends them."""
    if not depth:
        raise ValueError(f"values are nested more than {MAX_DEPTH} deep")
    if isinstance(value, str | int | float | None):
        return value
    if hasattr(value, "model_dump"):
        value = value.model_dump(exclude_unset=True, warnings=False)
    if isinstance(value, Mapping):
        return {str(key): _to_json(item, depth - 1) for key, item in value.items()}
    if isinstance(value, Iterable):
        return [_to_json(item, depth - 1) for item in value]
    if type(value).__name__ in ("NotGiven", "Omit", "Timeout"):
        return None
    raise TypeError(f"a {type(value).__name__} is not JSON")
