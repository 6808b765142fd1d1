"""Exchange fingerprints of the members' setups, to warn those that differ or stop them early."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Literal, get_args

import msgspec

from torchbft.node.context import NodeContext
from torchbft.node.ipc import SetupPrints
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Bytes32, Wire, decode, encode
from torchbft.protocols.fingerprints import SetupVerdict, Subject, judge_setup, mismatch_warnings
from torchbft.protocols.round.ledger.jury import judges_of

FINGERPRINT = b"\x06"
"""First byte of a control message that carries a ``Fingerprint`` or a ``Setup``."""

HOLD_SECONDS = 30.0
"""How long after announcing its setup a member waits for the others' before it submits."""

ASK_SECONDS = 5.0
"""The interval at which it asks them meanwhile, because control messages can be lost."""

_Digested = Literal["data", "model"]


class Fingerprint(Wire, frozen=True):
    """A member's digest of one subject."""

    subject: _Digested
    digest: Bytes32


class Setup(Wire, frozen=True):
    """All fingerprints of a member of an audited plain loop. From version 3 on.

    Attributes:
        asks: The sender lacks the receiver's. Members that are not neighbours have no connection
            whose opening would prompt them to send it.
    """

    prints: SetupPrints
    asks: bool


class Fingerprints:
    """Holds each member's latest fingerprints, and this process's first update."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._me = node.me
        self._prints: defaultdict[str, dict[Subject, bytes]] = defaultdict(dict)
        self._announced: set[str] = set()
        """The members whose ``Setup`` is known."""
        self._peers: set[PeerId] = set()
        self._reported: dict[Subject, str] = {}
        self._hold_until: float | None = None
        self._held: Callable[[ConfigError | None], None] | None = None

    def announce(self, subject: _Digested, digest: bytes) -> None:
        """Record this member's digest and send it to the others."""
        if not self._node.run.format.compares_digests:
            return  # nodes of the first release would report the message as malformed
        self._prints[self._me][subject] = digest
        self._spread()

    def announce_setup(self, prints: SetupPrints) -> None:
        """Record and send the trainer's fingerprints. Its next update waits for the others'."""
        node = self._node
        own = self._prints[self._me]
        if not node.run.format.has_loop_audits or self._me in self._announced:
            return
        own.update(prints)
        if not (node.run.task.start_root or node.run.agrees_on_start or node.model.current().round):
            own["model"] = node.model.current().root()  # after a restart, the stored one
        self._announced.add(self._me)
        self._hold_until = asyncio.get_running_loop().time() + HOLD_SECONDS
        self._spread()

    def on_connected(self, peer: PeerId) -> None:
        """Send this member's fingerprints to a peer that has connected or reconnected."""
        self._peers.add(peer)
        self._send([peer])

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Record another member's fingerprints. A malformed message is ignored."""
        with suppress(DecodeError):
            found = decode(message, Fingerprint)
            self._prints[sender][found.subject] = found.digest
            return
        try:
            setup = decode(message, Setup)
        except DecodeError:
            return
        if not self._node.run.format.has_loop_audits:
            return
        is_new = sender not in self._announced
        self._prints[sender] = dict(setup.prints)
        self._announced.add(sender)
        if setup.asks:
            self._send([sender])
        if is_new and self._held is not None and not self._judge().awaited:
            self._release()

    def new_warnings(self) -> list[str]:
        """Log and return the mismatches that have appeared or changed since the last call."""
        warnings = []
        for subject, warning in mismatch_warnings(self._me, self._prints, self._tolerance).items():
            if warning != self._reported.get(subject):
                self._reported[subject] = warning
                self._node.notice(warning, logging.WARNING)
                warnings.append(warning)
        return warnings

    def check_update(self, then: Callable[[ConfigError | None], None]) -> None:
        """Call ``then``, now or later, with the reason why an update must not be submitted, if any.

        Only the first update after ``announce_setup`` can wait or be rejected.
        """
        if self._hold_until is None:
            then(None)
        else:
            self._held = then
            self._poll()

    @property
    def _tolerance(self) -> float:
        audit = self._node.run.audit
        return 0.0 if audit is msgspec.UNSET else audit.tolerance

    def _poll(self) -> None:
        if self._held is None or self._hold_until is None or self._node.effects.stopped:
            return
        loop = asyncio.get_running_loop()
        awaited = self._judge().awaited
        if not awaited or (left := self._hold_until - loop.time()) <= 0:
            self._release()
            return
        names = ", ".join(awaited)
        self._node.notice(f"the first update waits up to {left:.0f} s for the setup of {names}")
        self._send(map(PeerId, awaited))
        loop.call_later(min(left, ASK_SECONDS), self._poll)

    def _judge(self) -> SetupVerdict:
        state = self._node.state
        setups = {name: dict(self._prints[name]) for name in self._announced}
        if state.signed is not None:  # every member now trains from the signed state
            setups[self._me].pop("model", None)
        judges = judges_of(state, state.current.number)
        return judge_setup(self._me, setups, judges.members, judges.f, self._tolerance)

    def _release(self) -> None:
        then = self._held
        verdict = self._judge()
        self._held = None
        self._hold_until = None
        assert then is not None, "an update is held"
        if (error := verdict.error) is not None and "model" in verdict.subjects:
            stored = f"first delete {self._node.model.start.path} and any checkpoints"
            error = ConfigError(error.what, hint=f"{error.hint}; {stored}", code=error.code)
        then(error)

    def _spread(self) -> None:
        others = self._node.state.current.contributors if self._me in self._announced else ()
        self._send(sorted({*self._peers, *(PeerId(one.name) for one in others)} - {self._me}))

    def _send(self, peers: Iterable[PeerId]) -> None:
        own = self._prints[self._me]
        for peer in peers:
            messages: list[Wire] = [Fingerprint(x, own[x]) for x in get_args(_Digested) if x in own]
            if self._me in self._announced:
                messages = [Setup(tuple(own.items()), asks=peer not in self._announced)]
            for message in messages:
                self._node.control.send(peer, FINGERPRINT + encode(message))
