"""Write the trace and the status file during the gossip rounds.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter

import numpy as np
from blake3 import blake3
from torch import Tensor

from torchbft.features.gossip.protocol import interface as io
from torchbft.net.metering import Meter, Plane, Traffic
from torchbft.node.telemetry.recorder import TelemetryRecorder
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId

SKETCH_VALUES = 32
"""With this many, one distance has a standard error of 1/8. A mean over members has less."""
WAITS = {
    "ready": ("ready", "to start"),
    "gossip": ("gossip", "to send a model"),
    "drain": ("gossip", "to finish training before the closing round"),
}
"""For each phase of the machine that waits: the phase in the status file, and what is awaited."""


def sketch(values_D: Tensor, seed: bytes) -> tuple[float, ...]:
    """Return a count sketch: a linear map to ``SKETCH_VALUES`` that preserves norms on average."""
    stream = np.frombuffer(blake3(seed).digest(len(values_D) // 8 + 1), np.uint8)
    is_flipped_D = np.unpackbits(stream)[: len(values_D)]
    own_D = values_D.numpy()
    signed_D = np.pad(np.where(is_flipped_D, -own_D, own_D), (0, -len(own_D) % SKETCH_VALUES))
    sums = signed_D.reshape(-1, SKETCH_VALUES).sum(axis=0, dtype=np.float64)
    return tuple(float(f"{value:.7g}") for value in sums) if np.isfinite(sums).all() else ()


class GossipTrace:
    """Turns the effects of gossip into trace records and status updates.

    Attributes:
        received: Model bytes fetched from each neighbour since the last round ended.
        sketch: The sketch of the model after the latest round.
        payload_bytes: The size of this member's latest message: its delta, or else its model.
    """

    def __init__(self, recorder: TelemetryRecorder, me: PeerId, meter: Meter) -> None:
        self.recorder = recorder
        self._me = me
        self._meter = meter
        self.received: Counter[str] = Counter()
        self.sketch: tuple[float, ...] = ()
        self.payload_bytes = 0
        self._train_seconds = self._trained_at = 0.0
        self._traffic = (Traffic(), Traffic())
        self._warned: set[tuple[PeerId, str]] = set()
        self._excluded: tuple[PeerId, ...] = ()
        self._unchecked = ""
        """Why a step since the last round's end was not checked."""
        self._reasons_logged: set[str] = set()

    def phase(self, phase: str, round_: int) -> None:
        """Record the start of a phase."""
        self.recorder.update_status(phase=phase, round=round_, waiting_for=())

    def trained(self, round_: int, seconds: float) -> None:
        """Record that the trainer submitted a round whose local steps took ``seconds``."""
        self._train_seconds = seconds
        self._trained_at = time.monotonic()
        self.phase("gossip", round_)

    def waiting(self, effect: io.GossipWaiting) -> None:
        """Report a long wait."""
        phase, what = WAITS[effect.phase]
        text = f"round {effect.round}, {phase}: waiting for {', '.join(effect.for_whom)} {what}"
        self.recorder.notice(text, logging.INFO, effect.for_whom)
        self.recorder.update_status(force=True, phase=phase, waiting_for=effect.for_whom)

    def fault(self, effect: io.NeighbourFault) -> bool:
        """Record a fault. Log it too, and return True, if it is the peer's first of its kind."""
        self.recorder.accuse(effect.peer, effect.fault, effect.round, effect.named, effect.reason)
        if is_new := (effect.peer, effect.fault) not in self._warned:
            self._warned.add((effect.peer, effect.fault))
            self.recorder.notice(f"{effect.peer}: {effect.reason}", logging.WARNING)
        return is_new

    def screened(self, mixed: io.Mixed) -> list[str]:
        """Log a step's new exclusions. Return a warning if it is unchecked for a new reason."""
        for name in sorted({*mixed.excluded} - {*self._excluded}):
            is_opposed = any((x.member, x.kind) == (name, "opposed") for x in mixed.symptoms)
            why = "it opposes the others" if is_opposed else "the mix is better without it"
            self.recorder.notice(f"leaving {name} out for now: {why}", logging.INFO)
        self._excluded = mixed.excluded
        self._unchecked = mixed.unchecked or self._unchecked
        if not mixed.unchecked or mixed.unchecked in self._reasons_logged:
            return []
        self._reasons_logged.add(mixed.unchecked)
        warning = f"a mixed model was not checked: {mixed.unchecked}"
        self.recorder.notice(warning, logging.WARNING)
        return [warning]

    def round_mixed(self, effect: io.RoundMixed, *, is_last: bool) -> None:
        """Record a round. The closing round writes the ``RoundEnded`` record of the last one."""
        mixed = effect.mixed
        seconds = time.monotonic() - self._trained_at
        received = self.received
        self.received = Counter()
        self.recorder.write(
            telemetry.Gossiped(
                at=time.time(),
                round=effect.round,
                weights={str(name): weight for name, weight in mixed.weights.items()},
                distances={str(n): far for n, far in mixed.distances.items() if far < math.inf},
                factors={str(name): factor for name, factor in mixed.factors.items()},
                received=dict(received),
                sketch=self.sketch,
                excluded=mixed.excluded,
                unchecked=self._unchecked,
            )
        )
        self._unchecked = ""
        control = self._meter.total(Plane.CONTROL)
        data = self._meter.total(Plane.PAYLOAD)
        (control_before, data_before) = self._traffic
        self._traffic = (control, data)
        if not is_last:
            self.recorder.write(
                telemetry.RoundEnded(
                    at=time.time(),
                    round=effect.round,
                    void=False,
                    accepted=tuple(sorted((self._me, *mixed.weights))),
                    sent_control=control.sent - control_before.sent,
                    received_control=control.received - control_before.received,
                    sent_payload=data.sent - data_before.sent,
                    received_payload=data.received - data_before.received,
                    payload_bytes=self.payload_bytes,
                    train_seconds=self._train_seconds,
                    consensus_seconds=seconds,
                    train_loss=self.recorder.train_loss(effect.round),
                    symptoms=mixed.symptoms,
                )
            )
