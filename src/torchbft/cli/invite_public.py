"""``torchbft invite --public``: issue or revoke a validator's public token."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from torchbft.cli.output import print_result
from torchbft.cli.stake import submit_order
from torchbft.net.ports import is_loopback
from torchbft.node.invitations.token import (
    MAX_CONTACTS,
    MAX_TOKEN_CHARS,
    SECRET_BYTES,
    PublicToken,
    parse_token,
)
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Member, RunSpec
from torchbft.runfile.runnable import builtin_task, task_class
from torchbft.signing.member_files import write_atomic

TOKEN_FILE = "public-token.txt"


def issue_public_token(run: RunSpec, me: Member, directory: Path, *, as_json: bool) -> None:
    """Print this member's public token, which is new if it has none, and put it on the ledger."""
    _check_can_issue(run, me)
    token = _saved_token(run, directory) or _new_token(run, me)
    write_atomic(directory / TOKEN_FILE, token.text() + "\n")
    is_valid = submit_order(directory, token.guest_key.public)
    print_result({"token": token.text(), "done": is_valid}, as_json=as_json, text=token.text())
    is_own_task = run.task.name and not builtin_task(run)
    options = f" --task FILE.py:{task_class(run)}" if is_own_task else ""
    print_status(
        f"publish this token; anyone can then run: torchbft join TOKEN{options}\n"
        "to revoke it: torchbft invite --public --revoke"
    )
    if not run.relays and all(is_loopback(host) for host, _, _ in token.contacts):
        print_status("note: the validators' hosts are local, so it works only on this machine")


def revoke_public_token(run: RunSpec, me: Member, directory: Path, *, as_json: bool) -> None:
    """Revoke this member's public token. Those who have applied with it keep their places."""
    _check_can_issue(run, me)
    if _saved_token(run, directory) is None:
        print_status(f"note: {me.name} has issued no public token; each validator revokes its own")
    is_done = submit_order(directory, b"")
    (directory / TOKEN_FILE).unlink(missing_ok=True)
    text = f"{me.name} has no public token now" if is_done else ""
    print_result({"done": is_done}, as_json=as_json, text=text)


def _check_can_issue(run: RunSpec, me: Member) -> None:
    if not (run.stake and run.stake.grants):
        hint = "create a run with torchbft init --preset public, or invite members by name"
        what = "a public token needs stake.grants, which this run does not have"
        raise ConfigError(what, where="run file", hint=hint, code="no-grants")
    run.check_signed()
    if not me.validator:
        what = f"{me.name} does not vote, so it cannot issue a public token"
        raise ConfigError(what, code="not-admissible", hint="let a validator invite")


def _saved_token(run: RunSpec, directory: Path) -> PublicToken | None:
    with suppress(OSError, UnicodeError, ConfigError):
        token = parse_token((directory / TOKEN_FILE).read_text("utf-8"))
        if isinstance(token, PublicToken) and token.run_id == run.run_id:
            return token
    return None


def _new_token(run: RunSpec, me: Member) -> PublicToken:
    members = [me, *(member for member in run.validators if member.name != me.name)]
    contacts = tuple((x.host, x.port, bytes.fromhex(x.identity)) for x in members)
    secret = secrets.token_bytes(SECRET_BYTES)
    tokens = (PublicToken(run.run_id, contacts[:n], secret) for n in range(MAX_CONTACTS, 0, -1))
    longest = next(token for token in tokens if len(token.text()) <= MAX_TOKEN_CHARS)
    return longest.with_relays(run.relays)
