"""The tally of root votes for one decided round."""

from __future__ import annotations

from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.messages import ParsedTx, RootVote, encode_bitmap
from torchbft.protocols.round.ledger.state import RoundState
from torchbft.protocols.round.roles.remedies import RESTART


class RootVotes:
    """Holds the first root vote of each validator of ``round``."""

    def __init__(self, decided: RoundState) -> None:
        self.round = decided
        self._votes: dict[str, tuple[bytes, bytes]] = {}
        """The root and the signature, by validator."""

    def add(self, parsed: ParsedTx) -> str | None:
        """Count a vote, or return why no honest peer would have sent it.

        Repeated votes and votes for other rounds are ignored without an error.
        """
        vote = parsed.statement
        member = self.round.member(vote.author)
        if not isinstance(vote, RootVote) or member is None or not member.validator:
            return "not a validator's root vote"
        if (vote.round, vote.epoch) != (self.round.number, self.round.epoch):
            return None
        if vote.author not in self._votes:
            if not parsed.is_signed_by(member.voting):
                return "root vote with an invalid signature"
            self._votes[vote.author] = (vote.root, parsed.signature)
        return None

    def by_root(self) -> dict[bytes, tuple[PeerId, ...]]:
        """Return the signers of each root, sorted by root."""
        found: dict[bytes, list[PeerId]] = {}
        for name, (root, _) in sorted(self._votes.items()):
            found.setdefault(root, []).append(PeerId(name))
        return {root: tuple(names) for root, names in sorted(found.items())}

    def agreed(self) -> bytes | None:
        """Return the root that a quorum signed, if there is one."""
        tally = self.by_root()
        return next((root for root in tally if self.round.is_quorum(set(tally[root]))), None)

    def is_quorum_possible(self) -> bool:
        """Return whether some root can still reach a quorum with the missing votes."""
        candidates = self.by_root().values() or [()]
        return any(self.round.is_quorum({*names, *self.missing()}) for names in candidates)

    def missing(self) -> tuple[PeerId, ...]:
        """Return the validators that have not voted."""
        return tuple(PeerId(m.name) for m in self.round.validators if m.name not in self._votes)

    def signatures(self, root: bytes) -> tuple[bytes, bytes]:
        """Return the signer bitmap and the signatures of a ``RootCertificate`` for a root.

        It holds a quorum and no more, choosing the validators with the most power first.
        """
        chosen: set[str] = set()
        for name in sorted(self.by_root()[root], key=lambda name: -self.round.power({name})):
            if not self.round.is_quorum(chosen):
                chosen.add(name)
        names = [member.name for member in self.round.members]
        bitmap = encode_bitmap({names.index(name) for name in chosen}, len(names))
        return bitmap, b"".join(self._votes[name][1] for name in names if name in chosen)

    def describe_split(self) -> str:
        """Return the halt message for a round without a quorum: who signed which root."""
        tally = self.by_root()
        parts = [f"{root.hex()[:12]} by {', '.join(names)}" for root, names in tally.items()]
        if missing := self.missing():
            parts.append(f"no vote from {', '.join(missing)}")
        if self.round.number == 0 and len(tally) > 1:
            parts.append(
                "check that all members start from the same model: call torch.manual_seed before"
                " building it, or load the same saved weights if CPUs or torch versions differ;"
                " then start a new run (change the run file's seed and run torchbft admit)"
            )
        else:
            parts.append(f"check each member with torchbft doctor, then {RESTART}")
        return f"no quorum of equal roots in round {self.round.number}: {'; '.join(parts)}"
