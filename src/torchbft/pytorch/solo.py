"""In-process nodes, for tests and first experiments.

They use the real codec, screening and aggregation, but no network, ledger or signatures.
``SoloNode`` runs a single member: ``torchbft.join(run, model, optimizer, link=SoloNode(run))``.
``LocalSwarm`` connects several members that train in threads.
"""

from __future__ import annotations

import copy
import logging
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.diversity import PRIVATE_RULE
from torchbft.primitives.errors import DecodeError, HaltError, MisuseError
from torchbft.primitives.features import Layer, features
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import (
    LATEST_VERSION,
    NEW_MAX_PAYLOAD_BYTES,
    NEW_OUTER,
    RunSpec,
    new_member,
)
from torchbft.primitives.site_metrics import CountedSites, RoundMetrics, SiteReport, add_record
from torchbft.protocols.fingerprints import mismatch_warning, odd_data_error
from torchbft.protocols.round.roles.machine import MAX_VOID_STREAK
from torchbft.pytorch.data import permutation, round_samples
from torchbft.pytorch.links.base import NodeLink, RoundOutcome, RoundStart, RunOver
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.sharding.state_shard import StateShard
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.compression.presets import with_codec_preset
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.left_out import LeftOutWatch
from torchbft.tensors.step.round_aggregate import Advanced

LONGEST_WAIT_S = 120.0
"""Seconds that a trainer waits for the other threads, so that a test fails instead of hanging."""

IN_PROCESS_PARTS: Layer[Callable[[RunSpec], Any]] = Layer("in_process")
_NEED_NODES = (
    "audits",
    "adaptive_steps",
    "overlap",
    "credit",
    "stake",
    "rollouts",
    "chain",
    "gossip",
)
"""The features that in-process nodes do not run. They take several members."""

_log = logging.getLogger(__name__)


def local_run(peers: int = 1, *, seed: int = 0, **tables: Any) -> RunSpec:
    """Create the settings of an in-process run, for ``SoloNode`` or ``LocalSwarm``.

    The run is unsigned and its private keys are discarded, so no real node can join it.

    Args:
        peers: The number of members. They are named ``peer-00``, ``peer-01`` and so on.
        seed: Determines the run's seed.
        **tables: Fields of the run file, with each table as a dict. See
            ``docs/reference/run-file.md``. The outer optimizer, ``inner_state`` and the rule are
            those that ``torchbft init`` writes for the codec and the data, unless they are given.
            Unlike ``init``, it defaults to the codec ``float32``, without screening or a cooldown.

    Raises:
        msgspec.ValidationError: A field is unknown or has the wrong type.

    Example:
        >>> run = local_run(4, training={"rounds": 10}, aggregation={"rule": "median"})
        >>> [member.name for member in run.members]
        ['peer-00', 'peer-01', 'peer-02', 'peer-03']
        >>> run.training.rounds, run.contributor_faults.f
        (10, 1)
    """
    members = tuple(
        new_member(f"peer-{index:02d}", SigningKey.generate(), SigningKey.generate())
        for index in range(peers)
    )
    fields = {
        "name": "local",
        "seed": sha256("local/seed", seed.to_bytes(8, "big")).hex(),
        "version": LATEST_VERSION,
        "transport": {"max_payload_bytes": NEW_MAX_PAYLOAD_BYTES},
    }
    run = msgspec.convert({**fields, **tables, "members": msgspec.to_builtins(members)}, RunSpec)
    if run.format.saves_optimizer_state and run.training.contribution == "pseudo_gradient":
        if "inner_state" not in tables.get("training", ()):
            kept = msgspec.structs.replace(run.training, inner_state="keep")
            run = msgspec.structs.replace(run, training=kept)
        if "outer" not in tables and not run.is_gossip:
            run = msgspec.structs.replace(run, outer=NEW_OUTER)
    has_rule = "rule" in tables.get("aggregation", ())
    if run.format.bounds_tensors and run.data.mode == "private" and not has_rule:
        private = msgspec.structs.replace(run.aggregation, rule=PRIVATE_RULE)
        run = msgspec.structs.replace(run, aggregation=private)
    preset = with_codec_preset(run)
    rule = (run if has_rule else preset).aggregation.rule
    aggregation = msgspec.structs.replace(preset.aggregation, rule=rule)
    outer = (run if "outer" in tables else preset).outer
    return msgspec.structs.replace(run, aggregation=aggregation, outer=outer)


