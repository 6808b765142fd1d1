"""One member's own model in a gossip run, and the tensor work that the machine's effects ask for.

A member has a model x and a *public model* x̂, which is what its neighbours hold of it. Without
compression the two are equal. With compression it sends q = C(x − x̂), and everybody adds q to x̂
(CHOCO-SGD: Koloskova, Stich and Jaggi 2019). Whatever the codec dropped is still in x − x̂, and is
sent later. A consensus step is x ← x + Σ w_j (x̂_j − x̂), which keeps the mean of all models.

A codec's own ``keep`` and ``decay`` do not apply, because x − x̂ takes the place of the residual.

Shape suffixes: D parameter values.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from torch import Tensor

from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import mixing
from torchbft.features.gossip.protocol.messages import Delta
from torchbft.primitives.digests import payload_root, sha256
from torchbft.primitives.errors import DecodeError, HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode
from torchbft.tensors.compression import BaseCodec, get_codec
from torchbft.tensors.exact import all_finite
from torchbft.tensors.outer import OuterOptimizer
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

FLOAT32 = get_codec("float32")


def publish_whole(values: Update) -> io.Published:
    """Return the publication of a model without a delta."""
    payload = FLOAT32.encode(values)[0]
    root = payload_root(payload)
    return io.Published(root, None, {root: payload})


class GossipReplica:
    """A member's model. It does no I/O; call its methods from one thread.

    The tensors that are exchanged are fixed: those that the initial state stores, except buffers
    that are not finite, such as attention masks.

    Args:
        config: The run's settings.
        start: The state before round 0.
        codec: Compresses the deltas.
        outer: Applies the trainer's updates to the model.
        saved: The state to continue from after a restart.
        is_pinned: The run file pins the initial model, so a neighbour's may differ by rounding.

    Attributes:
        state: The model and the outer momentum. Its counters are not kept up to date.
        info: What the machine needs to know.
    """

    def __init__(
        self,
        config: io.GossipConfig,
        start: AgreedState,
        codec: BaseCodec,
        outer: OuterOptimizer,
        saved: AgreedState | None = None,
        *,
        is_pinned: bool = False,
    ) -> None:
        self._config, self._codec, self._outer = config, codec, outer
        buffers = (spec.name for spec, _ in start.layout.group("float_buffer"))
        names = start.layout.slices.keys() - {n for n in buffers if not all_finite(start.value(n))}
        self.state = start.select(names)
        self._layout = layout = self.state.layout
        self._public = io.PublicModel(publish_whole(self._values()).model, self._values())
        self._sends_whole = codec.lossless or saved is not None
        weights = b"" if is_pinned else layout.digest()
        parts = layout.architecture.digest(), encode(sorted(names)), weights, config.topology.digest
        origin = b"".join(sha256("gossip/origin", part)[:8] for part in parts)
        sizes = FLOAT32.payload_bytes(layout), codec.max_bytes(layout)
        self.info = io.ModelInfo(origin, self._public, *sizes)
        if saved is not None:
            self.state = saved.select(names)

    @property
    def public_D(self) -> Tensor:
        """The parameters as the neighbours hold them."""
        return self._public.values.parameters_D

    def publish(self, effect: io.PublishModel) -> io.Published:
        """Apply the trainer's update, and encode the model for the neighbours.

        Raises:
            HaltError: The update changes a tensor that is not exchanged.
        """
        if effect.update is not None:
            self.apply(FLOAT32.read(effect.update, self._layout, validated=True).update())
        values, base, delta = self._values(), self._public, None
        if not self._sends_whole:
            change = replace(values, parameters_D=self._unsent())
            payload = self._codec.encode(change, turn=effect.step)[0]
            with suppress(DecodeError):  # NaN or Inf, which has no valid delta
                values = self._decode(payload, base)
                delta = Delta(base.root, payload_root(payload), len(payload))
        whole = publish_whole(values)
        self._public, self._sends_whole = io.PublicModel(whole.model, values), self._codec.lossless
        if delta is None:
            return whole
        return io.Published(whole.model, delta, {**whole.payloads, delta.root: payload})

    def apply(self, update: Update) -> None:
        """Take the outer step with the trainer's update, and adopt its buffers."""
        state, layout, sent = self.state, self._layout, update.layout or self._layout
        if extra := sorted(sent.slices.keys() - layout.slices.keys()):
            raise HaltError(
                f"{extra[0]!r} changed, but it was frozen when this member joined",
                where="gossip",
                code="gossip-frozen-tensor",
                hint="set requires_grad before join; gossip cannot unfreeze a tensor during a run",
            )
        parameters_D, momentum_D = self._outer.step(
            state.parameters_D, state.outer_momentum_D, layout.realign(update.parameters_D, sent)
        )

        def newest(name: str) -> Tensor:
            place = sent.slices.get(name)
            return state.value(name) if place is None else update.read(sent.specs[name].kind, place)

        self.state = replace(
            state,
            parameters_D=parameters_D,
            outer_momentum_D=momentum_D,
            float_buffers_B=layout.gather("float_buffer", newest),
            int_buffers_I=layout.gather("int_buffer", newest),
        )

    def receive(self, request: io.FetchModel, payload: bytes | memoryview) -> io.ModelFetched:
        """Validate a neighbour's payload, whose root the host has checked."""
        try:
            values = self._decode(payload, request.base)
        except DecodeError as error:
            return io.ModelFetched(request, None, error.what)
        root = request.announcement.model
        if request.base is not None and publish_whole(values).model != root:
            return io.ModelFetched(request, None, "its delta does not give the announced model")
        return io.ModelFetched(request, io.PublicModel(root, values))

    def mix(self, effect: io.MixModels, excluded: Collection[PeerId] = ()) -> io.Mixed:
        """Take one robust consensus step. Integer buffers stay as they are."""
        self.state, mixed = self.candidate(effect, excluded)
        if effect.catch_up:
            self._sends_whole = True  # the deltas would take many rounds to cover the jump
        return mixed

    def candidate(
        self, effect: io.MixModels, excluded: Collection[PeerId]
    ) -> tuple[AgreedState, io.Mixed]:
        """Return the state and the result that ``mix`` would give, and change nothing."""
        state, byzantine = self.state, self._config.byzantine
        own_D = state.parameters_D if effect.catch_up else self.public_D
        others = [model.values for _, model in effect.models.values()]
        rows = [other.parameters_D for other in others]
        distances = [mixing.distance(row_D, own_D) for row_D in rows]
        left_out = {index: name for index, name in enumerate(effect.models) if name in excluded}
        factors = mixing.trust_factors(distances, byzantine, self._config.settings.rule, left_out)
        weights = [weight for weight, _ in effect.models.values()]
        if effect.catch_up:
            weights = [1 / max(sum(map(bool, factors)), 1)] * len(weights)
        weights = [weight * factor for weight, factor in zip(weights, factors, strict=True)]
        buffers = [other.float_buffers_B for other in others]
        mixed_D = mixing.pull(own_D, rows, weights).add_(state.parameters_D)
        mixed_B = mixing.mix_buffers(state.float_buffers_B, buffers, weights, byzantine)
        if all_finite(mixed_D) and all_finite(mixed_B):
            state = replace(state, parameters_D=mixed_D, float_buffers_B=mixed_B)
        return state, io.Mixed(
            dict(zip(effect.models, distances, strict=True)),
            dict(zip(effect.models, weights, strict=True)),
            dict(zip(effect.models, factors, strict=True)),
            tuple(left_out.values()),
        )

    def closing_update(self, start: AgreedState) -> bytes:
        """Return the payload for the closing round: the agreed ``start`` minus this model."""
        change_D = start.select(self._layout.slices).parameters_D - self.state.parameters_D
        return FLOAT32.encode(replace(self._values(), parameters_D=change_D))[0]

    def _values(self) -> Update:
        state = self.state
        return Update(state.parameters_D, state.float_buffers_B, state.int_buffers_I, self._layout)

    def _unsent(self) -> Tensor:
        return self.state.parameters_D - self.public_D

    def _decode(self, payload: bytes | memoryview, base: io.PublicModel | None) -> Update:
        reader = (FLOAT32 if base is None else self._codec).read(payload, self._layout)
        if reader.layout != self._layout:
            raise DecodeError("it holds other tensors than this member's model")
        values = reader.update()
        if base is not None and not all_finite(values.parameters_D.add_(base.values.parameters_D)):
            raise DecodeError("its delta overflows")
        return values
