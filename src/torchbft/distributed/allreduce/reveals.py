"""Exchanges the reveals of one call and checks them against the commitments."""

from __future__ import annotations

from torchbft.distributed.allreduce import messages as m
from torchbft.distributed.allreduce.availability import contributors
from torchbft.distributed.allreduce.interface import CallAccusation, CallSuspicion
from torchbft.distributed.allreduce.member import RESEND_SECONDS, LocalMember
from torchbft.distributed.allreduce.state import Call
from torchbft.primitives.digests import DIGEST_BYTES
from torchbft.primitives.effects import Broadcast, Effect, Send
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId

UNCHECKED_PER_AUTHOR = 2
"""How many different reveals by one author are buffered until its commitment is final."""


class RevealExchange:
    """The reveals of one call that this member holds.

    Attributes:
        signed: Each author's valid signed reveal.
        leaves: The digests of each author's parts.
        authors: For each digest, the authors that contribute that part.
        mismatched: Authors whose reveals so far do not match their commitment.
        broadcast_at: When our own reveal may next be broadcast.
        request_at: When missing reveals may next be requested; 0 until one is first missed.
    """

    def __init__(self, member: LocalMember, number: int) -> None:
        self._member, self._number = member, number
        self.signed: dict[PeerId, bytes] = {}
        self.leaves: dict[PeerId, list[bytes]] = {}
        self.authors: dict[bytes, list[PeerId]] = {}
        self.mismatched: set[PeerId] = set()
        self.broadcast_at = self.request_at = 0.0
        self._unchecked: dict[PeerId, list[bytes]] = {}
        self._answer_at: dict[PeerId, float] = {}

    def on_reveal(self, sender: PeerId, author: PeerId, data: bytes) -> list[Effect]:
        """Buffer a reveal that was sent by its author or relayed by another member."""
        unchecked = self._unchecked.setdefault(author, [])
        if author in self.signed or data in unchecked or len(unchecked) >= UNCHECKED_PER_AUTHOR:
            return []
        if not m.is_signed(data, self._member.group.publics[author]):
            return [CallSuspicion(sender, "sent a reveal with an invalid signature")]
        unchecked.append(data)
        return []

    def on_request(self, sender: PeerId, request: m.RevealRequest) -> list[Effect]:
        """Relay the requested reveals, subject to a rate limit per sender."""
        now, names = self._member.now, self._member.group.names
        if self._answer_at.get(sender, 0.0) > now:
            return []
        self._answer_at[sender] = now + RESEND_SECONDS / 2
        wanted = [names[i] for i in sorted(m.from_bitmap(request.authors, len(names)) or ())]
        return [Send(sender, self.signed[name]) for name in wanted if name in self.signed]

    def check(self, call: Call) -> list[Effect]:
        """Check buffered reveals against the finalized commitments, and report mismatches."""
        effects: list[Effect] = []
        for author in contributors(call):
            for data in self._unchecked.pop(author, ()):
                reveal = m.parse(data)[0]
                assert isinstance(reveal, m.CallReveal)
                if reveal.matches(call.commits[author].digest):
                    self.mismatched.discard(author)
                    if _has_one_leaf_per_part(reveal, call.parts):
                        self._accept(author, reveal.leaves, data)
                elif author not in self.mismatched and author not in self.signed:
                    self.mismatched.add(author)
                    commit_tx = call.slots[0, author, "item"][0]
                    effects.append(CallAccusation(bad_reveal_evidence(commit_tx, data)))
        return effects

    def broadcast(self, call: Call, salt: bytes, leaves: bytes) -> list[Effect]:
        """Broadcast our own reveal if we contribute and a resend is due."""
        member = self._member
        if member.name not in contributors(call) or self.broadcast_at > member.now:
            return []
        self.broadcast_at = member.now + RESEND_SECONDS
        if member.name not in self.signed:
            reveal = m.CallReveal(*member.header(self._number), salt, leaves)
            self._accept(member.name, leaves, m.sign(reveal, member.key))
        return [Broadcast(self.signed[member.name])]

    def request(self, authors: list[PeerId]) -> list[Effect]:
        """Periodically ask everyone for these reveals, which were lost or sent selectively."""
        member = self._member
        if not authors or self.request_at > member.now:
            return []
        is_first_miss = self.request_at == 0.0
        self.request_at = member.now + RESEND_SECONDS
        if is_first_miss:  # they are probably still in flight
            return []
        request = m.RevealRequest(*member.header(self._number), member.group.bitmap(authors))
        return [Broadcast(m.sign(request, member.key))]

    def request_accepted(self, call: Call) -> list[Effect]:
        """Request the missing reveals of accepted contributions."""
        return self.request([author for author in call.accepted if author not in self.leaves])

    def _accept(self, author: PeerId, leaves: bytes, data: bytes) -> None:
        self.signed[author], self.leaves[author] = data, m.split_leaves(leaves)
        for leaf in self.leaves[author]:
            self.authors.setdefault(leaf, []).append(author)


def _has_one_leaf_per_part(reveal: m.CallReveal, parts: int) -> bool:
    """Check the number and order of the leaves. Each one ends with the index of its part."""
    indices = [leaf[-1] for leaf in m.split_leaves(reveal.leaves)]
    return len(reveal.leaves) == DIGEST_BYTES * parts and indices == list(range(parts))


def bad_reveal_evidence(commit_tx: bytes, reveal: bytes) -> Evidence:
    """Build evidence from a signed commitment and a signed reveal that does not match it."""
    statement, _, _ = m.parse(reveal)
    return Evidence(Fault.BAD_OPENING, statement.author, statement.call, (commit_tx, reveal))
