"""How an engine without a chain gets one: from a snapshot where the others are far ahead.

Fetching every block is the rule. A peer that joins late, or lost its engine's data, would replay
the whole run; from a snapshot it goes on where the others are (CometBFT's state sync). The snapshot
itself comes over the engine's own network and is checked against the hash in a block that a light
client verified from a *head*: height and hash of a block that is trusted. The operator names one,
or it is the second block, whose signatures are those of the run file's validators.

Nothing is lost when it fails: after a few attempts the blocks are fetched. A state sync that broke
off leaves an engine with half a store, so a mark stands in its folder for as long as it runs.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from torchbft.cometbft.config import StateSync
from torchbft.cometbft.genesis import VOTING_POWER_SCALE, chain_id
from torchbft.cometbft.home import CometBftHome
from torchbft.cometbft.rpc.client import RpcError
from torchbft.cometbft.rpc.responses import parse_heights, parse_signed_header
from torchbft.cometbft.sync.rpc_proxy import LightServer
from torchbft.cometbft.sync.rpc_relay import Forwarder
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.cometbft.checks import genesis_header_error
from torchbft.protocols.cometbft.hashes import header_hash
from torchbft.protocols.cometbft.messages import CometValidator

FAR_AHEAD = 2_000
"""Blocks. A snapshot takes 7 s or more, in which an engine fetches about as many."""
ROOT_HEIGHT = 2
"""Signed by the run file's validators, since changes vote two heights later; the first block has
the genesis time, which is no time at which anything happened."""
SERVERS = 2
"""As many as the light client needs: one to ask, one to compare with."""
MEET_SECONDS = 3.0
"""For the first members to be connected; where none is, blocks are fetched from whoever comes."""
ATTEMPTS = 3
"""Each with other members; then blocks are fetched."""
ATTEMPT_SECONDS = 45.0
"""For one attempt: discovery takes 5 s, and a snapshot that is gone costs 5 s more."""
POLL_SECONDS = 0.1


class TrustedHead(NamedTuple):
    """A block that is trusted."""

    height: int
    hash: bytes


def parse_head(text: str) -> TrustedHead:
    """``HEIGHT:HASH`` with the hash in hexadecimal. Raises ConfigError."""
    height, _, digits = text.partition(":")
    with suppress(ValueError):
        head = TrustedHead(int(height), bytes.fromhex(digits))
        if head.height > 0 and len(head.hash) == 32:
            return head
    raise ConfigError(
        f"{text!r} is no head of a chain",
        where="--head",
        hint="HEIGHT:HASH, as torchbft verify RUN --json of a member prints it",
    )


@dataclass(frozen=True, slots=True)
class Members:
    """What the control channel knows. ``connected`` may grow at any time; ``voters`` are the
    validators as the ledger has them now."""

    forward: Forwarder
    connected: Callable[[], Collection[PeerId]]
    voters: Callable[[], Collection[PeerId]] = frozenset

    async def blocks(self, height: int) -> AsyncGenerator[Iterable[bytes], None]:
        """What members' logs have from a height on, as it comes. As many are asked as hold one that
        does not lie; one that has no more yet answers once it has."""
        names, voters = sorted(self.connected()), self.voters()
        names = [name for name in names if name in voters] or names
        some = random.sample(names, min(FaultModel(max(len(voters), 1)).f + 1, len(names)))
        asked = [asyncio.ensure_future(self.forward.blocks(name, height)) for name in some]
        try:
            for answer in asyncio.as_completed(asked):
                with suppress(RpcError, DecodeError):
                    yield await answer
        finally:
            for one in asked:
                one.cancel()
            await asyncio.gather(*asked, return_exceptions=True)


class Joining:
    """Decides before each start of an engine, and looks after a state sync while it runs.

    pass_over: keeps a key that never signed here from signing up to a height. Where blocks are
    fetched the signer finds an earlier life's signatures in them; below a snapshot it cannot look.
    So the floor is what more than f members have: above it the engine will have the blocks itself.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        home: CometBftHome,
        members: Members,
        notice: Callable[[str], None],
        pass_over: Callable[[int], None],
        head: TrustedHead | None = None,
    ) -> None:
        self._run, self._home, self._members, self._notice = run, home, members, notice
        self._pass_over = pass_over
        self._head, self._attempts = head, 0
        self._tips: list[int] = []
        self._others = [m.name for m in run.validators if m.name != me]
        self._servers: list[LightServer] = []

    async def plan(self) -> StateSync | None:
        """What the engine is to be told of snapshots; None where it has, or fetches, blocks."""
        await self.close()
        if not self._home.empty:
            return None
        self._home.clear()
        if self._attempts >= ATTEMPTS:
            return None
        ahead, f = await self._ahead(), self._run.validator_faults.f
        if len(ahead) < SERVERS or len(self._tips) <= f:  # so few may all be liars
            return None
        self._attempts += 1
        chosen = random.sample(ahead, SERVERS)
        head = self._head or await self._first(chosen)
        if head is None:
            return None
        self._pass_over(self._tips[-1 - f])
        self._home.mark()
        self._servers = [LightServer(self._members.forward, name) for name in chosen]
        addresses = [await server.open() for server in self._servers]
        self._notice(
            f"begins from a snapshot, checked from block {head.height} on by what "
            f"{' and '.join(chosen)} say"
        )
        return StateSync(tuple(addresses), head.height, head.hash)

    async def _ahead(self) -> list[PeerId]:
        """Validators whose engines are so far ahead that a snapshot is worth it. There may be few
        that have all blocks, so others are waited for; not where more than f have no long chain."""
        if len(self._others) < SERVERS:
            return []
        f, loop = self._run.validator_faults.f, asyncio.get_running_loop()
        until = loop.time() + MEET_SECONDS
        need = self._head.height if self._head else FAR_AHEAD
        first = self._head.height if self._head else ROOT_HEIGHT
        while True:
            connected = set(self._members.connected())
            names = [PeerId(name) for name in self._others if name in connected]
            heights = await asyncio.gather(*map(self._heights, names))
            self._tips = sorted(found[1] for found in heights if found is not None)
            ahead = [
                name
                for name, found in zip(names, heights, strict=True)
                if found is not None and 1 <= found[0] <= first and found[1] >= need
            ]
            enough = len(ahead) >= SERVERS and len(self._tips) > f
            in_vain = len(self._tips) > f and self._tips[f] < need
            if enough or in_vain or len(names) == len(self._others) or loop.time() > until:
                return ahead
            await asyncio.sleep(POLL_SECONDS)

    async def _heights(self, name: PeerId) -> tuple[int, int] | None:
        try:
            return parse_heights(await self._members.forward.ask(name, "status"))
        except (RpcError, DecodeError):
            return None

    async def _first(self, names: Collection[PeerId]) -> TrustedHead | None:
        """The second block, signed by a quorum of the run file's validators."""
        validators = [
            CometValidator(bytes.fromhex(member.voting), VOTING_POWER_SCALE * member.power)
            for member in self._run.validators
        ]
        for name in names:
            try:
                answer = await self._members.forward.ask(name, "commit", ROOT_HEIGHT)
                header, commit = parse_signed_header(answer)
            except (RpcError, DecodeError) as error:
                self._notice(f"no block {ROOT_HEIGHT} from {name}: {error}")
                continue
            wrong = genesis_header_error(
                header, commit, chain_id(self._run), validators, ROOT_HEIGHT
            )
            if wrong is None:
                return TrustedHead(ROOT_HEIGHT, header_hash(header))
            self._notice(f"block {ROOT_HEIGHT} that {name} shows is not this run's: {wrong}")
        return None

    @property
    def running(self) -> bool:
        """Whether the engine was told to begin from a snapshot and has not yet."""
        return bool(self._servers)

    async def done(self, height: int) -> None:
        """The engine has blocks."""
        self._home.unmark()
        await self.close()
        self._notice(f"began from a snapshot below block {height}")

    async def close(self) -> None:
        """End what serves the light client. May be called twice."""
        servers, self._servers = self._servers, []
        for server in servers:
            await server.close()
