"""Adversaries in a group of collective calls: a member's machine and tensors in a liar's hands.

Two kinds. *Values*: what is contributed is wrong, and nothing else is. *Protocol*: statements and
bytes are copied, doubled, kept back or made up. A host asks ``contributes`` for the tensor that a
member puts in the place of its own, and ``serves`` whether it hands bytes to whoever asks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Received, Send
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.allreduce.interface import FetchPart, ReduceSlice
from torchbft.protocols.allreduce.messages import (
    CallCommitment,
    CallItem,
    CallReveal,
    HoldStatus,
    SliceVerdict,
    Statement,
    decode_commitment,
    parse,
    sign,
)
from torchbft.protocols.allreduce.state import Group, WindowKind
from torchbft.protocols.collective_peer import CALLS, TRANSACTION, CollectivePeer


class ByzantineCollectivePeer(CollectivePeer):
    """An honest member whose own ledger gets an own transaction only if ``screen`` lets it."""

    screen: Callable[[bytes], bool] = staticmethod(lambda tx: True)

    def _order(self, tx: bytes, now: float) -> list[Effect]:
        return super()._order(tx, now) if self.screen(tx) else []


class CollectiveAgent:
    """An honest member; the base lies about nothing."""

    def __init__(
        self, machine: ByzantineCollectivePeer, name: PeerId, key: SigningKey, group: Group
    ) -> None:
        self.machine, self.me, self.group = machine, name, group
        self.others = tuple(peer for peer in group.names if peer != name)
        self._key = key
        machine.screen = self.should_submit
        self._generator = torch.Generator().manual_seed(
            int.from_bytes(sha256("attack/collective", group.id, name.encode())[:4], "big")
        )

    def start(self, now: float) -> list[Effect]:
        return self._passed(self.machine.start(now))

    def handle(self, event: Any, now: float) -> list[Effect]:
        self.on_input(event)
        return self._passed(self.machine.handle(event, now))

    def deadline(self) -> float | None:
        return self.machine.deadline()

    def _passed(self, effects: Iterable[Effect]) -> list[Effect]:
        return [said for effect in effects for said in self.on_effect(effect)]

    # -- what an attack overrides

    def contributes(self, tensor: Tensor) -> Tensor:
        """The tensor that goes in the place of the own one."""
        return tensor

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        """Whether to hand out bytes."""
        return True

    def reduces(self, order: ReduceSlice, found: bytes | Tensor) -> bytes | Tensor:
        """What this peer says of a slice: a packed Gram matrix, or the result. Its checks of others
        are honest."""
        window = self.machine.state.call(order.call).window
        if window.kind is WindowKind.VERDICT:
            return found
        return self.gram(found) if isinstance(found, bytes) else self.result(found)

    def gram(self, packed: bytes) -> bytes:
        """The word on distances within a slice."""
        return packed

    def result(self, slice_B: Tensor) -> Tensor:
        """The slice of the result."""
        return slice_B

    def on_input(self, event: Any) -> None:
        """Look at an input."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        """The effects that leave in the place of this one."""
        return [effect]

    def should_submit(self, tx: bytes) -> bool:
        """Whether an own transaction goes to the own ledger: as it goes to the others."""
        effect = Broadcast(TRANSACTION + tx)
        return effect in self.on_effect(effect)

    # -- what attacks use

    def own_statement(self, effect: Effect) -> Statement | None:
        """The statement of this peer that an effect sends to all, if it does."""
        if isinstance(effect, Broadcast) and effect.message[:1] in (CALLS, TRANSACTION):
            statement = statement_of(effect.message)
            if statement is not None and statement.author == self.me:
                return statement
        return None

    def window_kind(self, item: CallItem) -> WindowKind | None:
        """Of the window that an item is for, as far as the ledger is known."""
        windows = self.machine.state.call(item.call).windows
        return windows[item.window].kind if item.window < len(windows) else None

    def signed(self, statement: Statement) -> bytes:
        """The control message of a statement under this peer's signature."""
        kind = TRANSACTION if isinstance(statement, CallItem) else CALLS
        return kind + sign(statement, self._key)


