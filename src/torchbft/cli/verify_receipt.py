"""``torchbft verify-receipt``: check the receipt of a served answer offline."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from torchbft.cli.options import Json, run_file_in
from torchbft.cli.output import ExitCode, print_error, print_result
from torchbft.inference.receipts.client import VerifiedAnswer, single_signer_warning, verify_answer
from torchbft.inference.receipts.contradictions import find_contradiction, is_same_question
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError, DecodeError, ReceiptError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.toml import read_text

MAX_FILE_BYTES = 64 << 20


class _SavedAnswer(msgspec.Struct):
    request: Any
    response: Any


def verify_receipt(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help='A JSON file with "request" and "response".')
    ],
    run: Annotated[Path, typer.Option(help="The server's run file.", callback=run_file_in)] = Path(
        "run.toml"
    ),
    model: Annotated[
        str, typer.Option(help="Require this model digest, digest of weights or signed root.")
    ] = "",
    against: Annotated[
        Path | None, typer.Option(help="A second such file, which FILE must not contradict.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Check that f + 1 members have signed a served answer.

    The response of a stream is the list of its chunks. Exits with 0 if the receipt is valid, and
    with 1 if it is not or if it contradicts the one in --against.

    Example: torchbft verify-receipt answer.json --run run.toml
    """
    if not run.exists():
        hint = "pass the server's run file as --run; a local server writes serve-ID.toml"
        raise ConfigError("no such file", where=str(run), hint=hint, code="run-file-unreadable")
    spec = load_run(run)
    answer = _verify_file(file, spec, model, as_json)
    receipt, signers = answer.receipt, sorted(answer.receipt.signatures)
    data = {"valid": True, "signers": signers, "model": receipt.model.digest, "receipt": receipt}
    caveat = single_signer_warning(spec)
    data["warnings"] = [caveat] if caveat else []
    if caveat:
        print_status(f"warning: {caveat}")
    lines = [f"valid: signed by {', '.join(signers)} of run {receipt.run_id}"]
    lines.append(f"model {receipt.model.name!r} in {receipt.dtype}, digest {data['model']}")
    if receipt.model.root:
        lines.append(f"signed root {receipt.model.root}")
    if ties := sum(map(len, receipt.ties)):
        lines.append(f"at {ties} of its tokens, rounding could have given another")
    if against is not None:
        other = _verify_file(against, spec, model, as_json)
        found = find_contradiction(answer, other)
        both = [name for name in signers if found and name in other.receipt.signatures]
        is_same = is_same_question(answer, other)
        data |= {"same_question": is_same, "contradiction": found, "faulty": both}
        if not is_same:
            lines.append(f"not comparable: {against} has another request, seed or model")
        elif not found:
            lines.append(f"does not contradict {against}")
        else:
            lines.append(f"CONTRADICTS {against}: {found}")
            lines.append(f"all signers of one are faulty; signed both: {', '.join(both) or 'none'}")
    print_result(data, as_json=as_json, text="\n".join(lines))
    if data.get("contradiction"):
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _verify_file(path: Path, run: RunSpec, model: str, as_json: bool) -> VerifiedAnswer:
    try:
        saved = decode_json(read_text(path, MAX_FILE_BYTES), _SavedAnswer)
    except (DecodeError, msgspec.DecodeError) as error:
        hint = 'save {"request": the arguments, "response": response.model_dump()} as JSON'
        raise ConfigError(str(error), where=str(path), hint=hint, code="unreadable-file") from None
    try:
        return verify_answer(run, saved.request, saved.response, model)
    except ReceiptError as error:
        print_error(ReceiptError(error.what, where=str(path), hint=error.hint, code=error.code))
        print_result({"valid": False, "error": error.code}, as_json=as_json)
        raise typer.Exit(ExitCode.CHECK_FAILED) from None
