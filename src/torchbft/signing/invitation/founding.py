"""The founder's side of a run by invitation: gather the requests, then the signatures."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from msgspec.structs import replace

from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.guests import GuestServer
from torchbft.net.metering import Meter
from torchbft.node.invitations.handler import (
    MAX_LISTED,
    InvitationHandler,
    InvitationStage,
    Query,
    wrong_run_error,
)
from torchbft.node.invitations.records import Invitation, InvitationStore
from torchbft.node.invitations.request import JoinRequest
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.runspec import SIGN_DOMAIN, Countersignature, Member, RunSpec
from torchbft.primitives.wording import format_time
from torchbft.runfile.runnable import check_runnable
from torchbft.signing.member_entry import with_member

POLL_SECONDS = 0.1
LINGER_SECONDS = 30.0
"""How long guests have to fetch the signed file. Later ones get it from the founder's node."""


class FoundingHandler(InvitationHandler):
    """Builds the roster from the guests' requests, and collects everyone's signature on it.

    Args:
        store: The founder's invitations.
        draft: The run file without the guests.
        own: The founder's entry.
        identity: Its identity key.
        invitations: One for each guest. Some may have been used before a restart.

    Attributes:
        roster: The run file with all guests, signed by the founder. None until all have joined.
        final: The run file with all signatures, once ``serve`` has saved it.
    """

    def __init__(
        self,
        store: InvitationStore,
        draft: RunSpec,
        own: Member,
        identity: SigningKey,
        invitations: Sequence[Invitation],
    ) -> None:
        super().__init__(store, draft, own)
        self._identity = identity
        self._invitations = {invitation.nonce: invitation for invitation in invitations}
        self._signatures: dict[str, Countersignature] = {}
        self._declined: set[str] = set()
        self._served: set[str] = set()
        self._set_roster(self._build_roster(invitations))
        self.final: RunSpec | None = None

    def check_invitation(self, invitation: Invitation) -> None:
        if invitation.nonce not in self._invitations:
            raise wrong_run_error()

    def admit(self, invitation: Invitation, request: JoinRequest) -> None:
        """Add the guest to the roster. A changed entry discards the signatures so far."""
        member, used = request.member, replace(invitation, request=request)
        others = [
            invitation
            for invitation in self._invitations.values()
            if invitation.nonce != used.nonce
        ]
        if self.final is not None:
            what, hint = "the run file is already signed", "join with the same options as before"
            raise ConfigError(what, code="token-used", hint=hint)
        if member.name in (self._own.name, *(other.holder for other in others)):
            what = f"the name {member.name!r} belongs to another member"
            raise ConfigError(what, code="name-taken", hint="choose another --name")
        roster = self._build_roster([*others, used])
        self.store.save(used)
        self._invitations[used.nonce] = used
        self._set_roster(roster)
        print_status(f"{member.name} has joined with identity {member.identity[:16]}…")

    def _set_roster(self, roster: RunSpec | None) -> None:
        self.roster, self._roster_id = roster, roster.run_id if roster else b""
        self._signatures.clear()

    def _build_roster(self, invitations: Sequence[Invitation]) -> RunSpec | None:
        run, requests = (
            self.run,
            [invitation.request for invitation in invitations if invitation.request],
        )
        for request in requests:
            run = with_member(run, request.member, "request")
        try:
            run.check()
        except ConfigError as error:
            hint = "join again with another --host or --port, or from another directory"
            raise ConfigError(error.what, code=error.code, hint=hint) from None
        if len(requests) < len(invitations):
            return None
        check_runnable(run)
        return replace(run, signatures=()).signed(self._own.name, self._identity)

    def progress(
        self, invitation: Invitation, query: Query
    ) -> tuple[InvitationStage, RunSpec, str]:
        name, signature = invitation.holder, query.signature
        if self.final is not None:
            if query.known == self.dumped(self.final)[1]:
                self._served.add(name)
            return "running", self.final, ""
        if self.roster is None:
            return "gathering", self.run, self.waiting_for()
        if query.declined:
            self._declined.add(name)
            self._signatures.pop(name, None)
        elif signature and verify(query.identity, SIGN_DOMAIN, self._roster_id, signature):
            self._signatures[name] = Countersignature(member=name, signature=signature.hex())
            self._declined.discard(name)
        return "signing", self.roster, self.waiting_for()

    def waiting_for(self) -> str:
        """Describe the missing requests or, once there are none, the missing signatures."""
        guests = self._invitations.values()
        if self.roster is None:
            names = sorted(guest.name for guest in guests if guest.request is None and guest.name)
            unnamed = sum(not guest.holder for guest in guests)
            return f"{_list_names(names, unnamed)} to join"
        missing = sorted({guest.holder for guest in guests} - self._signatures.keys())
        names = [f"{name} (declined)" if name in self._declined else name for name in missing]
        return f"{_list_names(names, 0)} to sign" if names else ""

    async def serve(
        self, address: tuple[str, int] | None, save: Callable[[RunSpec], None]
    ) -> RunSpec:
        """Answer guests until all have signed, and return the run file after ``save`` has it.

        Raises:
            ConfigError: The address is unusable, or a token expired unused.
        """
        me, identity = PeerId(self._own.name), self._identity
        roster = {me: Contact(self._own.host, self._own.port, identity.public)}
        endpoint = Endpoint(
            me, identity, roster, run_id=self.run.run_id, meter=Meter(), relays=self.run.relays
        )
        server = GuestServer(identity, self)
        endpoint.on_guest = server.accept
        endpoint.is_guest = self.is_guest
        async with AsyncExitStack() as stack:
            stack.push_async_callback(server.close)
            stack.push_async_callback(endpoint.close)
            if address is not None:
                await endpoint.listen(*address)
            endpoint.listen_at_relays(self.run, print_status)
            run = await self._collect_signatures()
            save(run)
            for invitation in self._invitations.values():
                self.store.save(replace(invitation, run_id=run.run_id.hex()))
            self.final, end = run, time.monotonic() + LINGER_SECONDS
            while len(self._served) < len(self._invitations) and time.monotonic() < end:
                await asyncio.sleep(POLL_SECONDS)
        if late := sorted(
            {invitation.holder for invitation in self._invitations.values()} - self._served
        ):
            names = _list_names(late, 0)
            print_status(f"note: {names} did not fetch the run file; if their join fails, send it")
        return run

    async def _collect_signatures(self) -> RunSpec:
        shown, announced = "", None
        while (waiting_for := self.waiting_for()) or self.roster is None:
            if self.roster is not None and self.roster is not announced:
                announced = self.roster
                print_status(f"all have joined; the run id is {announced.run_id.hex()}")
            if waiting_for != shown:
                print_status(f"waiting for {(shown := waiting_for)}")
            for invitation in self._invitations.values():
                if invitation.is_expired(time.time()):
                    raise ConfigError(
                        f"the token for {invitation.name or 'a member'} expired unused at"
                        f" {format_time(invitation.expires)}",
                        code="token-expired",
                        hint="run torchbft invite again; those who have joined keep their place",
                    )
            await asyncio.sleep(POLL_SECONDS)
        signatures = (*self.roster.signatures, *self._signatures.values())
        return replace(self.roster, signatures=tuple(sorted(signatures, key=lambda s: s.member)))


def _list_names(names: Sequence[str], unnamed: int) -> str:
    more = unnamed + len(names[MAX_LISTED:])
    parts = (", ".join(names[:MAX_LISTED]), f"{more} more" if more else "")
    return " and ".join(filter(None, parts))
