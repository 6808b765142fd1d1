"""Makes a tensor plane serve one peer very slowly, as a Byzantine holder would."""

from __future__ import annotations

import asyncio
from functools import partial

from torchbft.net.tensor_plane import TensorPlane, _TensorLink
from torchbft.primitives.ids import PeerId


def trickle(plane: TensorPlane, to: PeerId, piece: int = 1) -> None:
    """Send responses to ``to`` in pieces of ``piece`` bytes, 50 times per second."""

    class TricklingLink(_TensorLink):
        backlog: bytearray | None = None

        def _flush(self) -> None:
            if self.peer != to:
                super()._flush()
            elif self.backlog is None:
                self.backlog = bytearray()
                self._send_piece()

        def _send_piece(self) -> None:
            while self._outgoing:
                self.backlog += b"".join(self._outgoing.popleft())
            if self.is_open:
                self.transport.write(bytes(self.backlog[:piece]))
                del self.backlog[:piece]
                asyncio.get_running_loop().call_later(0.02, self._send_piece)

    plane.endpoint.serve(plane._service, partial(TricklingLink, plane, dialed=False))
