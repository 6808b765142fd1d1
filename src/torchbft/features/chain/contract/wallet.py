"""A member's secp256k1 key and its RPC endpoint, both kept in its peer directory.

The key is an Ethereum keystore file (version 3), so other wallets can import and export it. The
URL of an endpoint often contains an API key, and is treated as a secret too.
"""

from __future__ import annotations

import json
import os
import secrets
from pathlib import Path
from urllib.parse import urlsplit

from eth_account import Account
from eth_keys.datatypes import PrivateKey
from msgspec import MsgspecError

from torchbft.primitives.errors import INPUT_ERRORS, ConfigError, DecodeError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.toml import read_text
from torchbft.storage.fsync import replace_file

KEY_FILE, RPC_FILE = "chain.key", "chain-rpc.key"
PASSWORD_VARIABLE, RPC_VARIABLE = "TORCHBFT_CHAIN_PASSWORD", "TORCHBFT_RPC_URL"
MAX_FILE_BYTES = 16 * 1024


def create_key(path: Path) -> PrivateKey:
    """Generate a key and save it with mode 0600, encrypted with the password in the environment.

    Raises:
        ConfigError: The file exists.
    """
    if path.exists():
        hint = "use it, or move it away first"
        raise ConfigError(
            "the key file already exists", where=str(path), hint=hint, code="key-exists"
        )
    key, password = PrivateKey(secrets.token_bytes(32)), os.environ.get(PASSWORD_VARIABLE, "")
    work = None if password else 2  # stretching an empty password would protect nothing
    _write_secret(path, json.dumps(Account.encrypt(key.to_bytes(), password, iterations=work)))
    return key


def load_key(path: Path) -> PrivateKey:
    """Decrypt a keystore file with the password in the environment, or with none.

    Raises:
        ConfigError: The file is missing, is not a keystore, has another password, or is exposed.
    """
    try:
        text = read_text(path, MAX_FILE_BYTES)
    except DecodeError as error:
        hint = "create one with torchbft chain key, or copy an Ethereum keystore file there"
        raise ConfigError(error.what, where=str(path), hint=hint, code="no-chain-key") from None
    for password in dict.fromkeys((os.environ.get(PASSWORD_VARIABLE, ""), "")):
        try:
            key = PrivateKey(bytes(Account.decrypt(decode_json(text), password)))
        except (MsgspecError, *INPUT_ERRORS) as error:
            if "MAC mismatch" not in str(error):
                what, hint = "not an Ethereum keystore file", "restore it from your backup"
                raise ConfigError(what, where=str(path), hint=hint, code="key-invalid") from None
            continue
        if not password and path.stat().st_mode & 0o077:
            what, hint = "has no password, and other users can access it", f"chmod 600 {path}"
            raise ConfigError(what, where=str(path), hint=hint, code="key-permissions")
        return key
    hint = f"set {PASSWORD_VARIABLE} to the keystore's password"
    raise ConfigError("wrong password", where=str(path), hint=hint, code="wrong-password")


def check_rpc_url(url: str) -> str:
    """Return the host of an RPC URL, which is safe to show. Raises ConfigError if it is invalid."""
    try:
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            if url.count("@") > parts.netloc.count("@"):
                return "RPC endpoint"  # the apparent host may be a password up to an unescaped "/"
            return parts.netloc.rpartition("@")[2]
    except ValueError:
        pass
    what, hint = "the RPC URL is not a valid HTTP URL", "use one like http://127.0.0.1:8545"
    raise ConfigError(what, hint=hint, code="invalid-rpc-url")


def load_rpc_url(folder: Path) -> str:
    """Return the RPC URL from the environment or from a peer directory, or an empty string."""
    try:
        return os.environ.get(RPC_VARIABLE) or read_text(folder / RPC_FILE, MAX_FILE_BYTES).strip()
    except DecodeError:
        return ""


def save_rpc_url(folder: Path, url: str) -> None:
    """Remember the RPC URL for later commands and for the node."""
    _write_secret(folder / RPC_FILE, url)


def _write_secret(path: Path, text: str) -> None:
    def fill(temporary: Path) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        with open(os.open(temporary, flags, 0o600), "w", encoding="utf-8") as file:
            file.write(text + "\n")

    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    replace_file(path, fill)
