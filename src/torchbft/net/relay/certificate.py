"""A relay's TLS certificate, which is loaded again when its files change."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path

from torchbft.primitives.errors import ConfigError


class RenewedCertificate:
    """Gives each new connection the latest usable certificate.

    Attributes:
        context: The context to listen with.

    Raises:
        ConfigError: The files are unusable at the start. Later, that goes to ``notice``.
    """

    def __init__(self, chain: Path, key: Path | None, notice: Callable[[str], None]) -> None:
        self._chain = chain
        self._key = key or chain
        self._notice = notice
        self._loaded_stamps = self._stamps()
        self._latest = self._load()
        self.context = self._latest
        self.context.sni_callback = self._on_handshake

    def reload(self) -> None:
        """Read the files. A renewal may have written only one so far, so a failure is not final."""
        self._loaded_stamps = self._stamps()
        try:
            self._latest = self._load()
        except ConfigError as error:
            self._notice(f"{self._chain}: {error.what}; the previous one stays in use")
        else:
            self._notice(f"loaded the certificate {self._chain} again")

    def _on_handshake(self, connection: ssl.SSLObject, name: str | None, _: object) -> None:
        if self._stamps() != self._loaded_stamps:
            self.reload()
        connection.context = self._latest

    def _stamps(self) -> list[tuple[int, int, int]]:
        try:
            stats = [path.stat() for path in (self._chain, self._key)]
        except OSError:
            return []
        return [(stat.st_ino, stat.st_size, stat.st_ctime_ns) for stat in stats]

    def _load(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(self._chain, self._key, password="")
        except OSError as error:
            raise ConfigError(
                f"cannot load the certificate and its key ({error.strerror})",
                code="relay-certificate",
                where=str(self._chain),
                hint="pass the chain as --certificate and its unencrypted key as --key, both in"
                " PEM",
            ) from None
        return context
