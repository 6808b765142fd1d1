"""The guest's side of a public token: from the token to a place in the run's queue of applicants.

No single validator is trusted. The token authenticates the run file, and the guest asks the
validators in turn, so that one that is down or Byzantine cannot keep it out.
"""

from __future__ import annotations

import itertools
import random
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from torchbft.net.guests import GuestRejectedError
from torchbft.net.sockets import describe_failure
from torchbft.node.invitations.token import PublicToken, Token
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import parse_peer_id
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Member, RunSpec, dump_run, load_run, new_member
from torchbft.signing.claims import own_claim
from torchbft.signing.invitation import enrolment
from torchbft.signing.invitation.enrolment import GuestOptions, InviterLink
from torchbft.signing.member_files import DEFAULT_RUN_FILE, to_toml, write_atomic
from torchbft.signing.prompts import DeclinedError, is_confirmed
from torchbft.storage.keystore import create_rotated_key, own_entry, rotated_keys, save_contact
from torchbft.storage.peer_keys import KEY_FILES, PeerKeys

NAME_PREFIX = "guest-"
MAX_POLL_FACTOR = 30
"""Polling slows down to this many times ``POLL_SECONDS``, since all guests share one rate limit."""
LOST_POLLS = 8
"""After this many without an answer, an applicant leaves it to its node to wait for the seat."""


def apply_with_token(
    token: PublicToken,
    options: GuestOptions,
    check: Callable[[RunSpec, Member], bool],
    check_agreed: Callable[[RunSpec], None],
) -> tuple[Path, str]:
    """Apply for a seat, and return the run file's path and this member's name once it has one.

    The arguments are those of ``enrol``. Calling this again continues where it stopped.

    Raises:
        ConfigError: The token or the application is rejected.
        DeclinedError: The user does not agree to the run.
    """
    _check_options(options)
    run_file, keys = (options.directory or Path()) / DEFAULT_RUN_FILE, PeerKeys.generate()
    earlier = sorted(path.name for path in run_file.parent.glob(f"peers/{NAME_PREFIX}*/"))
    fresh = NAME_PREFIX + keys.identity.public.hex()[:8]
    name = parse_peer_id(options.name or next(iter(earlier), fresh))
    directory = run_file.parent / "peers" / name
    is_out = _has_lost_seat(token, run_file, directory)
    if is_out:
        print_status(f"{name} has lost its seat; it can apply again, for a new probation")
    elif enrolment.has_joined(run_file, name, token.guest_key):
        return run_file, name
    has_keys = (directory / KEY_FILES[0]).exists()
    keys = PeerKeys.load(directory) if has_keys else keys
    member = new_member(name, keys.identity, keys.voting, host="", port=0, validator=False)
    validators = _Validators(token, keys.identity)
    run = validators.fetch_run()
    if run_file.exists() and (old := load_run(run_file)).run_id != run.run_id:
        raise enrolment.other_run_error(run_file, old)
    if any(member.name == name for member in run.members):
        raise ConfigError(f"{name} is a founder", code="name-taken", hint="choose another --name")
    check(run, member)
    enrolment.show_run(run, member, directory)
    print_status(describe_terms(run))
    if not (options.yes or is_confirmed("Apply for a seat in this run?", run)):
        raise DeclinedError
    check_agreed(run)
    if not has_keys:
        keys.save(directory)
    if not (own_entry(directory) and rotated_keys(directory)):  # it lists the first voting key
        write_atomic(directory / "member.toml", to_toml(member))
    if is_out:
        (directory / enrolment.RECEIPT_FILE).unlink(missing_ok=True)
        create_rotated_key(directory)  # the ledger accepts no voting key twice
    write_atomic(run_file, dump_run(run))
    if validators.wait_for_seat(own_claim(run_file, name, b""), directory):
        enrolment.save_receipt(directory, token.guest_key, run)
        print_status(f"{name} has a seat, on probation; saved {run_file}")
    else:
        print_status("the token no longer works; if the application is queued, it keeps its place")
    return run_file, name


def describe_terms(run: RunSpec) -> str:
    """Return what a granted seat asks and pays."""
    assert run.stake
    assert run.scoring
    assert run.audit
    probation = max(run.scoring.probation_rounds, run.audit.probation)
    rows = {
        "stake": "a grant from the run; it costs you nothing, and you cannot withdraw it",
        "probation": f"at least {probation} unpaid rounds, in which your training is replayed; the"
        f" seat ends if that takes over {run.stake.probation_limit:,} rounds",
        "pay": f"a share of {run.stake.reward:,} units per round, held for"
        f" {run.stake.unbonding_rounds:,} rounds; they exist only on this run's ledger",
        "risk": "a failed audit costs the held pay and the seat",
    }
    return "\n".join(f"  {key:10} {text}" for key, text in rows.items())


def _has_lost_seat(token: PublicToken, run_file: Path, directory: Path) -> bool:
    """Ask the validators whether an earlier seat has ended. A removed node cannot connect."""
    had_seat = any((directory / name).exists() for name in (enrolment.RECEIPT_FILE, "trace.jsonl"))
    if not (had_seat and own_entry(directory) and run_file.exists()):
        return False
    validators = _Validators(token, PeerKeys.load(directory).identity)
    count = validators.count_dismissals(own_claim(run_file, directory.name, b""))
    return count > load_run(run_file).validator_faults.f


