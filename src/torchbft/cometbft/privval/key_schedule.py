"""Tracks which of a member's voting keys signs at which heights.

A key rotation is a validator update in block h that takes effect at height h + 2. The old key signs
below that height and the new key from there on, with a signing state that forbids anything lower.
No slot is therefore signed by two keys. The schedule is durable before block h is committed: a
crash leaves either the old term alone or both terms, and replayed blocks change nothing.

CometBFT asks for the public key after each height that it decides, once our application has
committed it (``consensus/state`` in CometBFT v0.40). The response is the key for the next height.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.cometbft.privval.signer import (
    PrivvalSigner,
    SigningError,
    answer_without_signing,
    error_response,
    request_height,
)
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.cometbft.protocol.messages import address_of
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode
from torchbft.storage.atomic_file import load_value, save_value

SCHEDULE_FILE = "terms.state"
"""Kept in the peer's directory, outside CometBFT's home. If the home and its signing states are
lost, this file still shows that a key has been in use. It is created by the first rotation.
"""
UPDATE_DELAY = 2
"""Heights from a validator update to the first block that the new set signs."""
MAX_TERMS = 64
"""The maximum number of voting keys per member."""
_HINT = "restore the newest copy of this file, or ask the members to rotate this voting key"


class KeyTerm(Wire, frozen=True):
    """A voting key and the first height that it signs. It signs until the next term starts."""

    public: Bytes32
    first: Count


class _SavedSchedule(Wire, frozen=True):
    chain_id: str
    later: Annotated[tuple[KeyTerm, ...], msgspec.Meta(max_length=MAX_TERMS)]
    """The terms of all keys but the first."""


class KeySchedule:
    """Routes privval requests to the key that signs their height.

    Args:
        home: CometBFT's home directory, which holds the signing states.
        chain_id: The run's chain ID.
        first: The member's initial voting key.
        rotated: Returns the keys created for rotations. The list may grow.
        height: Returns the last height that the application committed.

    Attributes:
        reported_key: The public key last given to CometBFT, which it votes with.

    Raises:
        StorageError: The schedule file is damaged or belongs to another run.
    """

    def __init__(
        self,
        home: Path,
        chain_id: str,
        first: SigningKey,
        rotated: Callable[[], Iterable[SigningKey]] = tuple,
        height: Callable[[], int] = lambda: 0,
    ) -> None:
        self._home, self._chain_id, self._first = home, chain_id, first
        self._rotated, self._height = rotated, height
        self._signers: dict[bytes, PrivvalSigner] = {}
        self._floor = 0
        self.terms: tuple[KeyTerm, ...] = (KeyTerm(first.public, 0), *self._load())
        self.reported_key: bytes | None = None

    def _load(self) -> tuple[KeyTerm, ...]:
        path = self._home.parent / SCHEDULE_FILE
        data = load_value(path, _HINT)
        if data is None:
            return ()
        try:
            saved = decode(data, _SavedSchedule, limit=1 << 16)
        except DecodeError as error:
            raise StorageError(
                error.what, where=str(path), code="corrupt-file", hint=_HINT
            ) from None
        if saved.chain_id != self._chain_id:
            raise StorageError("file of another run", where=str(path), code="wrong-run", hint=_HINT)
        return saved.later

    @property
    def current_key(self) -> bytes:
        """The public key that signs the next height."""
        return self._public_at(self._height() + 1)

    def is_reported_key_stale(self) -> bool:
        """Whether CometBFT still votes with a key that has been rotated."""
        return self.reported_key not in (None, self.current_key)

    def _public_at(self, height: int) -> bytes:
        return [term.public for term in self.terms if term.first <= height][-1]

    def pending_keys(self) -> Sequence[bytes]:
        """Return the public keys of rotations that are not scheduled yet."""
        known = {term.public for term in self.terms}
        return [key.public for key in self._rotated() if key.public not in known]

    # Rotation

    def on_validator_updates(self, height: int, updates: Iterable[ValidatorUpdate]) -> None:
        """Schedule our keys among a block's updates before its commit. Raises StorageError."""
        for update in updates:
            if update.power:
                self._schedule(update.public, height + UPDATE_DELAY)

    def _schedule(self, public: bytes, first: int) -> None:
        """Start a key's term at height ``first``, unless it is scheduled already or not ours."""
        if public not in self.pending_keys():
            return
        path = state_path(self._home, public)
        if not path.exists():  # it exists if a crash came before the schedule was saved
            SignState.create(path, public, self._chain_id, max(first - 1, self._floor))
        terms = sorted((*self.terms, KeyTerm(public, first)), key=lambda term: term.first)
        save_value(
            self._home.parent / SCHEDULE_FILE,
            encode(_SavedSchedule(self._chain_id, tuple(terms[1:]))),
        )
        self.terms = tuple(terms)

    def raise_floor(self, height: int) -> None:
        """Forbid keys that never signed here to sign up to ``height``. Raises StorageError."""
        self._floor = max(self._floor, height)
        for signer in self._signers.values():
            signer.state.raise_floor(self._floor)

    # Signing

    def signer_at(self, height: int) -> PrivvalSigner:
        """Return the signer for a height. Raises StorageError if its key or state is lost."""
        public = self._public_at(height)
        if public not in self._signers:
            state = SignState(state_path(self._home, public), public, self._chain_id)
            state.raise_floor(self._floor)
            self._signers[public] = PrivvalSigner(self._chain_id, self._key(public), state)
        return self._signers[public]

    def _key(self, public: bytes) -> SigningKey:
        for key in (self._first, *self._rotated()):
            if key.public == public:
                return key
        raise StorageError(
            f"the voting key {public.hex()[:16]}… is missing",
            where=str(self._home.parent),
            code="voting-key-lost",
            hint=_HINT,
        )

    def answer(self, request: pb.Message) -> pb.Message:
        """Return the response to a request, like ``PrivvalSigner.answer``."""
        public = self.current_key
        if (response := answer_without_signing(request, self._chain_id, public)) is not None:
            if response.HasField("pub_key_response"):
                self.reported_key = public
            return response
        try:
            self._check_voter(request.sign_vote_request.vote)
            signer = self.signer_at(request_height(request))
        except (SigningError, StorageError) as error:
            return error_response(request, error)
        return signer.answer(request)

    def _check_voter(self, vote: pb.Vote) -> None:
        """Raise SigningError if the vote names a key other than the scheduled one.

        That happens when CometBFT has not asked for the key since a rotation. The signature would
        be invalid and would use up the slot.
        """
        expected = address_of(self._public_at(max(vote.height, 0)))
        if vote.validator_address and vote.validator_address != expected:
            raise SigningError(f"this member votes with a different key at height {vote.height}")

    def close(self) -> None:
        """Close all signing states. Idempotent."""
        for signer in self._signers.values():
            signer.state.close()
        self._signers.clear()
