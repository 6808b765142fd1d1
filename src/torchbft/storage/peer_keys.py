"""The three keys in a peer directory, and the member to whom they belong."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.errors import (
    ConfigError,
)
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, load_key, save_key
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.keystore import (
    VOTING_KEY,
    is_erased,
    member_entry,
    oldest_voting_key,
    own_entry,
    rotated_keys,
)

KEY_FILES = ("identity.key", VOTING_KEY, "secret.key")
"""The key files of a peer directory, in the order of the fields of ``PeerKeys``."""
WEIGHTS_FILE = "weights.safetensors"
"""The start state that ``init --weights`` or ``continue`` leaves beside a member's keys."""


@dataclass(frozen=True)
class PeerKeys:
    """The three secrets of a peer.

    Attributes:
        identity: Authenticates connections and signs the run file.
        voting: Signs votes and round statements.
        secret: Seeds commitment salts and beacon shares.
    """

    identity: SigningKey
    voting: SigningKey
    secret: SigningKey

    @staticmethod
    def generate() -> PeerKeys:
        """Return new keys without saving them."""
        return PeerKeys(*(SigningKey.generate() for _ in KEY_FILES))

    @staticmethod
    def create(folder: Path) -> PeerKeys:
        """Generate a directory's missing keys, with file mode 0600, and load all three."""
        PeerKeys.generate()._save(
            folder, [name for name in KEY_FILES if not (folder / name).exists()]
        )
        return PeerKeys.load(folder)

    @staticmethod
    def load(folder: Path) -> PeerKeys:
        """Load a peer's keys, with the oldest voting key that has not been erased.

        Raises:
            ConfigError: A key file is missing or invalid.
        """
        identity, _, secret = (folder / name for name in KEY_FILES)
        return PeerKeys(load_key(identity), oldest_voting_key(folder), load_key(secret))

    def save(self, folder: Path) -> None:
        """Write all three key files.

        Raises:
            ConfigError: A key file already exists.
        """
        self._save(folder, KEY_FILES)

    def _save(self, folder: Path, names: Sequence[str]) -> None:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        keys = dict(zip(KEY_FILES, (self.identity, self.voting, self.secret), strict=True))
        for name in names:
            save_key(folder / name, keys[name])

    def check(self, run: RunSpec, name: str, folder: Path | None = None) -> None:
        """Check that these are the keys that the roster lists for a member.

        Args:
            run: The run file.
            name: The member's name.
            folder: Its peer directory. With it, a member that was admitted during the run is
                checked against its own entry, and the voting key is left to the ledger once the
                first one has been erased.

        Raises:
            ConfigError: The member is unknown, or a key differs.
        """
        member = member_entry(run, folder, name) if folder is not None else run.member(name)
        for what, key, listed in (
            ("identity", self.identity, member.identity),
            ("voting", self.voting, member.voting),
        ):
            if what == "voting" and folder is not None and is_erased(folder / VOTING_KEY):
                continue
            rotated = rotated_keys(folder) if what == "voting" and folder is not None else []
            if listed not in (known.public.hex() for known in (key, *rotated)):
                new = f"torchbft init --name {name if what == 'voting' else 'ANOTHER'}"
                lost = f"; for keys lost during the run: torchbft members run.toml replace {name}"
                raise ConfigError(
                    f"the {what} key of {name!r} is not the one in the roster",
                    where=str(folder) if folder is not None else f"run file {run.name!r}",
                    hint="use the directory with the admitted keys; to use new keys, run"
                    f" {new} and torchbft request, and have the members admit the request"
                    + (lost if what == "identity" and run.format.has_replacements else ""),
                    code="key-not-in-roster",
                )


def peer_name(run: RunSpec, folder: Path) -> PeerId:
    """Return the name of the member whose identity key is in ``folder``.

    Raises:
        ConfigError: No member has that key.
    """
    identity = load_key(folder / KEY_FILES[0]).public.hex()
    for member in (*run.members, *own_entry(folder)):
        if member.identity == identity:
            return PeerId(member.name)
    raise ConfigError(
        f"no member of run {run.name!r} has the identity key in {folder}",
        where="run file",
        hint="ask the members to admit it: torchbft request run.toml, then torchbft admit",
        code="key-not-in-roster",
    )
