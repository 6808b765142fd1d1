"""Random draws from the secrets that contributors commit to a round in advance.

The reveal of round r - 1 binds a secret, the reveal of round r discloses its hash, and the
commitment of round r + 1 opens it. So the secret is fixed before the updates of round r exist, and
hidden until their accepted set is decided. See ``docs/protocol/round.md``, "Optional features".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import Round
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.jury import counted
from torchbft.protocols.round.ledger.queries import bound_reveals, matching_reveals
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    SecretHashes,
    extension,
    with_extension,
)


@dataclass(frozen=True, slots=True)
class SecretsOpened(ev.FeatureEvent):
    """The secrets for a signed round are public.

    Attributes:
        root: The round's signed root. Mix it into a draw, or a member could choose its secret.
        secrets: By author, the secrets that match their commitment.
    """

    round: Round
    root: bytes
    secrets: tuple[tuple[str, bytes], ...]

    @property
    def seed(self) -> bytes:
        """Joint randomness. By withholding their secrets, f members choose among 2^f values."""
        return sha256("round/draw/seed", self.root, encode(self.secrets))


def draw(secret: bytes, purpose: str, *parts: bytes, below: int) -> int:
    """Return a pseudorandom integer in [0, ``below``).

    Example:
        >>> 0 <= draw(bytes(32), "die", below=6) < 6
        True
    """
    return int.from_bytes(sha256("round/draw", secret, purpose.encode(), *parts), "big") % below


def follow_secrets(
    state: LedgerState, events: Sequence[ev.Event]
) -> tuple[LedgerState, list[ev.Event]]:
    """Record the hashes of a round's secrets, and later emit the secrets that match them."""
    emitted: list[ev.Event] = []
    for event in events:
        if isinstance(event, ev.RevealsClosed):
            state = with_extension(state, _bound_hashes(state))
        elif isinstance(event, ev.CommitmentsClosed | ev.RoundVoid):
            known, signed = extension(state, SecretHashes), state.signed
            if known.is_pending and signed and signed.round == known.round == event.round - 1:
                secrets = _opened(state, known)
                emitted.append(SecretsOpened(Round(known.round), signed.root, secrets))
                state = with_extension(state, SecretHashes())
    return state, emitted


def _bound_hashes(state: LedgerState) -> SecretHashes:
    reveals = matching_reveals(state.current)
    bound = bound_reveals(state.previous, {x: reveals[x] for x in counted(state, reveals)})
    hashes = tuple((reveal.author, reveal.audit_hash) for reveal in bound)
    return SecretHashes(True, state.current.number, hashes)


def _opened(state: LedgerState, known: SecretHashes) -> tuple[tuple[str, bytes], ...]:
    hashes = dict(known.hashes)
    return tuple(
        (slot.author, commitment.audit_secret)
        for slot in state.slots_of(known.round + 1)
        if isinstance(commitment := slot.statement, m.Commitment)
        and hashes.get(slot.author) == m.audit_hash(commitment.audit_secret)
    )
