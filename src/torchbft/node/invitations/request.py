"""A member's signed request to join a run, which travels as a file or with a token."""

from __future__ import annotations

import msgspec

from torchbft.primitives import wire
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.runspec import VOTED_DOMAIN, Hex32, Hex64, Member, RunSpec, voted_body
from torchbft.primitives.toml import decode_toml, unicode_forms
from torchbft.protocols.round.ledger.changes import Admit, is_certified

REQUEST_DOMAIN = "run/request"
MAX_REQUEST_BYTES = 64 * 1024
"""Ample for one member entry and two signatures."""


class JoinRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """``NAME.request.toml``: a member entry, signed by that member for one run.

    Attributes:
        run: The run's name.
        seed: The run's seed. Unlike the run id, it stays the same while members are added.
        member: The entry to add to the run file.
        admission: Certificate of the voting key for the current run id (``voted_body``). It is
            used if the member is admitted by vote during the run.
        signature: The identity key's signature of ``body``.
    """

    run: str
    seed: Hex32
    member: Member
    admission: Hex64
    signature: Hex64

    @property
    def body(self) -> bytes:
        """The signed bytes."""
        entry = msgspec.to_builtins(self.member, order="sorted")
        return wire.encode((self.run, self.seed, entry, self.admission))

    def check(self, run: RunSpec, where: str) -> None:
        """Raise ConfigError unless this is a correctly signed request for one vote in ``run``."""
        if self.seed != run.seed:
            raise ConfigError(
                f"the request is for run {self.run!r} (seed {self.seed[:8]}…), not for"
                f" {run.name!r} (seed {run.seed[:8]}…)",
                code="wrong-run",
                where=where,
                hint="ask the member to replace their run file with yours and rerun torchbft"
                " request",
            )
        identity = bytes.fromhex(self.member.identity)
        signature = bytes.fromhex(self.signature)
        forms = (msgspec.structs.replace(self, run=title) for title in unicode_forms(self.run))
        if not any(verify(identity, REQUEST_DOMAIN, form.body, signature) for form in forms):
            raise ConfigError(
                f"invalid signature from {self.member.name!r}",
                code="bad-request-signature",
                where=where,
                hint="the request was modified after signing; ask the member to send it again",
            )
        if self.member.power != 1:  # easy to overlook when signing the run file
            raise ConfigError(
                f"{self.member.name!r} requests voting power {self.member.power:,}; it must be 1",
                code="invalid-request-power",
                where=where,
                hint="ask for a request with power = 1; to weight votes, edit the run file before"
                " it is signed",
            )

    def to_change(self, run: RunSpec, where: str) -> Admit:
        """Return the change that admits the member by vote. Raises ConfigError if it is invalid."""
        self.check(run, where)
        member = self.member
        if run.ledger.kind == "cometbft" and not member.ledger_id:
            raise ConfigError(
                f"{member.name!r} has no ledger_id, which CometBFT requires",
                code="ledger-id",
                where=where,
                hint="ask the member to run torchbft init and torchbft request again",
            )
        change = Admit(
            member.name,
            bytes.fromhex(member.identity),
            bytes.fromhex(member.voting),
            bytes.fromhex(self.admission),
            member.host,
            member.port,
            member.power,
            member.contributor,
            member.validator,
            member.ledger_id,
            member.ledger_port,
        )
        try:
            wire.decode(
                wire.encode(change), Admit
            )  # the ledger's limits are stricter than the file's
        except DecodeError as error:
            what = f"the ledger would reject this request: {error}"
            raise ConfigError(what, code="invalid-request", where=where) from None
        if not is_certified(run.run_id, change.identity, change):
            raise ConfigError(
                f"{member.name!r} created this request from a different version of the run file",
                code="stale-request",
                where=where,
                hint="send the member the signed run file and ask for a new request",
            )
        return change


def sign_request(run: RunSpec, member: Member, identity: SigningKey) -> JoinRequest:
    """Return the request of ``member``, whose identity key is ``identity``, to join ``run``."""
    body = voted_body(run.run_id, member.name, bytes.fromhex(member.voting))
    admission = identity.sign(VOTED_DOMAIN, body).hex()
    unsigned = JoinRequest(
        run=run.name, seed=run.seed, member=member, admission=admission, signature="0" * 128
    )
    signature = identity.sign(REQUEST_DOMAIN, unsigned.body).hex()
    return msgspec.structs.replace(unsigned, signature=signature)


def candidate_id(change: Admit) -> str:
    """Return ``NAME@DIGEST``, which identifies one admission with all its keys and settings."""
    return f"{change.name}@{sha256('invitation/candidate', wire.encode(change)).hex()[:20]}"


def parse_request(text: str, where: str) -> JoinRequest:
    """Parse a request file. Raises ConfigError, which names ``where``, if it is malformed."""
    try:
        return decode_toml(text, JoinRequest)
    except DecodeError as error:
        what = f"not a valid request: {error}"
        hint = error.hint or "create one with torchbft request run.toml"
        raise ConfigError(what, code="invalid-request", where=where, hint=hint) from None
