"""The invitations that a member has issued, one file each in its peer directory.

A file holds no secret: a token is derived from it and the member's identity key.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from torchbft.node.invitations.request import MAX_REQUEST_BYTES, JoinRequest
from torchbft.node.invitations.token import SECRET_BYTES, Token, UnixTime
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Hex32
from torchbft.primitives.toml import decode_toml, dump_toml, read_text
from torchbft.primitives.wording import format_time
from torchbft.storage.fsync import replace_file

INVITATIONS_DIR = "invitations"


class Invitation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the inviter knows about one token.

    Attributes:
        name: The invited name, or empty for any.
        seed: The seed of the run.
        run_id: The run's id. Empty until the founders have signed.
        request: The request of the member that used the token.
    """

    host: str
    port: int
    name: str
    expires: UnixTime
    nonce: Hex32
    seed: Hex32
    run_id: str = ""
    revoked: bool = False
    relays: tuple[str, ...] = ()
    request: JoinRequest | None = None

    @property
    def holder(self) -> str:
        """The name that used the token or may use it, or empty if any may."""
        return self.request.member.name if self.request else self.name

    def is_expired(self, now: float) -> bool:
        """Return whether the token is unused and can no longer be used."""
        return self.request is None and now >= self.expires


class InvitationStore:
    """Reads and writes invitations, which are named by their public guest key.

    Args:
        folder: The inviter's peer directory.
        identity: Its identity key.
    """

    def __init__(self, folder: Path, identity: SigningKey) -> None:
        self._directory = folder / INVITATIONS_DIR
        self._identity = identity

    def token(self, invitation: Invitation) -> Token:
        """Return the token of an invitation."""
        secret = sha256("invitation/secret", self._identity.seed(), invitation.nonce.encode())
        return Token(
            invitation.host,
            invitation.port,
            self._identity.public,
            invitation.name or None,
            invitation.expires,
            secret[:SECRET_BYTES],
        ).with_relays(invitation.relays)

    def save(self, invitation: Invitation) -> None:
        """Create or replace an invitation durably. Raises StorageError."""
        path = self._directory / f"{self.token(invitation).guest_key.public.hex()}.toml"
        text = dump_toml(invitation)
        self._directory.mkdir(exist_ok=True)
        replace_file(path, lambda temporary: temporary.write_text(text, encoding="utf-8"))

    def load(self, guest: bytes) -> Invitation | None:
        """Return the invitation with this public guest key, if there is a readable one."""
        return _read(self._directory / f"{guest.hex()}.toml")

    def load_all(self) -> list[Invitation]:
        """See ``load_invitations``."""
        return load_invitations(self._directory.parent)


def load_invitations(folder: Path) -> list[Invitation]:
    """Return a member's readable invitations that are not revoked, in a stable order."""
    paths = filter(Path.is_file, sorted((folder / INVITATIONS_DIR).glob("*.toml")))
    return [
        invitation
        for invitation in map(_read, paths)
        if invitation is not None and not invitation.revoked
    ]


def describe_open_invitations(run_dir: Path, now: float) -> list[str]:
    """Return a line for each token that can still be used, or that is founding the run."""
    lines = []
    for log_path in (
        one for folder in run_dir.glob("peers/*/") for one in load_invitations(folder)
    ):
        if log_path.request is not None and not log_path.run_id:
            lines.append(f"{log_path.holder} has joined; the run starts once all have signed")
        elif log_path.request is None and not log_path.is_expired(now):
            until = format_time(log_path.expires)
            lines.append(
                f"waiting for {log_path.name or 'a guest'} to use its token, until {until}"
            )
    return sorted(lines)


def _read(path: Path) -> Invitation | None:
    with suppress(DecodeError):
        return decode_toml(read_text(path, MAX_REQUEST_BYTES), Invitation)
    return None