class Slices:
    """Assigns samples to members: one permutation per pass, cut into slices in member order.

    Args:
        run: The run's settings.
        samples: The size of the dataset.

    Attributes:
        count: Samples per member and round.
        passes: Passes over the dataset that have begun.
    """

    def __init__(self, run: RunSpec, samples: int) -> None:
        self.count = round_samples(run)
        self._samples, self._seed = samples, sha256("local/slices", bytes.fromhex(run.seed))
        self._order: list[int] = []
        self.passes = 0

    @property
    def cursor(self) -> int:
        """The number of samples used from the current pass."""
        return self._samples - len(self._order) if self._samples else 0

    def take(self, peers: int) -> list[list[int]]:
        """Return the next ``count`` indices for each of ``peers`` members."""
        while len(self._order) < peers * self.count:
            self._order += permutation(self._samples, self._seed, self.passes)
            self.passes += 1
        taken, self._order = self._order[: peers * self.count], self._order[peers * self.count :]
        return [taken[start : start + self.count] for start in range(0, len(taken), self.count)]


class InProcessRounds:
    """Ends rounds in place of the ledger and the nodes, for ``LocalSwarm`` and the benchmarks.

    Args:
        run: The run's settings.
        state: The state before the first round.
        pipeline: The codec, the rule and the outer optimizer.
        f: How many of a round's updates may be Byzantine.
        slices: The assigned samples, whose position each state records.

    Attributes:
        state: The agreed state.
        round: The open round, as the ledger numbers it.
        steps: Each member's inner steps, or empty if all take the run's.
    """

    def __init__(
        self,
        run: RunSpec,
        state: AgreedState,
        pipeline: UpdatePipeline,
        f: int,
        slices: Slices | None = None,
    ) -> None:
        self._run = run
        self.state = state
        self.pipeline = pipeline
        self.f = f
        self._position = slices or Slices(run, 0)
        self.round = state.round
        self.steps: Mapping[str, int] = {}

    def candidates(self, updates: Mapping[str, PayloadReader]) -> RoundCandidates:
        """Return the states that the open round could end with, given these updates."""
        ledger = next_ledger_fields(self._run, self.state, self.steps)
        ledger = replace(ledger, pass_index=self._position.passes, cursor=self._position.cursor)
        if self._run.format.repeats_void_rounds:
            ledger = replace(ledger, round=self.round + 1)
        ordered = dict(sorted(updates.items()))
        return RoundCandidates(self.pipeline, self.state, ordered, self.f, ledger)

    def close(
        self,
        updates: Mapping[str, PayloadReader],
        step: Callable[[RoundCandidates], tuple[AgreedState, Advanced]] = RoundCandidates.step,
    ) -> Advanced:
        """End the open round with its accepted updates. Screening passes its own ``step``."""
        self.state, advanced = step(self.candidates(updates))
        self.round += 1
        return advanced


def next_ledger_fields(run: RunSpec, state: AgreedState, steps: Mapping[str, int]) -> LedgerFields:
    """Return the counters of the state after ``state``, in a run without assigned samples."""
    inner_step = state.inner_step + run.training.inner_steps
    digests = state.membership_digest, state.credit_digest
    weights = run.aggregation.member_weights or {}
    return LedgerFields(state.round + 1, inner_step, 0, 0, *digests, steps, weights)


