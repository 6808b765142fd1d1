"""Decentralized SGD with local steps (Lian et al. 2017), as one member's sans-I/O state machine.

With b the bound on Byzantine neighbours:

- Upon holding n − f ``ready`` votes, train round 0.
- Upon finishing a round's local steps, sign the digest of the model, and announce it to the
  neighbours.
- Upon a neighbour's announcement, fetch the model, and pass the announcement on to two of that
  neighbour's other neighbours. Two different models for one step are evidence; their author is
  ignored from then on.
- Upon holding the models of all expected neighbours, or at a timeout, mix. An asynchronous member
  (after Lian et al. 2018, with a bound on staleness) mixes at once. A member that hears from at
  most b neighbours is cut off, and waits unless it hears from n − f members.
- Upon finding b + 1 neighbours far ahead, adopt their average and skip to their round.
- Upon the last step, n − f ``stop`` votes, or b + 1 neighbours that are done, be *done*: train no
  more, and serve the neighbours.
- Upon being done and knowing that n − f members are, go on to the closing round.
- Upon finding more than f validators in the closing round, follow them at once. One of them is
  honest, so n − f members were done. The last two rules amplify as in Bracha's broadcast (1987).

f faults can cut a sparse graph. A member that waits for a quorum therefore also exchanges
heartbeats and votes, but never models, with the members that are not its neighbours.

The closing round's ledger cannot start before the last rule holds for everyone, so f members cannot
void that round while honest ones still train. ``aggregation.m_min``, if set, replaces n − f in the
rules for a member that is done or cut off.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import get_args

from msgspec.structs import replace

from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import messages as m
from torchbft.features.gossip.protocol.neighbour import STEPS_KEPT, Neighbour
from torchbft.primitives.effects import Effect, Persist, Received, Send
from torchbft.primitives.errors import DecodeError, HaltError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode

HEARTBEAT_SECONDS = 1.0
"""The interval of heartbeats and retransmissions, and the resolution of all timeouts."""
CONTACT_SECONDS = 3.0
"""A member is cut off if it has heard from too few neighbours in this time."""
SILENCE_SECONDS = 10.0
"""A neighbour that was silent for this long is down, and is not waited for."""
FIRST_NOTICE, MAX_NOTICE_GAP = 3.0, 600.0
SLOWEST_LINK = 1_000_000.0
"""The lowest supported bandwidth in bytes per second, shared by all of a member's edges."""
RECENT_ROUNDS = 2
"""A model is starved if it was not mixed in this many last rounds, or in the run's last tenth."""
WITNESSES = 2
"""How many common neighbours are shown each announcement."""
OTHER_MODEL = "other-model"


class GossipPhase(StrEnum):
    """What a member is doing. In ``BUSY`` its host is encoding, mixing or checking."""

    READY = "ready"
    TRAIN = "train"
    BUSY = "busy"
    WAIT = "gossip"
    DRAIN = "drain"
    OVER = "over"


