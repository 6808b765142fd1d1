"""Warn of differently configured models, also where the ledger signs no value."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from torchbft.node.fingerprints import FINGERPRINT
from torchbft.primitives.configuration import (
    Configuration,
    Entries,
    describe_differences,
    entries_of,
    load_configuration,
    mismatch_error,
)
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Wire, decode, encode


class AnnouncedConfiguration(Wire, frozen=True, tag="configured"):
    """A member's configuration. It travels as a fingerprint, and proves nothing."""

    entries: Entries


class ConfigurationWatch:
    """Compares this member's configuration with those of the peers that it is connected to."""

    def __init__(self, send: Callable[[PeerId, bytes], object]) -> None:
        self._send = send
        self._own: Configuration = {}
        self._unseen: dict[PeerId, Entries] = {}
        self._reported: set[PeerId] = set()

    def announce(self, folder: Path, peers: Iterable[PeerId] = ()) -> None:
        """Read the configuration of the trainer that has attached, and send it."""
        self._own = load_configuration(folder)
        for peer in peers:
            self.on_connected(peer)

    def on_connected(self, peer: PeerId) -> None:
        """Send this member's configuration to a peer."""
        if self._own:
            self._send(peer, FINGERPRINT + encode(AnnouncedConfiguration(entries_of(self._own))))

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Record another member's. Any other message is ignored."""
        with suppress(DecodeError):
            self._unseen[sender] = decode(message, AnnouncedConfiguration).entries

    def new_warnings(self) -> list[str]:
        """Return a warning for each peer that differs, once."""
        warnings = []
        while self._own and self._unseen:
            peer, entries = self._unseen.popitem()
            differences = describe_differences(self._own, entries, f"at {peer}")
            if differences and peer not in self._reported:
                self._reported.add(peer)
                error = mismatch_error(differences)
                warnings.append(f"{error.what}; {error.hint}")
        return warnings