class LocalSwarm:
    """Runs the rounds for several trainers in threads of this process.

    Args:
        run: The run's settings, usually from ``local_run``.
        samples: The size of the assigned dataset; by default the run's.
        void: Rounds to make void.
        refused: (round, member) pairs whose updates to reject.
        resume: The state to start from; by default the initial state of the first member by name.

    Attributes:
        peers: The members' names.
        payloads: The submitted updates, by (round, member).
        reports: (round, member, loss, accuracy, training loss) for each evaluation.
        metrics: The named metrics that each member knows, by round.
        screening: Screens the rounds, in a run that does. Its ``latest`` is the last result.
        jobs: Runs each member's side jobs.
        changed: Guards all state. Hold it while calling any method but ``link``.
    """

    def __init__(
        self,
        run: RunSpec,
        *,
        samples: int = 0,
        void: Collection[int] = (),
        refused: Collection[tuple[int, str]] = (),
        resume: AgreedState | None = None,
    ) -> None:
        self.run, self.peers = run, tuple(PeerId(m.name) for m in run.contributors)
        self.reports: list[tuple[int, PeerId, float, float | None, float | None]] = []
        self.payloads: dict[tuple[int, PeerId], bytes] = {}
        self.changed = threading.Condition()
        self.active = set(self.peers)
        self.abstentions: dict[tuple[int, PeerId], str] = {}
        self.stop_votes: set[PeerId] = set()
        self._leaving: set[PeerId] = set()
        self._untried: RoundCandidates | None = None
        """The latest round, if screening has only checked it."""
        self._needs_repair = False
        self._data_digests: dict[str, bytes] = {}
        self._void_streak = 0
        self._last_accepted: dict[str, int] = {}
        self.metrics: dict[PeerId, dict[int, RoundMetrics]] = {peer: {} for peer in self.peers}
        self._left_out = {peer: LeftOutWatch(run, peer) for peer in self.peers}
        self._pipeline = UpdatePipeline.from_run(run)
        self._slices = Slices(run, samples or run.data.samples)
        self._void, self._refused = frozenset(void), frozenset(refused)
        self._initial: dict[PeerId, AgreedState] = {}
        self._started = None if resume is None else self._rounds_from(resume)
        self._starts: dict[PeerId, RoundStart] = {}
        self._outcomes: dict[int, dict[PeerId, RoundOutcome]] = {}
        self.jobs = {peer: JobRunner(lambda kind, result, failure: None) for peer in self.peers}
        self.screening = next((create(run) for create in IN_PROCESS_PARTS.parts(run)), None)
        for feature in features() if len(self.peers) > 1 else ():
            if feature.name in _NEED_NODES and feature.is_enabled(run):
                _log.warning(
                    "%s needs real nodes, so this in-process run ignores it", feature.setting
                )

    def link(self, peer: str) -> LocalNode:
        """Return the link to pass to one member's ``join``.

        Raises:
            MisuseError: ``peer`` is not a contributor of the run.
        """
        if peer not in self.peers:
            raise MisuseError(f"{peer!r} is not a contributor of this run", code="unknown-member")
        return LocalNode(self, PeerId(peer))

    def started(self, peer: PeerId, initial: AgreedState) -> AgreedState:
        """Implement ``NodeLink.start``: wait until every member has started."""
        self._initial[peer] = initial
        self._wait(lambda: self.active <= self._initial.keys())
        if self._started is None:
            offers = (self._initial[name] for name in sorted(self._initial))
            state = next((x for x in offers if not isinstance(x, StateShard)), None)
            if state is None:
                what, hint = "no member has the initial weights", "pass them as resume=..."
                raise MisuseError(what, hint=hint, code="uninitialized-tensor")
            self._started = self._rounds_from(state)
        if self._rounds.state.layout.architecture != initial.layout.architecture:
            raise MisuseError(
                f"the model of {peer} differs from the others'", code="model-mismatch"
            )
        return self._rounds.state

    def _rounds_from(self, state: AgreedState) -> InProcessRounds:
        f = self.run.contributor_faults.f
        return InProcessRounds(self.run, state, self._pipeline, f, self._slices)

    def opened(self, peer: PeerId) -> RoundStart | RunOver:
        """Implement ``NodeLink.next_round``."""
        over = self.over(peer)
        if over is not None:
            return over
        if not self._starts:
            self._open()
        return self._starts[peer]

    def closed(self, round: int, peer: PeerId) -> RoundOutcome | RunOver:
        """Implement ``NodeLink.outcome``: wait for the other members' updates."""

        def is_over() -> bool:
            finished = {
                name for number, name in (*self.payloads, *self.abstentions) if number == round
            }
            if round == self._rounds.round and self.active <= finished | self._leaving_after_stop():
                self._review_if_due()
                if not self._is_stopped():
                    self._close()
            return round in self._outcomes or self._is_stopped()

        self._wait(is_over)
        digests = self._data_digests
        f = self.run.contributor_faults.f
        if error := odd_data_error(digests.get(peer), digests, len(self.peers) - 1, f):
            raise error
        return self._outcomes[round][peer] if round in self._outcomes else self._finished()

    def announced(self, peer: PeerId, digest: bytes) -> None:
        """Implement ``NodeLink.announce_data``: compare the digests once all are known."""
        self._data_digests[peer] = digest
        if self.active <= self._data_digests.keys():
            for name in sorted(self.active):
                if warning := mismatch_warning("data", name, self._data_digests):
                    _log.warning("%s", warning)

    def polled(self, peer: PeerId, timeout: float) -> RunOver | None:
        """Implement ``NodeLink.poll``. Only a member that is leaving polls with a timeout."""
        if timeout:
            self._leaving.add(peer)
            self.changed.notify_all()
        if self.active <= self._leaving_after_stop():
            self._review_if_due()
            self._needs_repair = False  # nobody is left to train it
        return self.changed.wait_for(lambda: self.over(peer), timeout)

    def _has_stop_quorum(self) -> bool:
        return len(self.stop_votes) >= self.run.contributor_faults.quorum

    def _leaving_after_stop(self) -> set[PeerId]:
        return self._leaving if self._has_stop_quorum() else set()

    def _is_stopped(self) -> bool:
        return self._has_stop_quorum() and self._untried is None and not self._needs_repair

    @standard_tensor_defaults()
    def _review_if_due(self) -> None:
        """After the stop votes, try the last model. It borrows models, so no member may train."""
        if self.screening is None or self._untried is None or not self._has_stop_quorum():
            return
        with self._judges(self._rounds.round - 1) as judges:
            notice = self.screening.review(self._untried, judges)
        self._untried = None
        self._needs_repair = bool(notice)
        if notice:
            _log.warning("%s", notice)

    def _judges(self, round: int) -> Any:
        """Return a context that yields the members' judges."""
        assert self.screening is not None, "the run has screening"
        waiting = {peer: self.jobs[peer] for peer in self.active}
        return self.screening.trainers(waiting, self._submitted(round))

    def _finished(self) -> RunOver:
        state = self._rounds.state
        if not state.inner_step:
            return RunOver("halted", "no round was completed, so nothing was trained", state)
        return RunOver("finished", "stopped early by vote" if self._is_stopped() else "", state)

    def _wait(self, condition: Callable[[], bool]) -> None:
        self.changed.notify_all()
        if not self.changed.wait_for(condition, LONGEST_WAIT_S):
            raise HaltError("timed out waiting for the other trainer threads", code="local-timeout")
        self.changed.notify_all()

    def over(self, peer: PeerId) -> RunOver | None:
        """Return how the run ended for a member, or None while it is in progress."""
        state, training = self._rounds.state, self.run.training
        if peer not in self.active:
            return RunOver("stopped", "this peer left", state)
        used = self.run.format.rounds_used(
            self._rounds.round, state.inner_step // training.inner_steps
        )
        if used >= training.rounds or self._is_stopped():
            return self._finished()
        if self.run.format.repeats_void_rounds and self._void_streak >= MAX_VOID_STREAK:
            return RunOver("halted", f"{self._void_streak} rounds in a row are void", state)
        if len(self.active) < self.run.m_min:
            reason = f"a round needs {self.run.m_min} members, but {len(self.active)} remain"
            return RunOver("halted", reason, state)
        return None

    def _open(self) -> None:
        positions: list[list[int] | None] = [None for _ in self.peers]
        if self.run.data.mode == "assigned":
            positions = [*self._slices.take(len(self.peers))]
        self._starts = {
            peer: RoundStart(
                self._rounds.round,
                indices,
                self._rounds.state,
                self.peers,
                self._seed(peer),
                self._last_accepted.get(peer, -1),
            )
            for peer, indices in zip(self.peers, positions, strict=True)
        }

    def _seed(self, peer: PeerId) -> bytes:
        """Members of one process have no secrets; the run's seed keeps experiments repeatable."""
        number = self._rounds.round.to_bytes(8, "big")
        return sha256("local/round-seed", bytes.fromhex(self.run.seed), peer.encode(), number)

    def _submitted(self, round: int) -> dict[PeerId, bytes]:
        return {peer: data for (number, peer), data in self.payloads.items() if number == round}

    @standard_tensor_defaults()
    def _close(self) -> None:
        """Decode and aggregate the submitted updates, and record every member's outcome."""
        number, before = self._rounds.round, self._rounds.state
        decoded: dict[str, PayloadReader] = {}
        reasons = {
            peer: "abstained" if (number, peer) in self.abstentions else "absent"
            for peer in self.peers
        }
        for peer, payload in self._submitted(number).items():
            if (number, peer) in self._refused:
                reasons[peer] = "refused"
                continue
            try:
                decoded[peer] = self._pipeline.codec.read(payload, before.layout)
            except DecodeError as error:
                reasons[peer] = f"malformed: {error}"
        void = number in self._void or len(decoded) < self.run.m_min
        self._void_streak = self._void_streak + 1 if void else 0
        self._untried = None
        self._needs_repair = False
        if void:
            self._rounds.round += 1
        else:
            self._aggregate(decoded)
            self._last_accepted |= dict.fromkeys(decoded, number)
        dropped = () if void or self.screening is None else self.screening.latest.dropped
        self._outcomes[number] = {
            peer: RoundOutcome(
                number,
                peer in decoded and not void,
                void,
                "void" if void else reasons[peer] if peer not in decoded else "",
                self._rounds.state,
                () if void else tuple(map(PeerId, sorted(decoded))),
                tuple(map(PeerId, dropped)),
            )
            for peer in self.peers
        }
        self._starts = {}

    def _aggregate(self, decoded: dict[str, PayloadReader]) -> None:
        rounds = self._rounds
        advanced = rounds.close(decoded, self._screen if self.screening else RoundCandidates.step)
        for peer in map(PeerId, decoded):
            if warning := self._left_out[peer].observe(advanced, decoded, rounds.f, {}):
                _log.warning("%s", warning)

    def _screen(self, candidates: RoundCandidates) -> tuple[AgreedState, Advanced]:
        assert self.screening is not None, "the run has screening"
        is_last = self._has_stop_quorum()
        with self._judges(self._rounds.round) as judges:
            after, advanced = self.screening.step(candidates, judges, is_last=is_last)
        if self.screening.is_untried:
            self._untried = candidates
        if notice := self.screening.notice:
            _log.warning("%s", notice)
        return after, advanced

    @property
    def _rounds(self) -> InProcessRounds:
        if self._started is None:
            raise MisuseError("call start() first", where="LocalSwarm", code="not-started")
        return self._started


