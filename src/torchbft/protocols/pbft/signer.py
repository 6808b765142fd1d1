"""This validator's voting keys."""

from __future__ import annotations

from torchbft.primitives.ids import View
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import ValidatorSet
from torchbft.protocols.pbft.messages import SignerRecord, Vote, VoteKind, sign_vote
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.protocols.pbft.recovery import vote_log_halt
from torchbft.protocols.pbft.state import HeightState, PbftConfig


class VoteSigner:
    """Signs with the key that a height's validator set lists for this validator.

    Each key is recorded in the ``votes`` log before it takes effect. That distinguishes a new key,
    which has signed nothing, from a key whose log was lost. ``recorded`` holds the public keys that
    are already in the log.
    """

    def __init__(
        self, config: PbftConfig, keys: KeyRing, recorded: set[bytes], out: Outbox
    ) -> None:
        self._run_id, self._me = config.run_id, config.me
        self._keys, self._recorded, self._out = keys, recorded, out

    def key(self, validators: ValidatorSet) -> SigningKey | None:
        """Return our key in this validator set, or None if we only observe."""
        return self._keys.get(validators.publics.get(self._me))

    def add(self, key: SigningKey) -> None:
        """Add and record a key for future heights."""
        self._keys.add(key)
        self.record_keys()

    def record_keys(self) -> None:
        """Persist each public key that is not yet in the log."""
        for public in self._keys.publics:
            if public not in self._recorded:
                self._recorded.add(public)
                self._out.persist("votes", encode(SignerRecord(self._run_id, public)))

    def check_recorded(self, validators: ValidatorSet) -> None:
        """Raise HaltError if our key in this set is not in the log, as its votes are unknown."""
        key = self.key(validators)
        if key is not None and key.public not in self._recorded:
            problem = "starts after its key took effect" if self._recorded else "is missing"
            raise vote_log_halt(f"{problem}, but a block log exists", code="vote-log-missing")

    def sign(self, state: HeightState, kind: VoteKind, view: View, digest: bytes) -> Vote:
        """Sign a vote. The caller must first check the rules in ``safety.py``."""
        key = self.key(state.validators)
        assert key is not None, "observers do not vote"
        high = state.signed.high_mark if kind is VoteKind.TIME_OUT else View(0)
        return sign_vote(key, self._run_id, self._me, kind, state.height, view, digest, high)