def statement_of(message: bytes) -> Statement | None:
    """The statement in a control message, or None."""
    try:
        return parse(message[1:])[0]
    except DecodeError:
        return None


# -- values


class Ulp(CollectiveAgent):
    """One element is wrong by one unit in the last place."""

    def contributes(self, tensor: Tensor) -> Tensor:
        return next_up(tensor)


def next_up(tensor: Tensor) -> Tensor:
    """The tensor with its first element one unit in the last place higher."""
    wrong = tensor.clone().reshape(-1)
    wrong[0] = torch.nextafter(wrong[0], torch.full_like(wrong[0], float("inf")))
    return wrong.reshape(tensor.shape)


class OneElement(CollectiveAgent):
    """One element is wrong by 1000."""

    def contributes(self, tensor: Tensor) -> Tensor:
        wrong = tensor.clone().reshape(-1)
        wrong[-1] += 1000.0
        return wrong.reshape(tensor.shape)


class Noise(CollectiveAgent):
    """Noise of ten times the tensor's root mean square is added."""

    def contributes(self, tensor: Tensor) -> Tensor:
        noise = torch.randn(tensor.shape, generator=self._generator)
        return tensor + noise * (10 * tensor.square().mean().sqrt())


class ScaledTensor(CollectiveAgent):
    """The tensor is a hundred times as large."""

    def contributes(self, tensor: Tensor) -> Tensor:
        return tensor * 100


class Swapped(CollectiveAgent):
    """The elements stand in the opposite order."""

    def contributes(self, tensor: Tensor) -> Tensor:
        return tensor.reshape(-1).flip(0).reshape(tensor.shape)


class NotANumberElement(CollectiveAgent):
    """One element is a NaN."""

    def contributes(self, tensor: Tensor) -> Tensor:
        wrong = tensor.clone().reshape(-1)
        wrong[0] = float("nan")
        return wrong.reshape(tensor.shape)


# -- protocol


class Copier(CollectiveAgent):
    """Repeats the commitment of the first other that it hears, and later its opening."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._copied: dict[int, CallCommitment] = {}
        self._opened: dict[int, CallReveal] = {}

    def on_input(self, event: Any) -> None:
        if not isinstance(event, Received):
            return
        statement = statement_of(event.message)
        if isinstance(statement, CallItem) and statement.window == 0:
            commit = decode_commitment(statement.body)
            if commit is not None:
                self._copied.setdefault(statement.call, commit)
        if isinstance(statement, CallReveal):
            self._opened.setdefault(statement.call, statement)

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if isinstance(statement, CallItem) and statement.window == 0:
            copied = self._copied.get(statement.call)
            if copied is None:
                return []  # it is sent again
            return [Broadcast(self.signed(replace(statement, body=encode(copied))))]
        if isinstance(statement, CallReveal) and statement.call in self._opened:
            stolen = replace(self._opened[statement.call], author=self.me)
            return [Broadcast(self.signed(stolen))]
        return [effect]


class CommitEquivocator(CollectiveAgent):
    """Commits to one tensor before half of the others, and to another one before the rest."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if not isinstance(statement, CallItem) or statement.window != 0:
            return [effect]
        commit = decode_commitment(statement.body)
        assert commit is not None
        assert isinstance(effect, Broadcast)
        twin = replace(commit, digest=sha256("attack/twin", commit.digest))
        half = len(self.others) // 2
        other = self.signed(replace(statement, body=encode(twin)))
        return [
            *(Send(peer, effect.message) for peer in self.others[:half]),
            *(Send(peer, other) for peer in self.others[half:]),
        ]


class RevealWithholder(CollectiveAgent):
    """Waits for the others' openings, and then keeps its own and its bytes back."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        return [] if isinstance(self.own_statement(effect), CallReveal) else [effect]

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        return False


class SelectiveRevealer(CollectiveAgent):
    """Opens to one member and serves it alone."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        if isinstance(self.own_statement(effect), CallReveal) and isinstance(effect, Broadcast):
            return [Send(self.others[0], effect.message)]
        return [effect]

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        return asker == self.others[0]