class LocalNode(NodeLink):
    """One member's link to a ``LocalSwarm``."""

    def __init__(self, swarm: LocalSwarm, peer: PeerId) -> None:
        self._swarm, self.peer = swarm, peer
        # A trainer that gets jobs expects those of audits and rollouts too.
        if swarm.screening is not None and not (swarm.run.audit or swarm.run.rl):
            self.jobs = swarm.jobs[peer]

    def start(self, initial: AgreedState) -> AgreedState:
        with self._swarm.changed:
            return self._swarm.started(self.peer, initial)

    def next_round(self) -> RoundStart | RunOver:
        with self._swarm.changed:
            return self._swarm.opened(self.peer)

    def submit(
        self,
        round: int,
        payload: bytes | memoryview,
        trace_root: bytes,
        seconds: float = 0.0,
        steps: int = 0,
    ) -> None:
        with self._swarm.changed:
            self._swarm.payloads[round, self.peer] = bytes(payload)

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        with self._swarm.changed:
            return self._swarm.closed(round, self.peer)

    def report(
        self,
        round: int,
        loss: float,
        accuracy: float | None,
        train_loss: float | None,
        seconds: float = 0.0,
    ) -> None:
        with self._swarm.changed:
            self._swarm.reports.append((round, self.peer, loss, accuracy, train_loss))

    def report_metrics(
        self, round: int, values: dict[str, float | None], samples: int, *, is_public: bool
    ) -> None:
        swarm = self._swarm
        is_shared = is_public and swarm.run.shares_metrics
        counted = CountedSites(round, swarm.peers, swarm.run.contributor_faults.f)
        with swarm.changed:
            for peer in swarm.peers if is_shared else [self.peer]:
                add_record(swarm.metrics[peer], SiteReport(round, self.peer, values, samples))
                if is_shared:
                    add_record(swarm.metrics[peer], counted)

    def known_metrics(self) -> dict[int, RoundMetrics]:
        with self._swarm.changed:
            return copy.deepcopy(self._swarm.metrics[self.peer])

    def abstain(self, round: int, reason: str) -> None:
        with self._swarm.changed:
            self._swarm.abstentions[round, self.peer] = reason

    def vote_stop(self) -> None:
        with self._swarm.changed:
            self._swarm.stop_votes.add(self.peer)
            self._swarm.changed.notify_all()

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        with self._swarm.changed:
            return self._swarm.polled(self.peer, timeout)

    def announce_data(self, digest: bytes) -> None:
        with self._swarm.changed:
            self._swarm.announced(self.peer, digest)

    def leave(self) -> None:
        with self._swarm.changed:
            self._swarm.active.discard(self.peer)
            self._swarm.changed.notify_all()


class SoloNode(LocalNode):
    """The in-process node of a run with one member. Pass it to ``join`` as ``link``.

    Args:
        run: The run's settings, usually from ``local_run()``.
        **options: Keyword arguments of ``LocalSwarm``.

    Attributes:
        swarm: Records what was submitted and reported.

    Raises:
        MisuseError: The run has more than one contributor.
    """

    def __init__(self, run: RunSpec, **options: Any) -> None:
        self.swarm = LocalSwarm(run, **options)
        if len(self.swarm.peers) != 1:
            raise MisuseError(f"SoloNode needs a run of one member, got {len(self.swarm.peers)}")
        super().__init__(self.swarm, self.swarm.peers[0])
