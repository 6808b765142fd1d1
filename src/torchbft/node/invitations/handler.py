"""The inviter's side of an invitation. See ``docs/protocol/invitations.md``.

The guest repeats one ``Query`` with everything that it has to say so far, and the inviter replies
with a ``RunOffer`` or a ``Rejection``. Either side can therefore restart at any point.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal

import msgspec

from torchbft.net.guests import MAX_QUERY_BYTES
from torchbft.node.invitations.records import Invitation, InvitationStore
from torchbft.node.invitations.request import JoinRequest, parse_request
from torchbft.primitives import wire
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, TorchbftError
from torchbft.primitives.keys import verify
from torchbft.primitives.runspec import Member, RunSpec, dump_run
from torchbft.primitives.toml import dump_toml
from torchbft.primitives.wording import format_time

PROOF_DOMAIN = "invitation/holder"
NEW_TOKEN_HINT = "ask the inviter for a new token"
MAX_LISTED = 8
"""Names in a line about whom a guest waits for."""

InvitationStage = Literal["gathering", "signing", "running"]
"""The founder waits for requests, or collects signatures; or the run file is final."""
_Text = Annotated[str, msgspec.Meta(max_length=2000)]


class Query(wire.Wire, frozen=True, tag="query"):
    """Guest to inviter.

    Attributes:
        identity: The guest's public identity key.
        proof: That key's signature of the public guest key, under ``PROOF_DOMAIN``.
        known: ``text_digest`` of the run file that the guest received last.
        request: Its ``JoinRequest`` as TOML or, with a public token, its encoded application in
            hex. Or empty.
        signature: Its signature of the run id, once it has confirmed.
        declined: It has seen the run file and will not sign it.
    """

    identity: wire.Bytes32
    proof: wire.Bytes64
    known: wire.Bytes32 | None = None
    request: str = ""
    signature: wire.Bytes64 | None = None
    declined: bool = False


class RunOffer(wire.Wire, frozen=True, tag="offer"):
    """Inviter to guest.

    Attributes:
        run: The run file, or empty if it is the one that the guest knows.
        inviter: The inviter's ``Member`` entry as TOML. It may have joined after the run began.
        waiting_for: Whose requests, signatures or votes are missing, or empty if none is.
    """

    stage: InvitationStage
    run: str
    inviter: _Text
    waiting_for: _Text


class Rejection(wire.Wire, frozen=True, tag="rejection"):
    """Inviter to guest: the parts of a ``ConfigError``."""

    code: Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9-]{1,40}\Z")]
    what: _Text
    hint: _Text


def text_digest(text: str) -> bytes:
    """Return the digest by which a guest avoids downloading the same run file again."""
    return sha256("invitation/run-text", text.encode())


def expired_error(expires: int) -> ConfigError:
    """Return the error for the first use of a token after it has expired."""
    what = f"the token expired at {format_time(expires)}"
    return ConfigError(what, code="token-expired", hint=NEW_TOKEN_HINT)


def reply_to(query: bytes, offer: Callable[[Query], RunOffer]) -> bytes:
    """Return the encoded offer for an encoded query, or the error as a ``Rejection``."""
    try:
        return wire.encode(offer(wire.decode(query, Query, limit=MAX_QUERY_BYTES)))
    except TorchbftError as error:
        return wire.encode(Rejection(error.code, error.what[:2000], error.hint[:2000]))


class InvitationHandler(ABC):
    """A ``GuestHandler`` that enforces a token's limits. Subclasses decide how a guest is admitted.

    Args:
        store: The inviter's invitations.
        run: The run file, or its draft.
        own: The inviter's entry.
    """

    def __init__(self, store: InvitationStore, run: RunSpec, own: Member) -> None:
        self.store = store
        self.run = run
        self._own = own
        self._dumped: tuple[RunSpec, str, bytes] | None = None

    @abstractmethod
    def check_invitation(self, invitation: Invitation) -> None:
        """Raise ConfigError if an invitation of this run's seed cannot be used now."""

    @abstractmethod
    def admit(self, invitation: Invitation, request: JoinRequest) -> None:
        """Act on a new or changed request and save it, or raise ConfigError."""

    @abstractmethod
    def progress(
        self, invitation: Invitation, query: Query
    ) -> tuple[InvitationStage, RunSpec, str]:
        """Take note of a query. Return the stage, the run file, and whom the run waits for."""

    def is_guest(self, public: bytes) -> bool:
        """See ``GuestHandler``. A token that is no longer valid counts, so that it learns why."""
        return self.store.load(public) is not None

    def answer(self, public: bytes, query: bytes) -> bytes:
        """See ``GuestHandler``."""
        return reply_to(query, partial(self._offer, public))

    def dumped(self, run: RunSpec) -> tuple[str, bytes]:
        """Return the text of a run file as guests receive it, and its ``text_digest``."""
        if self._dumped is None or self._dumped[0] is not run:
            text = dump_run(run)
            self._dumped = run, text, text_digest(text)
        return self._dumped[1:]

    def _offer(self, public: bytes, query: Query) -> RunOffer:
        invitation = self._valid_invitation(public, query)
        if query.request:
            request = parse_request(query.request, "request")
            request.check(self.run, "request")
            member = request.member
            if member.identity != query.identity.hex() or invitation.name not in ("", member.name):
                what = f"the token is not for {member.name!r} with this key"
                raise ConfigError(what, code="token-for-another", hint=NEW_TOKEN_HINT)
            if invitation.request is None or invitation.request.member != member:
                self.admit(invitation, request)
                invitation = msgspec.structs.replace(invitation, request=request)
        return self.offer(query, *self.progress(invitation, query))

    def offer(
        self, query: Query, stage: InvitationStage, run: RunSpec, waiting_for: str
    ) -> RunOffer:
        """Return the offer, with the run file unless the guest has it."""
        text, digest = self.dumped(run)
        own = dump_toml(self._own)
        return RunOffer(stage, "" if digest == query.known else text, own, waiting_for)

    def _valid_invitation(self, public: bytes, query: Query) -> Invitation:
        invitation = self.store.load(public)
        if invitation is None or invitation.revoked:
            what = "the inviter has revoked the token"
            raise ConfigError(what, code="token-revoked", hint=NEW_TOKEN_HINT)
        if not verify(query.identity, PROOF_DOMAIN, public, query.proof):
            raise ConfigError("invalid signature of the token", code="bad-request-signature")
        if invitation.request and invitation.request.member.identity != query.identity.hex():
            used = invitation.request.member
            raise ConfigError(
                f"the token was already used by {used.name!r}, identity {used.identity[:16]}…",
                code="token-used",
                hint="if that was you, join from the same directory as before; otherwise someone"
                " else has your token, so warn the inviter",
            )
        if invitation.is_expired(time.time()):
            raise expired_error(invitation.expires)
        if invitation.seed != self.run.seed:
            raise wrong_run_error()
        self.check_invitation(invitation)
        return invitation


def wrong_run_error() -> ConfigError:
    """Return the error for a token of a run that the inviter has since replaced."""
    what = "the token is for an earlier run of the inviter"
    return ConfigError(what, code="wrong-run", hint=NEW_TOKEN_HINT)
