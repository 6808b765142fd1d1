"""The interface through which a node reaches its consensus engine."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from torchbft.node.context import NodeContext
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.trusted_head import TrustedHead
from torchbft.protocols.peer import Logs

if TYPE_CHECKING:
    from torchbft.cometbft.adapter import ConsensusEngine


@dataclass(frozen=True)
class ConsensusSetup:
    """The arguments of ``PeerHost`` that an engine may need. That class documents them."""

    run: RunSpec
    me: PeerId
    folder: Path
    identity: SigningKey
    voting: SigningKey
    engine: ConsensusEngine | None
    head: TrustedHead | None
    metrics_port: int
    ledger_listen: tuple[str, int] | None = None


class ConsensusService(ABC):
    """What a consensus engine needs from its node, besides the hosting of the peer's machine.

    ``choice.consensus_class`` returns the implementation for a run.

    Attributes:
        logs: The names of the write-ahead logs that the peer's machine keeps with this engine.
    """

    logs: ClassVar[tuple[str, ...]]

    def __init__(self, setup: ConsensusSetup) -> None:
        self._setup = setup

    @staticmethod
    @abstractmethod
    def check_installed(run: RunSpec, me: PeerId) -> None:
        """Raise ConfigError if this member needs a program for the engine, and lacks it."""

    @abstractmethod
    def restore(self) -> Logs:
        """Return the records from which the machine restarts, other than those of ``logs``."""

    @abstractmethod
    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        """Return the handler for each effect that the machine emits only with this engine."""

    @abstractmethod
    async def start(
        self, node: NodeContext, stack: AsyncExitStack, fail: Callable[[BaseException], None]
    ) -> None:
        """Start the engine. The machine must be running.

        Args:
            node: The node's resources.
            stack: Stops the engine when it closes.
            fail: Called with the error if the engine fails permanently.
        """

    def flush_log(self, then: Callable[[], None]) -> None:
        """Call back once the committed blocks are in the log that ``verify`` reads."""
        then()

    @abstractmethod
    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Take a control message if its first byte is the service's, and return whether it was."""
