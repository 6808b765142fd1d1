"""Exchange proposals for a continued run, and signatures on them, among the parent's members.

Each member sends the one run file that it has signed, with all signatures that it knows. The
members meet as the parent run's nodes do, on the same ports and with the same keys.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress

from msgspec.structs import replace

from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.node.shutdown import PROPOSAL
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import MAX_RUN_FILE_BYTES, Member, RunSpec, dump_run, parse_run

RESEND_SECONDS = 1.0


def with_signatures(run: RunSpec, copies: Sequence[RunSpec]) -> RunSpec:
    """Return ``run`` with the valid signatures of itself and of those copies that equal it."""
    valid = {}
    for copy in (variant for variant in (*copies, run) if variant.run_id == run.run_id):
        for item in copy.signatures[: len(run.members)]:
            if item.member not in valid and replace(run, signatures=(item,)).countersigned_by():
                valid[item.member] = item
    return replace(run, signatures=tuple(valid[name] for name in sorted(valid)))


class ProposalExchange:
    """Talks to the other members from a thread, while the caller asks its user. A context manager.

    Args:
        parent: The parent run.
        members: Its final members.
        me: This member's name.
        identity: Its identity key.
        listen: The address to bind, or None behind NAT.

    Attributes:
        own: The run that this member has signed. The caller sets it.

    Raises:
        ConfigError: On entry, if the address cannot be bound.
    """

    def __init__(
        self,
        parent: RunSpec,
        members: Sequence[Member],
        me: PeerId,
        identity: SigningKey,
        listen: tuple[str, int] | None,
    ) -> None:
        self.own: RunSpec | None = None
        self._parent = parent
        self._me = me
        self._identity = identity
        self._listen = listen
        self._roster = {
            PeerId(x.name): Contact(x.host, x.port, bytes.fromhex(x.identity), x.validator)
            for x in members
        }
        self._received: dict[PeerId, bytes] = {}
        self._parsed: dict[PeerId, tuple[bytes, RunSpec | None]] = {}
        self._is_done = threading.Event()
        self._opened: Future[None] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def __enter__(self) -> ProposalExchange:
        self._thread.start()
        self._opened.result()
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_done.set()
        self._thread.join()

    def offers(self) -> dict[PeerId, RunSpec]:
        """Return the latest well-formed run that each other member has signed and sent."""
        for sender, data in dict(self._received).items():
            if self._parsed.get(sender, (None,))[0] != data:
                self._parsed[sender] = data, _parse(data, sender)
        return {sender: run for sender, (_, run) in sorted(self._parsed.items()) if run}

    def _on_message(self, sender: PeerId, message: bytes) -> None:
        if message[:1] == PROPOSAL and len(message) <= MAX_RUN_FILE_BYTES:
            self._received[sender] = message[1:]

    async def _serve(self) -> None:
        async with AsyncExitStack() as stack:
            try:
                endpoint = Endpoint(
                    self._me,
                    self._identity,
                    self._roster,
                    run_id=self._parent.run_id,
                    meter=Meter(),
                    relays=self._parent.relays,
                )
                stack.push_async_callback(endpoint.close)
                control = ControlChannel(endpoint, self._on_message)
                stack.push_async_callback(control.close)
                if self._listen is not None:
                    await endpoint.listen(*self._listen)
            except Exception as error:
                self._opened.set_exception(error)
                return
            self._opened.set_result(None)
            endpoint.listen_at_relays(self._parent, print_status)
            control.connect_all()
            is_last = False
            while not is_last:
                is_last = await asyncio.to_thread(self._is_done.wait, RESEND_SECONDS)
                if self.own is not None:
                    control.broadcast(PROPOSAL + dump_run(self.own).encode())
                    control.flush_all()


def _parse(data: bytes, sender: str) -> RunSpec | None:
    with suppress(TorchbftError, UnicodeError):
        run = parse_run(data.decode())
        if len(run.signatures) <= len(run.members) and sender in run.countersigned_by():
            return run
    return None
