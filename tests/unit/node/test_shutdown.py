"""How long a finished node keeps serving the others."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from torchbft.node import shutdown
from torchbft.node.shutdown import GracefulShutdown
from torchbft.node.telemetry.events import StatusChanged
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger.state import RoundPhase

A, B, C = (PeerId(f"peer-{letter}") for letter in "abc")


def test_a_node_waits_for_a_contributor_that_has_not_confirmed_the_final_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A member can crash between its last contribution and the last root."""
    monkeypatch.setattr(shutdown, "LINGER_SECONDS", 0.01)
    late: list[object] = []

    async def story() -> None:
        accepted = [SimpleNamespace(author=name, payload_length=8) for name in (A, B, C)]
        round_ = SimpleNamespace(accepted=accepted)
        state = SimpleNamespace(phase=RoundPhase.ROOT, current=round_, members=())
        roster = {A: 0, B: 0, C: 0, "distant": 0}
        endpoint = SimpleNamespace(roster=roster, is_neighbour={B, C}.__contains__)
        control: Any = SimpleNamespace(endpoint=endpoint, broadcast=lambda message: None)

        def emit(event: StatusChanged) -> None:
            late.append(event.fields["late"])
            if len(late) == 3:
                asyncio.get_running_loop().call_soon(graceful.on_finished, C)

        node: Any = SimpleNamespace(
            me=A, state=state, control=control, emit=emit, notice=lambda text: None
        )
        done = asyncio.Event()
        graceful = GracefulShutdown(node, done.set)
        state.phase = RoundPhase.FINISHED
        graceful.on_finished(A)
        graceful.on_finished(B)
        graceful.start()
        await done.wait()

    asyncio.run(asyncio.wait_for(story(), 30.0))
    assert late == [[C], [C], [C], []]
