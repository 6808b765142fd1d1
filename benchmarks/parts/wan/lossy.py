"""The part of ``wan.py`` that fetches a payload over a lossy link, with and without BBR."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from parts.wan.network import Link, WideAreaNetwork, address
from support.measuring import scratch_directory

from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.payloads.plane import DataPlane
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.storage.payloads import PayloadStore

NAMES, PORT, SECONDS, LENGTH = (PeerId("holder"), PeerId("receiver")), 7700, 12.0, 2**28
CASES = {"bbr": (True, None), "striped_cubic": (False, None), "one_cubic": (True, "cubic")}
"""Whether the system lets a socket choose its algorithm, and the one that the endpoint asks for."""


_set_option = socket.socket.setsockopt


def _keep_cubic(sock: socket.socket, level: int, option: int, value: int | bytes) -> None:
    """Set an option like a system whose default is CUBIC, and which allows nothing else."""
    if (level, option) == (socket.IPPROTO_TCP, socket.TCP_CONGESTION):
        _set_option(sock, level, option, b"cubic")
        raise PermissionError
    _set_option(sock, level, option, value)


def payload_rates() -> dict[str, float]:
    """Return the Mbit/s at which a payload arrives in each of ``CASES``, from its request on."""
    rates = {}
    with scratch_directory() as directory:
        root = PayloadStore(directory / NAMES[0]).put(os.urandom(LENGTH), Round(0))
        for case, (may_choose, congestion) in CASES.items():
            with WideAreaNetwork(2, Link()) as net, ExitStack() as stack:
                if not may_choose:
                    stack.enter_context(patch.object(socket.socket, "setsockopt", _keep_cubic))
                threads, both = stack.enter_context(ThreadPoolExecutor(2)), threading.Barrier(2)
                peers = (_peer(net, n, directory, root, congestion, both) for n in range(2))
                rates[case] = [*threads.map(asyncio.run, peers)][1] / SECONDS / 125e3
    return rates


async def _peer(
    net: WideAreaNetwork,
    number: int,
    directory: Path,
    root: bytes,
    congestion: str | None,
    both: threading.Barrier,
) -> int:
    """Serve or fetch the payload for ``SECONDS``, and return how many of its bytes are here."""
    net.enter(number)
    me, keys = NAMES[number], {name: SigningKey.derive(bytes(32), name) for name in NAMES}
    roster = {name: Contact(address(n), PORT, keys[name].public) for n, name in enumerate(NAMES)}
    endpoint = Endpoint(
        me, keys[me], roster, run_id=bytes(32), meter=Meter(), congestion=congestion
    )
    store = PayloadStore(directory / me)
    plane = DataPlane(endpoint, store, encrypt=True, max_payload=LENGTH, on_stored=lambda *_: None)
    await endpoint.listen(address(number), PORT)
    if store.has(root):
        store.chunks(root)
    both.wait()
    plane.fetch(root, LENGTH, NAMES[:1], (Round(0), NAMES[0]))
    await asyncio.sleep(SECONDS)
    received = plane.received(root, LENGTH)
    await plane.close()
    await endpoint.close()
    return received
