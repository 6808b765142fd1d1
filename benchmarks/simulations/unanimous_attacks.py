"""Byzantine members that attack the unanimous path, and are honest on the ledger unless noted."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any, ClassVar

from torch import Tensor

from simulations.collective_attacks import CollectiveAgent
from torchbft.distributed.allreduce.interface import FallBack, Transmit
from torchbft.distributed.allreduce.unanimous.route import LABEL, Hop
from torchbft.primitives.digests import Buffer
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId


class Tamperer(CollectiveAgent):
    """Changes its messages of one hop."""

    hop: ClassVar[Hop]

    def on_effect(self, effect: Effect) -> list[Effect]:
        """Pass each direct message through ``sends``, and the report through ``reports``."""
        if isinstance(effect, FallBack):
            return [replace(effect, attempt=effect.attempt._replace(**self.reports(effect)))]
        if not isinstance(effect, Transmit):
            return [effect]
        sent = (
            (to, label, self.sends(to, Hop(LABEL.unpack(label)[2]), data))
            for to, label, data in effect.messages
        )
        return [Transmit([(to, label, data) for to, label, data in sent if data is not None])]

    def sends(self, to: PeerId, hop: Hop, data: Buffer) -> Buffer | None:
        """Return what to send in place of ``data``, or None to withhold it."""
        return self.changed(to, data) if hop is self.hop else data

    def changed(self, to: PeerId, data: Buffer) -> Buffer | None:
        """Return the message with one bit flipped."""
        return flipped(data, 0)

    def reports(self, fallback: FallBack) -> dict[str, Any]:
        """Return the fields of its report to the ledger that it falsifies."""
        return {}


def flipped(data: Buffer, bit: int) -> bytes:
    """Return the bytes with one of the lowest bits changed, which leaves a float finite."""
    return bytes([data[0] ^ (1 << bit % 8)]) + bytes(data[1:]) if len(data) else b"?"


class ForcedFallback(Tamperer):
    """Sends everyone a wrong vote, so that all the work of the unanimous path is wasted."""

    hop = Hop.VOTE


class SplitVote(Tamperer):
    """Lets one member return, sends each other one a different vote, and reports none."""

    hop = Hop.VOTE

    def changed(self, to: PeerId, data: Buffer) -> Buffer | None:
        """Return the true vote for the first member only."""
        return data if to == self.others[0] else flipped(data, self.others.index(to))

    def reports(self, fallback: FallBack) -> dict[str, Any]:
        """Deny the vote."""
        return {"vote": None}

    def recommits(self, tensor: Tensor) -> Tensor:
        """Return another tensor for the ledger, so that a repeated call has another result."""
        return tensor + 1


class WithheldVote(SplitVote):
    """Lets all members but one return, and leaves that one waiting."""

    def changed(self, to: PeerId, data: Buffer) -> Buffer | None:
        """Withhold the vote from the last member."""
        return None if to == self.others[-1] else data


class SplitTensor(Tamperer):
    """Sends each member a different tensor."""

    hop = Hop.INPUT

    def changed(self, to: PeerId, data: Buffer) -> Buffer | None:
        """Return the tensor with a bit changed that depends on the receiver."""
        return flipped(data, self.others.index(to))


class LoneVoter(Tamperer):
    """Lets only one honest member vote, and supports that vote on the ledger."""

    def sends(self, to: PeerId, hop: Hop, data: Buffer) -> Buffer | None:
        """Withhold from the others the last thing that they need."""
        is_needed = hop in (Hop.DIGEST, Hop.SALT, Hop.VOTE)
        return None if is_needed and to != self.others[0] else data


class WrongResult(Tamperer):
    """Sends a wrong slice of the result."""

    hop = Hop.RESULT


class WrongMatrix(Tamperer):
    """Sends a wrong Gram matrix."""

    hop = Hop.GRAM


class Recommitter(Tamperer):
    """Withholds its tensor until it has seen the others', and commits anew on the ledger."""

    hop = Hop.INPUT

    def changed(self, to: PeerId, data: Buffer) -> Buffer | None:
        """Withhold the tensor."""
        return None

    def reports(self, fallback: FallBack) -> dict[str, Any]:
        """Deny the vote and the echo."""
        return {"vote": None, "echo": b""}

    def recommits(self, tensor: Tensor) -> Tensor:
        """Return the new tensor."""
        return tensor + 1


class RandomTamperer(Tamperer):
    """Changes or withholds a few messages at random, and reports anything."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._random = Random(self.group.id + self.me.encode())
        self._hops = self._random.sample([*Hop], self._random.randint(1, 3))

    def sends(self, to: PeerId, hop: Hop, data: Buffer) -> Buffer | None:
        """Return the message, a changed one or none."""
        choices = (data, data, flipped(data, self._random.randrange(2)), None)
        return self._random.choice(choices) if hop in self._hops else data

    def reports(self, fallback: FallBack) -> dict[str, Any]:
        """Return the true vote and echo, none, or ones that all attackers invent alike."""
        invented, attempt = bytes(32 * len(self.group.names)), fallback.attempt
        vote = self._random.choice((attempt.vote, attempt.vote, None, invented))
        return {"vote": vote, "echo": self._random.choice((attempt.echo, b"", invented))}

    def recommits(self, tensor: Tensor) -> Tensor:
        """Return the same tensor or another."""
        return tensor + self._random.randrange(2)
