"""The multiplexer on its own. ``test_pbft_peer`` covers ticks and deadlines on a real peer."""

from torchbft.primitives.effects import Broadcast, Received, Send
from torchbft.protocols.mux import Multiplexer


class Echo:
    """Answers a message to its sender, and broadcasts any other input."""

    def start(self, now: float) -> list:
        return []

    def handle(self, event: object, now: float) -> list:
        if isinstance(event, Received):
            return [Send(event.sender, event.message)]
        return [Broadcast(event)]

    def deadline(self) -> None:
        return None


class Pair(Multiplexer):
    """Passes unclaimed inputs through as effects, and feeds each ``bytes`` effect to machine b."""

    def _machines(self) -> dict:
        return {b"a": Echo(), b"b": Echo()}

    def _on_input(self, event: object, now: float) -> list:
        return event if isinstance(event, list) else [event]

    def _on_effect(self, effect: object, now: float) -> tuple[list, list]:
        return ([], self._feed(b"b", effect, now)) if isinstance(effect, bytes) else ([effect], [])


def test_an_answer_carries_the_tag_of_the_machine_that_got_the_message() -> None:
    for tag in (b"a", b"b"):
        assert Pair().handle(Received("p", tag + b"hi"), 0.0) == [Send("p", tag + b"hi")]


def test_a_message_with_an_unknown_tag_goes_to_the_subclass() -> None:
    for message in (b"", b"chi"):
        assert Pair().handle(Received("p", message), 0.0) == [Received("p", message)]


def test_follow_up_effects_come_after_those_already_queued() -> None:
    assert Pair().handle([b"1", "persist", b"2"], 0.0) == [
        "persist",
        Broadcast(b"b1"),
        Broadcast(b"b2"),
    ]
