"""The effect loop: ordering of effects, timers, the worker thread and error handling."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from checks import raises
from torchbft.net.effect_loop import EffectLoop
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.errors import MisuseError, StorageError
from torchbft.primitives.ids import PeerId

B, C = PeerId("peer-b"), PeerId("peer-c")


@dataclass
class Call:
    """An effect whose handler calls a function."""

    function: Callable[[], object]


class Rig:
    """An effect loop with a scripted machine. ``steps`` lists what reached the log and network."""

    def __init__(self, reply: Callable[[Any], list[Effect]], **options: Any) -> None:
        self.steps: list[object] = []
        self.charged: list[PeerId] = []
        self.deadline: float | None = None
        self.log = SimpleNamespace(append=self.steps.append, sync=lambda: self.steps.append("sync"))
        self.loop, self._reply = EffectLoop(**options), reply

    def start(self, *first: Effect) -> Rig:
        machine: Any = SimpleNamespace(
            start=lambda now: first,
            handle=lambda event, now: self._reply(event),
            deadline=lambda: self.deadline,
        )
        control: Any = SimpleNamespace(
            broadcast=self.steps.append,
            send=lambda to, message: self.steps.append((to, message)),
            flush_all=lambda: None,
            charge=lambda peer, seconds: self.charged.append(peer),
        )
        self.loop.start(machine, control, {Call: lambda call: call.function()}, {"votes": self.log})
        return self


def on_event_loop(test: Callable[[], Any]) -> Callable[[], None]:
    return lambda: asyncio.run(asyncio.wait_for(test(), 30.0))


def echo(effects: Any) -> list[Effect]:
    return list(effects)


@on_event_loop
async def test_records_are_durable_before_any_send_or_other_effect() -> None:
    rig = Rig(echo).start()
    applied = Call(lambda: rig.steps.append("applied"))
    rig.loop.feed([Persist("votes", b"1"), Send(B, b"vote"), applied, Persist("votes", b"2")])
    assert rig.steps == [b"1", "sync", (B, b"vote"), "applied", b"2", "sync"]


@on_event_loop
async def test_nothing_is_sent_if_the_sync_fails() -> None:
    def fail() -> None:
        raise StorageError("the disk is full")

    errors: list[BaseException] = []
    rig = Rig(echo, on_error=errors.append).start()
    rig.log.sync = fail
    rig.loop.feed([Persist("votes", b"1"), Broadcast(b"vote")])
    assert rig.steps == [b"1"]
    assert [type(error) for error in errors] == [StorageError]


@on_event_loop
async def test_inputs_wait_for_all_of_the_first_effects() -> None:
    rig = Rig(echo)
    rig.loop.feed([Broadcast(b"fed before the start")])
    rig.start(
        Call(lambda: rig.loop.feed([Broadcast(b"fed by a handler")])),
        Persist("votes", b"record"),
        Broadcast(b"first"),
    )
    assert rig.steps == [b"record", "sync", b"first", b"fed before the start", b"fed by a handler"]


@on_event_loop
async def test_messages_of_one_iteration_share_a_sync_and_are_charged_to_their_senders() -> None:
    def reply(event: object) -> list[Effect]:
        if not isinstance(event, Received):
            return []
        return [Persist("votes", event.message), Broadcast(b"re " + event.message)]

    rig = Rig(reply).start()
    rig.loop.feed(Tick())
    rig.loop.receive(B, b"1")
    rig.loop.receive(C, b"2")
    await asyncio.sleep(0)
    assert rig.steps == [b"1", b"2", "sync", b"re 1", b"re 2"]
    assert rig.charged == [B, C]


@on_event_loop
async def test_an_effect_without_a_handler_raises() -> None:
    rig = Rig(echo).start()
    with raises(MisuseError, "unhandled-effect") as caught:
        rig.loop.feed([Tick()])
    assert "Tick" in str(caught.value)


@on_event_loop
async def test_queued_inputs_survive_an_error_that_does_not_stop_the_loop() -> None:
    rig = Rig(echo).start()
    with pytest.raises(ZeroDivisionError):
        rig.loop.feed([Call(lambda: rig.loop.feed([Broadcast(b"next")])), Call(lambda: 1 / 0)])
    await asyncio.sleep(0)
    assert rig.steps == [b"next"]


@on_event_loop
async def test_an_earlier_deadline_moves_the_timer() -> None:
    ticked = asyncio.Event()
    rig = Rig(lambda event: [Call(ticked.set)] if isinstance(event, Tick) else [])
    now = asyncio.get_running_loop().time()
    rig.deadline = now + 3600
    rig.start()
    await asyncio.sleep(0)
    assert not ticked.is_set()
    rig.deadline = now
    rig.loop.feed("any input")
    await ticked.wait()
    rig.loop.stop()


@on_event_loop
async def test_work_runs_on_another_thread_and_its_errors_reach_the_right_handler() -> None:
    results: asyncio.Queue[Any] = asyncio.Queue()
    loop = Rig(echo, on_error=lambda error: results.put_nowait(("loop", type(error)))).loop
    loop.in_thread(threading.get_ident, results.put_nowait)
    loop.in_thread(lambda: 1 / 0, results.put_nowait)
    loop.in_thread(dict, lambda found: found["x"], lambda e: results.put_nowait(("own", type(e))))
    assert await results.get() != threading.get_ident()
    assert await results.get() == ("loop", ZeroDivisionError)
    assert await results.get() == ("own", KeyError)
    loop.close(wait=True)


@on_event_loop
async def test_a_stopped_loop_delivers_no_inputs_or_results() -> None:
    rig, running = Rig(echo).start(), threading.Event()
    rig.loop.in_thread(running.set, rig.steps.append)
    running.wait()
    rig.loop.close(wait=True)
    rig.loop.feed([Broadcast(b"too late")])
    for _ in range(3):
        await asyncio.sleep(0)
    assert rig.steps == []