class MismatchedReveal(CollectiveAgent):
    """Opens something else than it committed to."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if not isinstance(statement, CallReveal):
            return [effect]
        other = sha256("attack/salt", statement.salt)
        return [Broadcast(self.signed(replace(statement, salt=other)))]


class Denier(CollectiveAgent):
    """Says of everybody that it holds nothing of it."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if isinstance(statement, CallItem) and self.window_kind(statement) is WindowKind.HOLD:
            nothing = bytes([HoldStatus.NOTHING]) * len(self.group.names)
            return [Broadcast(self.signed(replace(statement, body=nothing)))]
        return [effect]


class SilentMember(CollectiveAgent):
    """Says nothing at all about calls, and serves nothing."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        return [effect] if self.own_statement(effect) is None else []

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        return False


class Deserter(CollectiveAgent):
    """Commits, and is gone before it opens: nothing leaves it any more."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        calls = self.machine.state.calls.values()
        gone = any(call.index > 0 for call in calls)
        return [] if gone and isinstance(effect, Send | Broadcast) else [effect]

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        return False


# -- reducers and those who check them


class WrongSlice(CollectiveAgent):
    """Its slices of the result are wrong by one unit in the last place of one element."""

    def result(self, slice_B: Tensor) -> Tensor:
        return next_up(slice_B)


class ReversedSlice(CollectiveAgent):
    """Its slices of the result point the other way, ten times as far."""

    def result(self, slice_B: Tensor) -> Tensor:
        return slice_B * -10


class NotANumberSlice(CollectiveAgent):
    """Its slices of the result hold a NaN."""

    def result(self, slice_B: Tensor) -> Tensor:
        return slice_B * float("nan")


class WrongGram(CollectiveAgent):
    """Says that all contributions lie a million times as far apart in its slice, so that it alone
    decides which are near."""

    def gram(self, packed: bytes) -> bytes:
        return (np.frombuffer(packed, "<f8") * 1e12).tobytes()


class FalseAccuser(CollectiveAgent):
    """Says of every result that it is wrong."""

    flag = SliceVerdict.WRONG

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if isinstance(statement, CallItem) and self.window_kind(statement) is WindowKind.VERDICT:
            said = bytes([self.flag]) * len(self.group.names)
            return [Broadcast(self.signed(replace(statement, body=said)))]
        return [effect]


class Complainer(FalseAccuser):
    """Says of everybody that it got nothing: no contribution, no result."""

    flag = SliceVerdict.MISSING

    def on_effect(self, effect: Effect) -> list[Effect]:
        return [said for one in super().on_effect(effect) for said in Denier.on_effect(self, one)]  # type: ignore[arg-type]


class Idler(CollectiveAgent):
    """Takes its slices, and does not say what came of them."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if isinstance(statement, CallItem) and statement.window > 0:
            return [effect] if self.window_kind(statement) is WindowKind.HOLD else []
        return [effect]


class Babbler(CollectiveAgent):
    """After its commitment it says noise of the right length."""

    def on_effect(self, effect: Effect) -> list[Effect]:
        statement = self.own_statement(effect)
        if not isinstance(statement, CallItem) or statement.window == 0:
            return [effect]
        noise = (sha256("attack/noise", statement.body) * (len(statement.body) // 32 + 1))[
            : len(statement.body)
        ]
        return [Broadcast(self.signed(replace(statement, body=noise)))]


class Hoarder(CollectiveAgent):
    """A reducer that hands out neither its result nor what it was made of."""

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        windows = self.machine.state.call(fetch.call).windows
        return not any(window.kind is WindowKind.RESULT for window in windows)


VALUE_ATTACKS = (Ulp, OneElement, Noise, ScaledTensor, Swapped)
"""Adversaries that lie about nothing but their tensor."""

PROTOCOL_ATTACKS = (
    Copier,
    CommitEquivocator,
    RevealWithholder,
    SelectiveRevealer,
    MismatchedReveal,
    Denier,
    SilentMember,
    Deserter,
)
"""Adversaries whose tensor is honest."""

REDUCER_ATTACKS = (
    WrongSlice,
    ReversedSlice,
    NotANumberSlice,
    WrongGram,
    FalseAccuser,
    Complainer,
    Idler,
)
"""Adversaries of the sliced modes, whose own contribution is honest; and ``Hoarder``."""
