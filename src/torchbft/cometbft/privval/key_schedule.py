"""Which of a member's voting keys signs at which heights, durable before the block that says so.

A rotation is a validator update in some block h, in force from h + 2 on. Below, the old key signs;
from there on the new one, whose signing state is made so that it signs nothing below. So no slot
is signed by two keys, and a crash at any point leaves either the old term alone or both. Blocks
that the engine hands over again say what is known already.

The engine asks for the key after each height that it decides (CometBFT v0.40, ``consensus/state``),
when our application has committed that height: the answer is the key of the next one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.cometbft.privval.signer import (
    PrivvalSigner,
    RefusedError,
    height_of,
    plain_answer,
    refusal_of,
)
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode
from torchbft.protocols.cometbft.messages import address_of
from torchbft.storage.atomic_file import load_value, save_value

TERMS = "terms.state"
"""In the peer's folder, not the engine's: if that one is lost, with the signing states in it, it is
still known that a key had a term. Not there before the first rotation."""
IN_FORCE_AFTER = 2
"""Heights from a validator update to the first that the new set signs."""
MAX_TERMS = 64
"""As many as a member has voting keys."""
_HINT = "restore the newest copy of this file, or ask the members to rotate this voting key"


class Term(Wire, frozen=True):
    """A voting key and the first height that it signs; it ends where the next one begins."""

    public: Bytes32
    first: Count


class _Saved(Wire, frozen=True):
    chain_id: str
    later: Annotated[tuple[Term, ...], msgspec.Meta(max_length=MAX_TERMS)]
    """Those after the first."""


class KeySchedule:
    """The signers of one member, by height. ``first``: its voting key at the run's start, or when
    it was admitted; ``more``: the keys of rotations, which may grow; ``height``: of the last block
    that the application committed.

    Raises StorageError if the file of the terms is damaged or another run's.
    """

    def __init__(
        self,
        home: Path,
        chain_id: str,
        first: SigningKey,
        more: Callable[[], Iterable[SigningKey]] = tuple,
        height: Callable[[], int] = lambda: 0,
    ) -> None:
        self._home, self._chain_id, self._first = home, chain_id, first
        self._more, self._height = more, height
        self._signers: dict[bytes, PrivvalSigner] = {}
        self._floor = 0
        self.terms: tuple[Term, ...] = (Term(first.public, 0), *self._load())
        self.told: bytes | None = None
        """The key that the engine votes with: the last one it was told."""

    def _load(self) -> tuple[Term, ...]:
        path = self._home.parent / TERMS
        data = load_value(path, _HINT)
        if data is None:
            return ()
        try:
            saved = decode(data, _Saved, limit=1 << 16)
        except DecodeError as error:
            raise StorageError(error.what, where=str(path), hint=_HINT) from None
        if saved.chain_id != self._chain_id:
            raise StorageError("this file is another run's", where=str(path), hint=_HINT)
        return saved.later

    @property
    def due(self) -> bytes:
        """The key that votes at the next height."""
        return self._public_at(self._height() + 1)

    def _public_at(self, height: int) -> bytes:
        return [term.public for term in self.terms if term.first <= height][-1]

    def waiting(self) -> Sequence[bytes]:
        """Keys of rotations that are not in force yet."""
        known = {term.public for term in self.terms}
        return [key.public for key in self._more() if key.public not in known]

    # --- terms begin ------------------------------------------------------------------------------

    def follow(self, height: int, updates: Iterable[ValidatorUpdate]) -> None:
        """Take in what a decided block says of this member's keys, before it is committed.
        Raises StorageError."""
        for update in updates:
            if update.power:
                self.begin(update.public, height + IN_FORCE_AFTER)

    def begin(self, public: bytes, first: int) -> None:
        """Vote with this key of ours from a height on; nothing new if it is known, or not ours."""
        if public not in self.waiting():
            return
        path = state_path(self._home, public)
        if not path.exists():  # a crash may have come between the state and its term
            SignState.create(path, public, self._chain_id, max(first - 1, self._floor))
        terms = sorted((*self.terms, Term(public, first)), key=lambda term: term.first)
        save_value(self._home.parent / TERMS, encode(_Saved(self._chain_id, tuple(terms[1:]))))
        self.terms = tuple(terms)

    def pass_over(self, height: int) -> None:
        """Sign above a height only with keys that never signed here. Raises StorageError."""
        self._floor = max(self._floor, height)
        for signer in self._signers.values():
            signer.state.pass_over(self._floor)

    # --- signing ----------------------------------------------------------------------------------

    def at(self, height: int) -> PrivvalSigner:
        """The signer of a height. Raises StorageError if its key or its signing state is lost."""
        public = self._public_at(height)
        if public not in self._signers:
            state = SignState(state_path(self._home, public), public, self._chain_id)
            state.pass_over(self._floor)
            self._signers[public] = PrivvalSigner(self._chain_id, self._key(public), state)
        return self._signers[public]

    def _key(self, public: bytes) -> SigningKey:
        for key in (self._first, *self._more()):
            if key.public == public:
                return key
        raise StorageError(
            f"the voting key {public.hex()[:16]}… is lost", where=str(self._home.parent), hint=_HINT
        )

    def answer(self, request: pb.Message) -> pb.Message:
        """The answer to a request of the engine; see ``PrivvalSigner.answer``."""
        due = self.due
        if (plain := plain_answer(request, self._chain_id, due)) is not None:
            self.told = due if plain.HasField("pub_key_response") else self.told
            return plain
        try:
            self._check_voter(request.sign_vote_request.vote)
            signer = self.at(height_of(request))
        except (RefusedError, StorageError) as error:
            return refusal_of(request, error)
        return signer.answer(request)

    def _check_voter(self, vote: pb.Vote) -> None:
        """Raise RefusedError if the engine has not asked for the key since another one is due: what
        it got would be no vote, and the slot would be used up."""
        due = address_of(self._public_at(max(vote.height, 0)))
        if vote.validator_address and vote.validator_address != due:
            raise RefusedError(f"at height {vote.height} this member votes with another key")

    def close(self) -> None:
        """Give the states free. May be called twice."""
        for signer in self._signers.values():
            signer.state.close()
        self._signers.clear()