def _check_options(options: GuestOptions) -> None:
    given = options.host, options.port, options.ledger_port, options.vote or None, options.role
    if any(value is not None for value in given):
        raise ConfigError(
            "a public token gives a contributor's seat, without an open port or a vote",
            code="conflicting-options",
            hint="omit --host, --port, --ledger-port, --vote and --role",
        )


class _Validators:
    """Asks the token's contacts in turn, and later also the run file's validators."""

    def __init__(self, token: PublicToken, identity: SigningKey) -> None:
        self._token, self._identity, self._faulty = token, identity, 0
        self._links: deque[InviterLink] = deque()
        self._confirmed: set[InviterLink] = set()
        self._add(list(token.contacts))

    def fetch_run(self) -> RunSpec:
        """Return the signed run file that the token names."""
        began, run_id = time.monotonic(), self._token.run_id
        while isinstance(found := self._ask(), Exception):
            if time.monotonic() - began >= enrolment.CONTACT_SECONDS:
                raise _contact_error(found)
            time.sleep(enrolment.POLL_SECONDS)
        run = found.run
        if not (run.stake and run.stake.grants):
            raise found.misbehaviour(f"names run {run_id.hex()[:16]}…, which has no grants")
        self._faulty, self._confirmed = run.validator_faults.f, set()
        self._add([(x.host, x.port, bytes.fromhex(x.identity)) for x in run.validators])
        return run

    def count_dismissals(self, claim: bytes) -> int:
        """Return how many contacts answer that the seat for this application has ended."""
        for link in self._links:
            link.query = replace(link.query, request=claim.hex())
        errors = map(self._try, self._links)
        return sum(
            isinstance(error, ConfigError) and error.code == "seat-ended" for error in errors
        )

    def wait_for_seat(self, claim: bytes, directory: Path) -> bool:
        """Repeat the application until it has a seat, and save a validator that answers.

        Returns:
            False if the token stopped working after a validator took the application.
        """
        for link in self._links:
            link.query = replace(link.query, request=claim.hex())
        shown, answered = "", None
        for polls in itertools.count():
            found = self._ask()
            if isinstance(found, InviterLink):
                save_contact(directory, found.entry())
                if not found.offer.waiting_for:
                    break
                waiting_for, answered = " ".join(found.offer.waiting_for.split())[:200], polls
            elif answered is None:
                if isinstance(found, GuestRejectedError) and polls >= LOST_POLLS:
                    raise _contact_error(found)
                waiting_for = f"a validator ({_contact_error(found).what})"
            elif polls - answered >= LOST_POLLS:
                return False
            if waiting_for != shown:
                print_status(f"waiting for {(shown := waiting_for)}")
            time.sleep(enrolment.POLL_SECONDS * min(1 + polls // 4, MAX_POLL_FACTOR))
        return True

    def _add(self, contacts: list[tuple[str, int, bytes]]) -> None:
        known = {link.token.inviter for link in self._links}
        for host, port, key in random.sample(contacts, len(contacts)):
            if key not in known:
                contact = Token(host, port, key, None, 0, self._token.secret)
                contact = contact.with_relays(self._token.relays)
                self._links.append(InviterLink(contact, self._identity, self._token.guest_key))

    def _ask(self) -> InviterLink | Exception:
        """Return a link with an offer, or else a connection error.

        A seat counts once f + 1 validators have reported it, or all that answer. A rejection is
        raised if f + 1 give one, or if nobody makes an offer. Nor does an offer count once f + 1
        have turned the token away.
        """
        errors: list[Exception] = []
        rejections: list[ConfigError] = []
        for _ in range(len(self._links)):
            link = self._links[0]
            self._links.rotate(-1)
            if (error := self._try(link)) is not None:
                errors.append(error)
                rejections += [error] if isinstance(error, ConfigError) else []
                if link.query.request and len(rejections) > self._faulty:
                    raise rejections[0]  # or one validator's offer would keep the guest waiting
                continue
            if not link.offer.waiting_for:
                self._confirmed.add(link)
            if len(self._confirmed) > self._faulty:
                return link
            if link.offer.waiting_for and not self._is_turned_away(errors):
                return link
        if len(rejections) > (self._faulty if self._confirmed else 0):
            raise rejections[0]
        if self._confirmed and not self._is_turned_away(errors):
            return next(iter(self._confirmed))
        return next((error for error in errors if isinstance(error, GuestRejectedError)), errors[0])

    def _is_turned_away(self, errors: list[Exception]) -> bool:
        """Return whether an honest validator has just rejected an applicant's token."""
        count = sum(isinstance(error, GuestRejectedError) for error in errors)
        return bool(self._links[0].query.request) and count > self._faulty

    def _try(self, link: InviterLink) -> Exception | None:
        try:
            return link.try_to_ask() or self._run_error(link)
        except ConfigError as error:
            return GuestRejectedError(error.what) if error.code == "token-revoked" else error

    def _run_error(self, link: InviterLink) -> ConfigError | None:
        if link.run.run_id != self._token.run_id:
            return link.misbehaviour("sent another run than the token names")
        link.run.check_signed()
        link.entry()
        return None


def _contact_error(error: Exception) -> ConfigError:
    if isinstance(error, GuestRejectedError):
        return ConfigError(
            "no validator accepts the token: it was revoked, or too many use it just now",
            code="token-unknown",
            hint="try again in a minute, or ask the founders for their current token",
        )
    return ConfigError(
        f"no validator can be reached ({describe_failure(error)})",
        code="inviter-unreachable",
        hint="check your connection, and that the run is still going",
    )
