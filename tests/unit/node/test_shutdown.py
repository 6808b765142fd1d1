"""How long a finished node serves the others."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from torchbft.node import shutdown as ending
from torchbft.node.shutdown import GracefulShutdown
from torchbft.node.supervisor import EXIT_FINISHED
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.state import RoundPhase

A, B, C = (PeerId(f"peer-{letter}") for letter in "abc")


def test_a_part_in_the_last_round_is_no_sign_of_having_its_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Who crashed between its last contribution and the last root found nobody when it was back."""
    monkeypatch.setattr(ending, "LINGER_SECONDS", 0.01)
    late: list[list[PeerId]] = []

    async def story() -> None:
        accepted = [SimpleNamespace(author=name, payload_length=8) for name in (A, B, C)]
        round_ = SimpleNamespace(accepted=accepted)
        state = SimpleNamespace(phase=RoundPhase.ROOT, current=round_, members=())
        control: Any = SimpleNamespace(
            endpoint=SimpleNamespace(roster={A: 0, B: 0, C: 0}), broadcast=lambda message: None
        )
        chronicle: Any = SimpleNamespace(
            show=lambda force, late: shown(late), notice=lambda text: None
        )
        application: Any = SimpleNamespace(state=state)
        ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        end = GracefulShutdown(A, application, control, chronicle, ended.set_result)
        state.phase = RoundPhase.FINISHED

        def shown(names: list[PeerId]) -> None:
            late.append(names)
            if len(late) == 3:
                asyncio.get_running_loop().call_soon(end.finished, C)

        end.finished(A)
        end.finished(B)
        end.serve()
        assert await ended == EXIT_FINISHED

    asyncio.run(asyncio.wait_for(story(), 30.0))
    assert late == [[C], [C], [C], []]