class GossipMachine:
    """One member of a gossip run. ``interface`` lists its inputs and effects.

    Args:
        config: The run's settings.
        me: This member.
        key: Its voting key.
        info: Describes its model.
        records: Its log.
        saved_round: The round that its saved model starts.

    Attributes:
        step: The consensus step in progress, counted from the start of the run.

    Raises:
        HaltError: From ``handle``, if most neighbours and over f members have another model.
    """

    def __init__(
        self,
        config: io.GossipConfig,
        me: PeerId,
        key: SigningKey,
        info: io.ModelInfo,
        records: Sequence[bytes] = (),
        saved_round: int = 0,
    ) -> None:
        self._config, self._me, self._key, self._info = config, me, key, info
        self._steps, self._staleness = config.settings.steps, config.settings.staleness
        self.neighbours = {name: Neighbour(info.initial) for name in config.topology.neighbours[me]}
        self._transfer = info.model_bytes * len(self.neighbours) / SLOWEST_LINK
        self._distant = {
            name: Neighbour(info.initial, heard_at=-math.inf)
            for name in (config.keys if config.quorum else ())
            if name != me and name not in self.neighbours
        }
        self._others = self.neighbours | self._distant
        self._votes: dict[str, dict[PeerId, m.SignedStatement]] = {
            kind: {} for kind in get_args(m.VoteKind)
        }
        self._owed: dict[PeerId, m.Heartbeat] = {}
        """Heartbeats that have not been answered with the votes that they lack."""
        self._convicted: set[PeerId] = set()
        self._served: list[tuple[int, m.SignedStatement]] = []
        self._done: m.GossipDone | None = None
        self._next_round: int | None = None
        self.phase, self.step = GossipPhase.READY, saved_round * self._steps
        self._since = self._heartbeat_at = self._notice_after = 0.0
        self._enough_at = math.inf
        """When all but b neighbours had delivered the models of the step."""
        self._patience = 2 * config.timing.first_round
        """The timeout of a step. It falls by at most half per round."""
        self._trial_seconds = 0.0
        """How long the latest step with a trial took. A neighbour may be that much later."""
        self._is_checking = bool(config.screening_batches)
        self._has_signed = self._has_trained = False
        for record in map(m.decode_record, records):
            self._replay(record)

    def _replay(self, record: m.GossipRecord) -> None:
        """Restore one record. The round of a signed model is never repeated."""
        match record:
            case m.GossipDone():
                self._done = record
            case m.TwoModels():
                self._convicted.add(accused := PeerId(record.first.statement.author))
                if accused in self._others:
                    self._others[accused].excluded = m.TWO_MODELS
            case m.SignedStatement(statement=m.GossipVote(kind=kind)):
                self._votes[kind][self._me] = record
            case m.SignedStatement(statement=m.Announcement(author=self._me, step=step)):
                self.step = max(self.step, (step // self._steps + 1) * self._steps)
                self._has_signed = True
            case m.SignedStatement(statement=m.Announcement(author=author, step=step)):
                if neighbour := self.neighbours.get(PeerId(author)):
                    neighbour.used = step

    @property
    def round(self) -> int:
        """The round in progress."""
        return self.step // self._steps

    def start(self, now: float) -> list[Effect]:
        """Return the first effects."""
        if self._done is not None:
            return [self._leave(self._done)]
        self._enter(GossipPhase.READY, now)
        # Neighbours get time to connect, but less after a restart, when the others are waiting.
        grace = CONTACT_SECONDS if self._has_signed else SILENCE_SECONDS - CONTACT_SECONDS
        for neighbour in self.neighbours.values():
            neighbour.heard_at = now + grace - SILENCE_SECONDS
        effects = self._heartbeat(now) + (self._vote("ready") if self._config.quorum else [])
        return effects + self._advance(now)

    def deadline(self) -> float | None:
        """Return when the next heartbeat is due."""
        return None if self.phase == GossipPhase.OVER else self._heartbeat_at

    def handle(self, event: object, now: float) -> list[Effect]:
        """Process one input and return its effects."""
        if self.phase == GossipPhase.OVER:
            return []
        effects: list[Effect] = []
        match event:
            case Received() if event.sender in self._others:
                effects = self._on_message(event.sender, event.message, now)
            case io.LocalStepsDone() if (self.phase, event.round) == ("train", self.round):
                timing = self._config.timing
                measured = timing.factor * (now - self._since + self._trial_seconds)
                self._patience = max(timing.commit_floor, measured, self._patience / 2)
                self.phase, self._has_trained = GossipPhase.BUSY, True
                effects = [io.PublishModel(self.step, event.update)]
            case io.Published():
                self._enter(GossipPhase.WAIT, now)
                effects = self._announce(event)
            case io.ModelFetched() | io.FetchFailed():
                effects = self._on_fetched(event)
            case io.Mixed():
                effects = self._on_mixed(event, now)
            case io.StopWanted() if self._me not in self._votes["stop"]:
                effects = self._vote("stop")
        if now >= self._heartbeat_at:
            effects += self._heartbeat(now)
        if self._is_checking and self._is_closing():  # a slow trainer must not delay following
            self._is_checking = False
            effects.append(io.StopChecking())
        return effects + self._fetch() + self._advance(now)

    # Sending

    def _send(self, message: m.GossipMessage, to: Iterable[PeerId]) -> list[Effect]:
        data = m.encode_message(message)
        return [Send(name, data) for name in to if not self._others[name].is_gone]

    def _vote(self, kind: m.VoteKind) -> list[Effect]:
        signed = m.sign_statement(m.GossipVote(self._config.run_id, self._me, kind), self._key)
        self._votes[kind][self._me] = signed
        return [Persist(m.LOG, encode(signed)), *self._send(signed, self.neighbours)]

    def _announce(self, published: io.Published) -> list[Effect]:
        fields = self._config.run_id, self._me, self.step, published.model, published.delta
        signed = m.sign_statement(m.Announcement(*fields), self._key)
        self._served.append((self.step, signed))
        self._has_signed = True
        effects = [Persist(m.LOG, encode(signed)), io.ServeModel(self.step, published.payloads)]
        if len(self._served) > STEPS_KEPT:
            effects.append(io.ReleaseModel(self._me, self._served.pop(0)[0]))
        return effects + self._send(
            signed, (n for n in self.neighbours if n not in self._convicted)
        )

    def _heartbeat(self, now: float) -> list[Effect]:
        """Send a heartbeat, the latest announcement again, and the votes that neighbours lack."""
        self._heartbeat_at, index = now + HEARTBEAT_SECONDS, self._config.topology.index
        held = (sum(1 << index[name] for name in votes) for votes in self._votes.values())
        ready, stop = (bits.to_bytes((bits.bit_length() + 7) // 8, "little") for bits in held)
        is_waiting = self.phase == GossipPhase.WAIT
        beat = m.Heartbeat(self._info.origin, ready, stop, is_waiting, self._done is not None)
        effects = [e for _, last in self._served[-1:] for e in self._send(last, self.neighbours)]
        for name, theirs in self._owed.items():
            for kind, votes in self._votes.items():
                known = int.from_bytes(getattr(theirs, kind), "little")
                lacking = (vote for by, vote in votes.items() if not known >> index[by] & 1)
                effects += [send for vote in lacking for send in self._send(vote, [name])]
        # Between members that are not neighbours, ``waiting`` asks for a heartbeat in return.
        is_asking = self._needs_distant_members(now)
        askers = (name for name, theirs in self._owed.items() if theirs.waiting)
        distant = self._distant if is_asking else [n for n in askers if n in self._distant]
        self._owed.clear()
        effects += self._send(beat, self.neighbours)
        return effects + self._send(replace(beat, waiting=is_asking), distant)

    def _needs_distant_members(self, now: float) -> bool:
        """Return whether this member awaits a quorum that its neighbours may be unable to relay."""
        if self.phase == GossipPhase.READY:
            return now >= self._since + SILENCE_SECONDS
        return bool(self._done or self._me in self._votes["stop"] or self._cut_off_from(now))

    # Receiving

    def _on_message(self, sender: PeerId, data: bytes, now: float) -> list[Effect]:
        neighbour = self._others[sender]
        neighbour.heard_at = now
        if data[:1] != m.GOSSIP:  # a message of the closing round
            neighbour.is_done = neighbour.is_gone = True
            return []
        try:
            message = m.decode_message(data)
        except DecodeError as error:
            return [self._fault(sender, Fault.MALFORMED_PAYLOAD, error.what)]
        if isinstance(message, m.Heartbeat):
            return self._on_heartbeat(sender, message)
        if neighbour.excluded:
            return []
        if isinstance(message, m.TwoModels):
            return self._convict(message)
        statement, config = message.statement, self._config
        if not m.is_authentic(message, config.run_id, config.keys):
            return [self._fault(sender, Fault.BAD_SIGNATURE, "invalid signature or another run")]
        if isinstance(statement, m.Announcement):
            return self._on_announcement(statement, message)
        if statement.author in self._votes[statement.kind]:
            return []
        self._votes[statement.kind][PeerId(statement.author)] = message
        return self._send(message, (name for name in self.neighbours if name != sender))

    def _on_heartbeat(self, sender: PeerId, beat: m.Heartbeat) -> list[Effect]:
        neighbour, is_same = self._others[sender], beat.origin == self._info.origin
        self._owed[sender] = beat
        if sender in self._convicted or (neighbour.excluded and not is_same):
            return []
        if is_same:  # it may have been restarted with the right model
            neighbour.excluded, neighbour.is_done = "", neighbour.is_done or beat.done
            neighbour.is_waiting = beat.waiting
            return []
        neighbour.excluded, ours = OTHER_MODEL, self._info.origin
        same = (beat.origin[at : at + 8] == ours[at : at + 8] for at in range(0, len(ours), 8))
        what = next(part for part, is_equal in zip(io.ORIGIN, same, strict=True) if not is_equal)
        differing = [name for name, other in self._others.items() if other.excluded == OTHER_MODEL]
        near = sum(name in self.neighbours for name in differing)
        is_credible = len(self._others) + 1 - len(differing) < self._config.quorum  # more than f
        if 2 * near > len(self.neighbours) and (is_credible or not self._config.quorum):
            raise HaltError(
                f"cannot average with {', '.join(differing)}: {sender} has another {what}",
                where="gossip",
                code="model-mismatch",
                hint="a random graph needs the same version of networkx at all members"
                if what == "graph"
                else "at every member, build the same model after the same torch.manual_seed, and"
                " freeze the same tensors",
            )
        return [self._fault(sender, OTHER_MODEL, f"has another {what}")]

    def _on_announcement(self, found: m.Announcement, signed: m.SignedStatement) -> list[Effect]:
        author = PeerId(found.author)
        neighbour = self.neighbours.get(author)
        if neighbour is None or neighbour.excluded:
            return []
        if (known := neighbour.announced.get(found.step)) is not None:
            return self._convict(m.TwoModels(known[1], signed))
        is_oversized = found.delta is not None and found.delta.length > self._info.max_delta_bytes
        if is_oversized or found.step >= self._config.rounds * self._steps:
            return [self._fault(author, Fault.MALFORMED_PAYLOAD, "impossible step or length")]
        if not neighbour.add(found, signed):
            return []
        common = [n for n in self._config.topology.neighbours[author] if n in self.neighbours]
        return self._send(signed, sorted(common, key=lambda name: name < self._me)[:WITNESSES])

    def _convict(self, proof: m.TwoModels) -> list[Effect]:
        """If the proof is valid and new, keep it, pass it on, and ignore its author from now on."""
        found = m.proven_conflict(proof, self._config.run_id, self._config.keys)
        if found is None or found.author in self._convicted:
            return []
        self._replay(proof)
        accused, number = PeerId(found.author), found.step // self._steps
        fault = io.NeighbourFault(accused, Fault.EQUIVOCATION, number, True, m.TWO_MODELS)
        return [Persist(m.LOG, encode(proof)), *self._send(proof, self.neighbours), fault]

    def _fault(self, peer: PeerId, fault: str, reason: str) -> io.NeighbourFault:
        return io.NeighbourFault(peer, fault, self.round, False, reason)

    # Fetching

    def _fetch(self) -> list[Effect]:
        """Keep one fetch per neighbour going. One that has failed yields to a newer model."""
        effects: list[Effect] = []
        for name, neighbour in self.neighbours.items():
            is_wanted = not (neighbour.excluded or neighbour.is_gone or self._done)
            if neighbour.fetch is not None:
                is_outdated = neighbour.front > neighbour.fetch[0].announcement.step
                if is_wanted and not (is_outdated and neighbour.has_failed):
                    continue
                effects.append(io.ReleaseModel(name, neighbour.end_fetch(None)))
            wanted = None if self._staleness else self.step
            if is_wanted and (request := neighbour.start_fetch(wanted, self._info)):
                effects.append(request)
        return effects

    def _on_fetched(self, event: io.ModelFetched | io.FetchFailed) -> list[Effect]:
        author = PeerId(event.request.announcement.author)
        neighbour = self.neighbours[author]
        if neighbour.fetch is None or neighbour.fetch[0] is not event.request:
            return []
        if isinstance(event, io.FetchFailed):
            neighbour.has_failed = True
            return []
        step = neighbour.end_fetch(event.model)
        if event.model is None:
            fault = self._fault(author, Fault.MALFORMED_PAYLOAD, event.reason)
            return [io.ReleaseModel(author, step), fault]
        neighbour.is_expected |= step >= self.step - 2 * self._steps
        return [io.ReleaseModel(author, step)]

    # Progress

    def _enter(self, phase: GossipPhase, now: float) -> None:
        self.phase, self._since, self._notice_after = phase, now, FIRST_NOTICE
        self._enough_at = math.inf

    def _advance(self, now: float) -> list[Effect]:
        """Leave the current phase if its wait is over."""
        config, phase = self._config, self.phase
        is_stopped = 0 < config.quorum <= len(self._votes["stop"])
        if phase in (GossipPhase.READY, GossipPhase.TRAIN):
            is_outrun = self._leading_round() >= config.rounds
            if is_stopped or is_outrun or self.round >= config.rounds or self._is_closing():
                self._has_trained = False
                return self._mix(config.rounds, now, catch_up=is_outrun and not is_stopped)
        if phase == GossipPhase.READY:
            ready = self._votes["ready"].keys() | {k for k, n in self._others.items() if n.is_done}
            if self._has_signed or len(ready) >= config.quorum:
                self._enter(GossipPhase.TRAIN, now)
                return [io.TrainRound(self.round)]
            return self._notice((n for n in config.keys if n not in ready), now)
        if phase == GossipPhase.WAIT:
            if is_stopped or self._is_closing():
                return self._mix(config.rounds, now, catch_up=False)
            return self._try_mix(now)
        return self._drain(now) if phase == GossipPhase.DRAIN else []

    def _is_closing(self) -> bool:
        """Return whether so many validators are in the closing round that one of them is honest."""
        powers = self._config.powers
        gone = sum(powers.get(name, 0) for name, other in self._others.items() if other.is_gone)
        return gone > 0 and gone >= FaultModel(sum(powers.values())).one_honest

    def _drain(self, now: float) -> list[Effect]:
        """Wait until enough members are done, and for one timeout for the others that are up."""
        awaited = [name for name, other in self._others.items() if not other.is_done]
        if len(self._others) + 1 - len(awaited) >= self._config.m_min:
            is_early = now < self._since + self._patience + self._transfer
            awaited = [n for n in awaited if is_early and _is_up(self._others[n], now)]
        if awaited and not self._is_closing():
            return self._notice(awaited, now)
        assert self._done is not None
        return [Persist(m.LOG, encode(self._done)), self._leave(self._done)]

    def _leave(self, done: m.GossipDone) -> io.GossipOver:
        """End gossip, and judge whether b + 1 neighbours' models were mixed in recently."""
        self.phase, config = GossipPhase.OVER, self._config
        mixed = sorted(neighbour.used for neighbour in self.neighbours.values())[
            -1 - config.byzantine
        ]
        last = self.round if done.early else config.rounds - 1
        slack = max(RECENT_ROUNDS, last // 10) + self._staleness
        return io.GossipOver(done.early, self._has_signed and mixed // self._steps >= last - slack)

    def _leading_round(self) -> int:
        """Return the latest round that b + 1 neighbours, and so an honest one, have reached."""
        reached = sorted(
            -1 if n.excluded else self._config.rounds if n.is_done else n.front // self._steps
            for n in self.neighbours.values()
        )
        return reached[-1 - self._config.byzantine]

    def _transfer_seconds(self, now: float) -> float:
        """Return how much longer to wait for a model that is arriving.

        An attacker chooses its model's size and speed. So once all but b are here, the limit
        follows from their time.
        """
        config = self._config
        missing = sum(neighbour.settled < self.step for neighbour in self.neighbours.values())
        if config.limits_transfers and missing <= config.byzantine:
            self._enough_at = min(self._enough_at, now)
        return min(self._transfer, config.timing.factor * (self._enough_at - self._since))

    def _awaited(self, now: float) -> list[PeerId]:
        """Return the neighbours whose model of this step is worth waiting for."""
        awaited = []
        transfer = self._transfer_seconds(now)
        for name, neighbour in self.neighbours.items() if not self._staleness else ():
            has_announced = neighbour.front >= self.step
            will_not_send = neighbour.is_gone or (neighbour.is_done and not has_announced)
            if neighbour.settled >= self.step or will_not_send or not neighbour.is_expected:
                continue
            is_arriving = has_announced and not neighbour.has_failed
            # A neighbour that sits out a timeout of its own must not set off the next one.
            timeouts = (self._patience + HEARTBEAT_SECONDS) * neighbour.is_waiting + self._patience
            until = self._since + timeouts + is_arriving * transfer
            if now < until and _is_up(neighbour, now):
                awaited.append(name)
        return awaited

    def _cut_off_from(self, now: float) -> list[PeerId]:
        """Return the silent neighbours if at most b others are left, and otherwise none."""
        silent = [k for k, n in self.neighbours.items() if not _is_up(n, now, CONTACT_SECONDS)]
        return silent if len(self.neighbours) - len(silent) <= self._config.byzantine else []

    def _try_mix(self, now: float) -> list[Effect]:
        if awaited := self._awaited(now):
            return self._notice(awaited, now)
        if silent := self._cut_off_from(now):
            # With a quorum in reach, the fault is the neighbours', and they may never be back.
            reached = 1 + sum(_is_up(n, now, CONTACT_SECONDS) for n in self._others.values())
            if not 0 < self._config.m_min <= reached:
                return self._notice(silent, now)
        effects: list[Effect] = []
        for name, neighbour in self.neighbours.items() if not self._staleness else ():
            is_missing = neighbour.settled < self.step and not neighbour.is_done
            if is_missing and neighbour.is_expected and not neighbour.excluded:
                neighbour.is_expected = False
                effects.append(self._fault(name, Fault.LATE, "its model is late and is left out"))
        leading = self._leading_round()
        if leading - self.round > max(self._staleness // 4, 1):
            return effects + self._mix(leading, now, catch_up=True)
        ends_round = (self.step + 1) % self._steps == 0
        return effects + self._mix(self.round + 1 if ends_round else None, now, catch_up=False)

    def _mix(self, next_round: int | None, now: float, *, catch_up: bool) -> list[Effect]:
        """Mix the usable models, after logging their announcements."""
        self._enter(GossipPhase.BUSY, now)
        self._next_round = next_round
        effects: list[Effect] = []
        models = {}
        for name, neighbour in self.neighbours.items():
            step = neighbour.usable_step(self.step, self._staleness)
            if catch_up:
                newest = max(neighbour.held, default=-1)
                step = newest if newest >= self.step and not neighbour.excluded else None
            if step is not None:
                neighbour.used, (model, signed) = step, neighbour.held[step]
                models[name] = self._config.topology.weight(self._me, name), model
                effects.append(Persist(m.LOG, encode(signed)))
        return [*effects, io.MixModels(models, catch_up, next_round)]

    def _on_mixed(self, mixed: io.Mixed, now: float) -> list[Effect]:
        if mixed.had_trial:
            self._trial_seconds = now - self._since
        if self._next_round is None:
            self.step += 1
            return [io.PublishModel(self.step, None)]
        effects: list[Effect] = [io.RoundMixed(self.round, mixed)] if self._has_trained else []
        if self._next_round < self._config.rounds:
            self.step = self._next_round * self._steps
            self._enter(GossipPhase.TRAIN, now)
            return [*effects, io.TrainRound(self.round)]
        self._done = m.GossipDone(0 < self._config.quorum <= len(self._votes["stop"]))
        self._enter(GossipPhase.DRAIN, now)
        return effects + self._heartbeat(now)

    def _notice(self, names: Iterable[PeerId], now: float) -> list[Effect]:
        """Report a wait at doubling intervals."""
        if now < self._since + self._notice_after:
            return []
        self._notice_after += min(self._notice_after, MAX_NOTICE_GAP)
        return [io.GossipWaiting(self.round, str(self.phase), tuple(names))]


def _is_up(neighbour: Neighbour, now: float, seconds: float = SILENCE_SECONDS) -> bool:
    return not neighbour.excluded and (neighbour.is_done or now < neighbour.heard_at + seconds)
