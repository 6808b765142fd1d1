"""The folder that one CometBFT lives in, and the folder of its sockets.

config/config.toml    written anew at each start: time-outs follow the network
config/genesis.json   written once, of the run file; another content is refused
config/node_key.json  the derived connection key, 0600; never the identity key
data/                 the engine's own
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import shutil
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomli_w

from torchbft.cometbft.config import Sockets
from torchbft.cometbft.genesis import chain_id, check_genesis, genesis_bytes
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.fsync import replace_file, storage_error

MAX_SOCKET_PATH = 100
"""The kernel takes 107 bytes (103 on some systems), less the file's name."""
HOME_DIRNAME = "cometbft"
"""Below the peer's folder."""
APPLICATION, SIGNER, RPC = "abci", "signer", "rpc"
PRIVATE_FOLDER = 0o700
STORE = "blockstore.db"
"""In the engine's data: made when it first starts."""
MARK = "snapshot-under-way"
UNUSED_KEY, UNUSED_STATE = "priv_validator_key.json", "priv_validator_state.json"


class CometBftHome:
    """CometBFT's folder of one peer. ``prepare`` it before each start."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.absolute()  # the engine runs in it, and would look for it from there
        self.config = self.folder / "config"
        self.data = self.folder / "data"

    @property
    def is_fresh(self) -> bool:
        """Whether no engine was ever prepared here."""
        return not (self.config / "genesis.json").exists()

    @property
    def empty(self) -> bool:
        """Whether the engine has no chain, or only what a snapshot that broke off left of one."""
        return self._mark.exists() or not (self.data / STORE).exists()

    @property
    def _mark(self) -> Path:
        return self.folder / MARK

    def mark(self) -> None:
        """From now on what the engine has may be half a store."""
        _write(self._mark, b"")

    def unmark(self) -> None:
        """The engine's store is whole."""
        self._mark.unlink(missing_ok=True)

    def clear(self) -> None:
        """Remove half a store. Nothing is lost: no block, and no signature, which are elsewhere."""
        if self._mark.exists():
            shutil.rmtree(self.data, ignore_errors=True)
            self.unmark()

    def make(self) -> None:
        """Make the folders. Raises ConfigError, StorageError."""
        for folder in (self.folder, self.config, self.data):
            private_folder(folder)

    def check(self, run: RunSpec) -> str:
        """The chain that this folder is for. Raises ConfigError if it is another run's."""
        path = self.config / "genesis.json"
        check_genesis(_read(path), run, str(path))
        return f"that of chain {chain_id(run)}"

    def prepare(self, run: RunSpec, connection: SigningKey, settings: dict[str, Any]) -> None:
        """Write what the engine reads at its start. Raises ConfigError, StorageError."""
        self.make()
        if not (self.data / UNUSED_STATE).exists():
            # Of the key that it makes for itself and never signs with; one without the other is an
            # error to it.
            (self.config / UNUSED_KEY).unlink(missing_ok=True)
        _write(self.config / "node_key.json", node_key(connection))
        _write(self.config / "config.toml", tomli_w.dumps(settings).encode())
        if self.is_fresh:
            _write(self.config / "genesis.json", genesis_bytes(run))
        self.check(run)

    def sockets(self) -> Sockets:
        """Paths of the sockets, in a folder that only this user may enter.

        Below the home, or where its path is too long for a socket, in the system's folder for
        temporary files. Raises ConfigError if somebody else made that one.
        """
        at = self._sockets_folder()
        if at.parent == self.folder.absolute():
            private_folder(self.folder)
        private_folder(at)
        return Sockets(str(at / APPLICATION), str(at / SIGNER), str(at / RPC))

    def remove_sockets(self) -> None:
        """Leave nothing of ``sockets`` behind but the application's, which its server removes: call
        this after it. May be called twice."""
        at = self._sockets_folder()
        for name in (SIGNER, RPC):
            (at / name).unlink(missing_ok=True)
        with suppress(OSError):  # it is gone, or the application is still served
            at.rmdir()

    def _sockets_folder(self) -> Path:
        folder = self.folder.absolute() / "sockets"
        if len(os.fsencode(folder)) <= MAX_SOCKET_PATH - len(APPLICATION) - 2:
            return folder
        name = hashlib.sha256(os.fsencode(self.folder.absolute())).hexdigest()[:16]
        return Path(tempfile.gettempdir()).absolute() / f"torchbft-{os.getuid()}-{name}"


def private_folder(folder: Path) -> None:
    """Make a folder that its owner alone may enter. Raises ConfigError if it is not that."""
    try:
        folder.mkdir(mode=PRIVATE_FOLDER, parents=True, exist_ok=True)
        found = folder.lstat()
    except OSError as error:
        raise storage_error(error, folder, "making a folder") from error
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise ConfigError(
            "this is not a folder of this user's own", where=str(folder), hint="move it away"
        )
    if found.st_mode & 0o077:
        raise ConfigError(
            "this folder is open to other users", where=str(folder), hint=f"chmod 700 {folder}"
        )


def node_key(connection: SigningKey) -> bytes:
    """The content of ``node_key.json``: seed and public key, as CometBFT writes it."""
    value = base64.b64encode(connection.seed() + connection.public).decode()
    key = {"priv_key": {"type": "tendermint/PrivKeyEd25519", "value": value}}
    return json.dumps(key).encode()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise storage_error(error, path, "reading a file") from error


def _write(path: Path, content: bytes) -> None:
    """Replace a file whole; nobody else may read it."""

    def fill(at: Path) -> None:
        with open(os.open(at, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(content)

    replace_file(path, fill)
