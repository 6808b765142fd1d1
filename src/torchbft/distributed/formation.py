"""How the ranks of a new group learn each other's addresses and session keys from its store.

A store outlives its group, as when ``torchrun`` restarts the ranks. So each rank publishes an
announcement with a new key, and then the digest of all the announcements that it reads. The group
has formed once all digests are equal, since each then covers the reader's own new key.

Any rank can write to the store. Without identity keys, ranks therefore listen only on loopback.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec.structs import replace
from torch._C._distributed_c10d import PrefixStore, Store, TCPStore

from torchbft.distributed.collective_calls import GroupOptions
from torchbft.distributed.trust import Trust, is_trusted, refusal
from torchbft.net.endpoint import Contact
from torchbft.net.ports import is_loopback
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError, HaltError, MisuseError
from torchbft.primitives.keys import verify
from torchbft.primitives.wire import Bytes32, Bytes64, Wire, decode, encode

ANNOUNCEMENT_BYTES = 1024
FIRST_POLL_SECONDS, LONGEST_POLL_SECONDS = 0.002, 0.25
LOOPBACK = "127.0.0.1"


class Announcement(Wire, frozen=True):
    """A rank's entry in the store.

    Attributes:
        host: The address at which other machines could reach it.
        machine: Its host name.
        public: Its session key.
        signature: By the rank's identity key, if ``GroupOptions.publics`` is set.
    """

    host: str
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    machine: str
    public: Bytes32
    signature: Bytes64 = bytes(64)


class Formation:
    """One rank's part in forming a group.

    Attributes:
        listen_host: The address on which the rank must listen.

    Raises:
        ConfigError: The store's host does not resolve.
    """

    def __init__(self, store: Store, rank: int, size: int, options: GroupOptions) -> None:
        self._store, self._rank, self._size, self._options = store, rank, size, options
        self._host = options.host or _own_address(store)
        self._may_be_remote = bool(options.publics) or is_trusted(Trust.STORE)
        self.listen_host = self._reachable(self._host)

    def exchange(self, port: int, public: bytes, seconds: float) -> list[Contact]:
        """Announce this rank, and return all ranks' contacts.

        Raises:
            HaltError: A rank did not announce itself in time, or is impersonated.
            ConfigError: Ranks on different hosts cannot authenticate or reach each other.
        """
        own = Announcement(self._host, port, socket.gethostname(), public)
        entries = self._agree(encode(sign_announcement(own, self._rank, self._options)), seconds)
        found = [verify_announcement(x, rank, self._options) for rank, x in enumerate(entries)]
        if remote := [x for x in found if x.machine != own.machine or not _is_own(x.host)]:
            self._check_remote(found, remote[0])
        return [Contact(self._reachable(x.host), x.port, x.public) for x in found]

    def _reachable(self, host: str) -> str:
        return host if self._may_be_remote or is_loopback(host) else LOOPBACK

    def _agree(self, own: bytes, seconds: float) -> list[bytes]:
        store, ranks, deadline = self._store, range(self._size), time.monotonic() + seconds
        published, pause = b"", FIRST_POLL_SECONDS
        store.set(f"rank/{self._rank}", own.hex())
        while True:
            entries = [store.get(f"rank/{rank}") for rank in ranks]
            entries[self._rank] = own.hex().encode()
            if published != (digest := sha256("backend/roster", *entries).hex().encode()):
                store.set(f"roster/{self._rank}", (published := digest).decode())
            late = [rank for rank in ranks if store.get(f"roster/{rank}") != digest]
            if not late:
                return [_from_hex(entry) for entry in entries]
            if time.monotonic() > deadline:
                what = f"ranks {late} have not joined the group within {seconds:g} s"
                hint = "check that they are running, or increase init_process_group's timeout"
                raise HaltError(what, where="torchbft", hint=hint, code="collective-failed")
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_POLL_SECONDS)

    def _check_remote(self, found: Sequence[Announcement], remote: Announcement) -> None:
        if not self._may_be_remote:
            raise refusal(
                Trust.STORE,
                f"rank {found.index(remote)} is on another host, and without identity keys any rank"
                " could pose as the others",
                "pass pg_options=GroupOptions(key=..., publics=...) to init_process_group",
            )
        if hidden := [rank for rank, entry in enumerate(found) if is_loopback(entry.host)]:
            raise ConfigError(
                f"the ranks are on several hosts, but ranks {hidden} have a loopback address",
                where="torchbft",
                hint="give them a MASTER_ADDR that all hosts can reach, or GroupOptions(host=...)",
                code="no-address",
            )


def _from_hex(entry: bytes) -> bytes:
    try:
        return bytes.fromhex(entry.decode())
    except ValueError:
        raise DecodeError("an entry of the store is not an announcement") from None


def _own_address(store: Store) -> str:
    """Return the address of the interface that routes to the store's host."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    host = store.host if isinstance(store, TCPStore) else os.environ.get("MASTER_ADDR", LOOPBACK)
    try:
        found = socket.getaddrinfo(host.strip("[]"), 9, type=socket.SOCK_DGRAM)
        family, _, _, _, address = min(found, key=lambda entry: entry[0] != socket.AF_INET)
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # sends nothing
            return str(probe.getsockname()[0])
    except OSError as error:
        what = f"there is no route to the store's host {host!r} ({error.strerror})"
        hint = "correct MASTER_ADDR, or pass this rank's address as GroupOptions(host=...)"
        raise ConfigError(what, where="torchbft", hint=hint, code="unresolved-host") from None


def _is_own(host: str) -> bool:
    """Return whether an address belongs to this machine, and to this network namespace."""
    try:
        socket.create_server(
            (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET
        ).close()
    except OSError, ValueError, TypeError:
        return False
    return True


def sign_announcement(entry: Announcement, rank: int, options: GroupOptions) -> Announcement:
    """Sign an announcement if the group has identity keys. Raises MisuseError for a wrong key."""
    if not options.publics:
        return entry
    if options.key is None or options.key.public not in options.publics[rank : rank + 1]:
        raise MisuseError(
            f"GroupOptions.key does not match publics[{rank}]", code="rank-key-mismatch"
        )
    return replace(entry, signature=options.key.sign("backend/announcement", encode(entry)))


def verify_announcement(data: bytes, rank: int, options: GroupOptions) -> Announcement:
    """Decode a rank's announcement. Raises DecodeError, or HaltError if it is forged."""
    announcement = decode(data, Announcement, limit=ANNOUNCEMENT_BYTES)
    if options.publics:
        unsigned = encode(replace(announcement, signature=bytes(64)))
        public = b"".join(options.publics[rank : rank + 1])
        if not verify(public, "backend/announcement", unsigned, announcement.signature):
            raise HaltError(
                f"rank {rank}'s store entry has an invalid signature", code="impersonated-rank"
            )
    return announcement
