"""A random transaction script, and an in-memory PBFT cluster that plays it as a reference."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass

from round_world import World
from torchbft.primitives.abci import FinalizeResult
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import Transaction
from torchbft.protocols.pbft.state import Finalized, PbftConfig
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.messages import PayloadStatus
from torchbft.protocols.round.ledger.queries import committed_authors
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase

MAX_STEPS = 80
"""A run of four rounds takes about 20."""
LIMIT = 600.0
"""Virtual seconds allowed per block. It takes ten if every leader fails in turn."""


@dataclass(frozen=True)
class Step:
    """Transactions that every member receives in order, and the fault that occurs."""

    txs: tuple[bytes, ...]
    stays_down: str = ""
    """A member that is down while the block is made, and returns afterwards."""
    dies_committing: str = ""
    """A member that crashes between deciding and committing the block, and returns at once."""
    restarts: str = ""
    """A member that restarts before the block."""


def tolerable_fault(fault: str, state: LedgerState) -> str:
    """Return the fault, or a restart if a ban left three validators, who are all needed."""
    few = any(member.convicted for member in state.members)
    return "restarts" if fault == "stays_down" and few else fault


class Script:
    """Generates random steps from the ledger state, deterministically for a seed.

    The steps include absent and Byzantine members, duplicates, garbage, early and late statements,
    and crashes. Only the last member signs twice, since a run halts after more than f convictions.
    """

    def __init__(self, world: World, seed: int) -> None:
        self._world, self._random = world, random.Random(seed)
        self._history: list[bytes] = []
        self._byzantine = world.names[-1]
        self._attestations: dict[tuple[str, int], bytes] = {}

    def step(self, state: LedgerState) -> Step:
        self._world.state = state
        txs = [*self._expected(state), *self._noise(state)]
        self._random.shuffle(txs)
        self._history += txs
        victim = self._random.choice(self._world.names)
        fault = self._random.choice(("", "", "", "stays_down", "dies_committing", "restarts"))
        fault = tolerable_fault(fault, state)
        return Step(tuple(txs), **({fault: victim} if fault else {}))

    def _some(self, names: tuple[str, ...], often: float = 0.85) -> tuple[str, ...]:
        return tuple(name for name in names if self._random.random() < often)

    def _expected(self, state: LedgerState) -> list[bytes]:
        world, number = self._world, state.current.number
        match RoundPhase(state.phase):
            case RoundPhase.READY:
                return [world.ready(name) for name in self._some(world.names)]
            case RoundPhase.COMMIT:
                due = state.unsigned_round
                certificate = [world.rooted(self._author(), due.number)] if due else []
                return [*certificate, *self._window(state, "commit", world.names)]
            case RoundPhase.REVEAL:
                return self._window(state, "open", tuple(sorted(committed_authors(state.current))))
            case RoundPhase.ATTEST:
                return [self._attest(name, number) for name in self._some(world.names, 0.9)]
            case RoundPhase.ROOT:
                return [world.rooted(self._author(), number)]
        return []

    def _author(self) -> str:
        return self._random.choice(self._world.names)

    def _window(self, state: LedgerState, kind: str, names: tuple[str, ...]) -> list[bytes]:
        """Return statements of most members, sometimes an equivocation, and usually timeouts."""
        world, number = self._world, state.current.number
        say = world.commit if kind == "commit" else world.open
        who = self._some(names)
        items = [say(name, number) for name in who]
        if self._random.random() < 0.1:
            items.append(say(self._byzantine, number, b"other"))
        if self._random.random() < 0.7:
            here = {slot.author for slot in state.current.of_kind(kind)} | set(who)
            listed = tuple(sorted(here))
            items += [world.closing(name, number, kind, listed) for name in world.names[:3]]
        return items

    def _attest(self, name: str, number: int) -> bytes:
        odd = (PayloadStatus.MISSING, PayloadStatus.MALFORMED, PayloadStatus.NONE)
        but = {self._author(): self._random.choice(odd)} if self._random.random() < 0.2 else {}
        tx = self._world.attest(name, number, but)
        return tx if name == self._byzantine else self._attestations.setdefault((name, number), tx)

    def _noise(self, state: LedgerState) -> list[bytes]:
        world, number, author = self._world, state.current.number, self._author()
        noise = [
            b"junk",
            world.commit(author, number + 1),
            world.commit(author, number + 3),
            world.open(author, max(number - 1, 0)),
            world.closing(author, number, "commit", ()),
            world.void(author, number),
            *self._random.sample(self._history, min(2, len(self._history))),
        ]
        flipped = bytearray(world.commit(author, number))
        flipped[self._random.randrange(len(flipped))] ^= 1 << self._random.randrange(8)
        noise.append(bytes(flipped))
        return self._random.sample(noise, self._random.randrange(4))


class Embedded:
    """PBFT validators in memory. They propose only after all transactions were submitted."""

    def __init__(self, world: World) -> None:
        self.world, self.now, self._open = world, 0.0, False
        self._validators = ValidatorSet(
            Validator(PeerId(name), world.keys[name].public, 1) for name in world.names
        )
        self.records: dict[str, dict[str, list[bytes]]] = {n: {} for n in world.names}
        self.machines: dict[str, PbftMachine] = {}
        self.applications: dict[str, RoundApplication] = {}
        self.blocks: list[tuple[bytes, ...]] = []
        self.results: list[FinalizeResult] = []
        self._dying = ""
        self._inbox: deque[tuple[str, object]] = deque()
        for name in world.names:
            self._up(name)

    @property
    def events(self) -> list[object]:
        """The events of all blocks."""
        return [event for result in self.results for event in result.events]

    @property
    def state(self) -> LedgerState:
        return self.applications[next(iter(self.machines))].state

    def play(self, step: Step) -> None:
        """Order the step's transactions in one block, if any is valid."""
        if step.restarts:
            self._down(step.restarts)
            self._up(step.restarts)
        if step.stays_down:
            self._down(step.stays_down)
        self._dying = step.dies_committing
        height = max(machine.tip.height for machine in self.machines.values())
        for tx in step.txs:
            for name in self.world.names:
                self._inbox.append((name, Transaction(tx, None)))
        self._settle()
        if any(machine.pending for machine in self.machines.values()):
            self._open = True
            self._until(height + 1)
            self._open = False
        self._dying = ""
        if step.stays_down:
            self._up(step.stays_down)
            self._until(max(machine.tip.height for machine in self.machines.values()))

    def _up(self, name: str) -> None:
        application = RoundApplication(self.world.genesis)
        application.init_chain(encode(self.world.genesis))
        machine = PbftMachine(
            PbftConfig(run_id=self.world.genesis.run_id, me=PeerId(name)),
            self.world.keys[name],
            self._validators,
            application,
            lambda pending: self._open,
            self.records[name],
        )
        self.machines[name], self.applications[name] = machine, application
        self._take(name, machine.start(self.now))

    def _down(self, name: str) -> None:
        del self.machines[name]
        self._inbox = deque(each for each in self._inbox if each[0] != name)

    def _take(self, name: str, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Persist):
                self.records[name].setdefault(effect.log, []).append(effect.record)
                if effect.log == "blocks" and name == self._dying:
                    self._dying = ""
                    self._down(name)
                    self._up(name)
                    return
            elif isinstance(effect, Send):
                self._inbox.append((effect.to, Received(PeerId(name), effect.message)))
            elif isinstance(effect, Broadcast):
                for other in self.world.names:
                    if other != name:
                        self._inbox.append((other, Received(PeerId(name), effect.message)))
            elif isinstance(effect, Finalized) and effect.height == len(self.blocks) + 1:
                self.blocks.append(effect.block.txs)
                self.results.append(effect.result)

    def _settle(self) -> None:
        while self._inbox:
            name, event = self._inbox.popleft()
            if name in self.machines:
                self._take(name, self.machines[name].handle(event, self.now))  # type: ignore[arg-type]

    def _until(self, height: int) -> None:
        """Advance virtual time until all running validators reach this height."""
        end = self.now + LIMIT
        for name in list(self.machines):
            self._take(name, self.machines[name].handle(Tick(), self.now))
        self._settle()
        while any(machine.tip.height < Height(height) for machine in self.machines.values()):
            times = [at for m in self.machines.values() if (at := m.deadline()) is not None]
            self.now = max(self.now, min(times))
            assert self.now < end, "the embedded engine makes no block"
            for name in list(self.machines):
                if name in self.machines:
                    self._take(name, self.machines[name].handle(Tick(), self.now))
            self._settle()
