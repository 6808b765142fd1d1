"""``torchbft stake``: apply for a seat, relay an application, or change this member's stake."""

from __future__ import annotations

import time
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.cli.membership_view import load_membership
from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.features.credit.ledger.accounts import MAX_UNITS
from torchbft.features.credit.ledger.claims import Seat, StakeOrder, is_signed
from torchbft.features.credit.ledger.records import SeatClaim
from torchbft.features.credit.storage import order_result, save_order
from torchbft.node.admin import wake_node
from torchbft.primitives import wire
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.incentives import Stake
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.toml import decode_toml
from torchbft.signing.claims import seat_claim
from torchbft.signing.member_files import find_member, read_untrusted, to_toml, write_atomic
from torchbft.storage import keystore
from torchbft.storage.lock import is_in_use
from torchbft.storage.peer_keys import PeerKeys

MAX_APPLICATION_BYTES = 8 * 1024
WAIT_SECONDS = 60.0
"""How long the command waits for the ledger. The node keeps trying after that."""


class StakeAction(StrEnum):
    """What ``torchbft stake`` can do."""

    APPLY = "apply"
    RELAY = "relay"
    SET = "set"


class ApplicationFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``NAME.seat.toml``: an encoded ``SeatClaim`` that asks for a seat."""

    application: bytes


def stake(
    run_file: RunFile,
    action: Annotated[StakeAction, typer.Argument(metavar="apply|relay|set", help="What to do.")],
    target: Annotated[
        str,
        typer.Argument(
            metavar="[TARGET]", help="For relay, an application file. For set, a number of units."
        ),
    ] = "",
    sponsor: Annotated[
        bool, typer.Option("--sponsor", help="With relay: pay the stake from your own balance.")
    ] = False,
    new_key: Annotated[
        bool, typer.Option("--new-key", help="With apply: generate a new voting key, to return.")
    ] = False,
    name: MemberName = "",
    as_json: Json = False,
) -> None:
    """Apply for a seat, relay an application, or change a stake.

    In a run with admission = "stake", a newcomer runs apply, which writes NAME.seat.toml. Any one
    member relays that file, and no vote is needed. The stake comes from the newcomer's balance in
    the run file, or with --sponsor from the member's. On a chain, newcomers use torchbft chain
    deposit instead.

    A member runs set to bond or unbond the difference to its present stake. Setting it to 0 gives
    up the seat.

    Example: torchbft stake run.toml relay clinic-e.seat.toml --sponsor
    """
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    _check_request(run, action, target, sponsor=sponsor, new_key=new_key)
    PeerKeys.load(directory)
    _warn_if_ineffective(run, directory, action)
    if action is StakeAction.APPLY:
        if new_key:
            keystore.create_rotated_key(directory)
        path = run_file.parent / f"{me}.seat.toml"
        claim = seat_claim(run, directory, b"", applies=True)
        write_atomic(path, to_toml(ApplicationFile(wire.encode(claim))))
        print_status(
            f"wrote {path}; any one member runs: torchbft stake {shell_path(run_file.name)} relay"
            f" {path.name}\n"
            f"start your node now, and it will wait for its seat: torchbft join"
            f" {shell_path(run_file.name)}"
        )
        print_result({"name": me, "application": str(path)}, as_json=as_json, text=str(path))
        return
    order: StakeOrder
    if action is StakeAction.RELAY:
        order, text = Seat(_read_application(run, target), sponsor), "the applicant is queued"
    else:
        order = _parse_amount(target)
        text = (
            f"the stake of {me} is {order:,} units"
            if order
            else f"{me} leaves once its audits are over"
        )
    is_done = submit_order(directory, order)
    print_result({"name": me, "done": is_done}, as_json=as_json, text=text if is_done else "")


def _check_request(
    run: RunSpec, action: StakeAction, target: str, *, sponsor: bool, new_key: bool
) -> None:
    if not isinstance(run.stake, Stake):
        hint = "create a run with torchbft init --stake"
        raise ConfigError("it has no [stake] table", where="run file", hint=hint, code="no-stake")
    if action is not StakeAction.SET and run.stake.admission != "stake":
        what = 'admission is "vote", so stake buys no seat'
        hint = "use torchbft request, and have the members vote with torchbft members"
        raise ConfigError(what, where="run file", hint=hint, code="admission-by-vote")
    if action is not StakeAction.SET and run.stake.on_chain:
        what, hint = "its stake is on a chain", "apply with torchbft chain deposit"
        raise ConfigError(what, where="run file", hint=hint, code="stake-on-chain")
    problems = {
        "apply takes no TARGET": action is StakeAction.APPLY and target,
        f"{action} needs a TARGET": action is not StakeAction.APPLY and not target,
        "--sponsor applies only to relay": sponsor and action is not StakeAction.RELAY,
        "--new-key applies only to apply": new_key and action is not StakeAction.APPLY,
    }
    for what in (what for what, applies in problems.items() if applies):
        raise ConfigError(what, hint="see torchbft stake --help", code="usage")


def _warn_if_ineffective(run: RunSpec, directory: Path, action: StakeAction) -> None:
    me, membership = directory.name, load_membership(run, directory)
    if membership.is_finished:
        print_status("warning: the run has finished, so this has no effect")
    elif (action is StakeAction.APPLY) == (me in membership.members):
        state = "already has a" if action is StakeAction.APPLY else "has no"
        print_status(f"warning: {me} {state} seat, so this has no effect now")


def _parse_amount(text: str) -> int:
    with suppress(ValueError):
        if 0 <= (amount := int(text)) <= MAX_UNITS:
            return amount
    what = f"must be an integer number of units between 0 and 2**60, got {text[:40]!r}"
    raise ConfigError(what, where="TARGET", code="invalid-amount")


def _read_application(run: RunSpec, path: str) -> SeatClaim:
    hint = "the newcomer creates one beside the signed run file: torchbft stake run.toml apply"
    try:
        file = decode_toml(read_untrusted(Path(path), MAX_APPLICATION_BYTES), ApplicationFile)
        claim = wire.decode(file.application, SeatClaim)
    except DecodeError as error:
        what = f"not a valid application: {error}"
        raise ConfigError(what, where=path, hint=hint, code="invalid-application") from None
    if claim.admit is None or not is_signed(claim, run.run_id):
        what = "the application is for another run, or was modified after signing"
        raise ConfigError(what, where=path, hint=hint, code="invalid-application")
    return claim


def submit_order(directory: Path, order: StakeOrder) -> bool:
    """Hand an order to the node, and return whether it reached the ledger in time."""
    save_order(directory, order)
    if not wake_node(directory):
        print_status(f"the node of {directory.name} is not running; it will do this when it starts")
        return False
    deadline = time.monotonic() + WAIT_SECONDS
    with report_if_slow(f"waiting up to {WAIT_SECONDS:.0f} s for the ledger"):
        while order_result(directory, order) is None:
            if time.monotonic() > deadline or not is_in_use(directory):
                break
            time.sleep(0.1)
    if (error := order_result(directory, order)) is None:  # again: a node may answer and then exit
        print_status("not on the ledger yet; the order stays open, see node.log")
        return False
    if error:
        raise ConfigError(error, hint="see torchbft accounts", code="stake-order-rejected")
    return True
