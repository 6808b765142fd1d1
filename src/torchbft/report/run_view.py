"""Read the traces in a run directory into a ``RunView``, the data model of all reports.

Traces are not signed, and a Byzantine peer can write anything into its own. Facts that honest peers
agree on, such as which updates were accepted, are therefore taken by plurality over all traces.
Times and byte counts are medians over peers. None of that proves anything.
``RunView.with_verdict`` replaces the rounds with those of the verified ledger.
"""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from torchbft.node.telemetry.learning import landmarks
from torchbft.node.telemetry.status import PeerStatus, read_status
from torchbft.primitives.errors import CorruptLogError, TorchbftError
from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.faults import FaultModel, Threshold
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.shares import is_left_out
from torchbft.primitives.telemetry import (
    SEAT_ENDED,
    VOTED_OUT,
    Exclusion,
    RoundEnded,
    RunEnded,
    RunStarted,
    Symptom,
    TraceRecord,
    VoteCount,
)
from torchbft.report.peer_view import PeerView
from torchbft.storage.heartbeat import read_beat
from torchbft.storage.lock import LOCK_NAME, MARKER_NAME, is_in_use
from torchbft.storage.metrics_file import MetricsReader
from torchbft.storage.wal import read_log
from torchbft.verify.findings import Verdict, VerifiedRound
from torchbft.verify.run_directory import check_files, check_holds_run, run_folder, unstarted_error

if TYPE_CHECKING:
    from torchbft.protocols.round.ledger.state import LedgerState
    from torchbft.verify.ledger_follower import LedgerFollower

OVERHEAD_PHASES = ("encode", "commit", "reveal", "decide", "fetch", "aggregate", "root")
"""The phases that count as consensus overhead, in order."""
PHASES = ("train", "wait", "judge", *OVERHEAD_PHASES, "stalled")
"""``wait`` is the time until the slowest member has trained."""
LEDGER, UNSIGNED = "ledger", "unsigned"
"""Where a statement comes from: the verified ledger, or files that their holder can forge."""
VOID = "void"
"""Outcome of a valid update in a round that did not count."""
STALE_SECONDS = 30.0
"""A peer that has written nothing for this long is no longer counted as active."""
LEDGER_LOGS = ("blocks.log", "chain.log")
MAX_READ_BYTES = 256 * 1024 * 1024
"""Limit per trace and refresh. 200 rounds take about 1 MiB."""


@dataclass(frozen=True, slots=True)
class MatrixCell:
    """The outcome of one peer's update in one round.

    Attributes:
        weight: The update's weight in the aggregate, or None if no trace recorded it.
        equal_share: Its due share, which allows for member weights and unequal steps.
        source: Where the outcome comes from: ``LEDGER`` or ``UNSIGNED``.
        weight_source: ``LEDGER`` only if the verifier repeated the round's aggregation.
    """

    outcome: str
    reason: str = ""
    evidence: str = ""
    weight: float | None = None
    equal_share: float = 0.0
    source: str = UNSIGNED
    weight_source: str = UNSIGNED

    @property
    def accepted(self) -> bool:
        """Whether the update was passed to the aggregation rule."""
        return self.outcome == ContributionOutcome.ACCEPTED

    @property
    def relative_weight(self) -> float | None:
        """The weight divided by the due share, or None if it is unknown."""
        if self.weight is None or not self.equal_share:
            return None
        return self.weight / self.equal_share

    @property
    def down_weighted(self) -> bool:
        """Whether the update was accepted but left out."""
        weight = self.relative_weight
        return self.accepted and weight is not None and is_left_out(weight, 1.0)


Matrix = dict[str, dict[int, MatrixCell]]
"""Outcomes, indexed as ``matrix[peer][round]``."""


@dataclass(frozen=True, slots=True)
class RoundCost:
    """Time (seconds) and traffic (bytes) of one round, as medians over the peers.

    Attributes:
        train: Training time, or None if no peer trained.
        wait: Time spent waiting for the slowest member to finish training.
        consensus: The overhead besides ``judging``, or None if no peer was up for the whole round.
        steps: Inner steps per round.
        payload: Size of one update.
        phases: Time per phase.
    """

    round: int
    void: bool
    train: float | None
    wait: float
    consensus: float | None
    steps: int
    blocks: float
    sent_control: float
    sent_payload: float
    payload: float
    phases: dict[str, float]

    @property
    def judging(self) -> float:
        """The time from the first candidate to screening's decision."""
        return self.phases.get("judge", 0.0)

    @property
    def share(self) -> float:
        """Consensus overhead as a fraction of the round's time."""
        total = (self.train or 0.0) + self.wait + self.judging + (self.consensus or 0.0)
        return (self.consensus or 0.0) / total if total else 0.0

    @property
    def seconds_per_step(self) -> float:
        """Consensus overhead per inner step."""
        return (self.consensus or 0.0) / self.steps

    @property
    def bytes_per_step(self) -> float:
        """Bytes that one peer sent, per inner step."""
        return (self.sent_control + self.sent_payload) / self.steps


@dataclass(slots=True)
class RunView:
    """A run as recorded in its traces.

    Attributes:
        spec: The run file, if it could be read.
        demo: The content of ``demo.json``, if the run is a demo.
        spec_problem: Why the run file cannot be trusted, or an empty string.
        ledger: The verified rounds by number, or None if the rounds come from the traces.
    """

    run_dir: Path
    peers: dict[str, PeerView]
    spec: RunSpec | None = None
    demo: dict[str, Any] = field(default_factory=dict)
    spec_problem: str = ""
    ledger: dict[int, VerifiedRound] | None = None
    _agreed: dict[int, tuple[tuple[int, ...], RoundEnded]] = field(default_factory=dict)
    _followers: dict[bytes, LedgerFollower] = field(default_factory=dict, compare=False)
    """By run id. The copies of a view share it."""

    def certified_state(self) -> LedgerState | None:
        """Return the ledger's state after the certified blocks here, or None if there are none."""
        from torchbft.verify.ledger_follower import LedgerFollower  # most views need no ledger

        if self.spec is None or self.spec_problem:
            return None
        if (run_id := self.spec.run_id) not in self._followers:
            try:
                self._followers[run_id] = LedgerFollower(self.spec)
            except TorchbftError:
                return None
        return self._followers[run_id].advance(x.folder for x in self.peers.values() if x.folder)

    def with_verdict(self, verdict: Verdict | None) -> RunView:
        """Return a view whose rounds are exactly the verified ones, if any block was verified."""
        if verdict is None or not verdict.checked.get("blocks"):
            return self
        return replace(self, ledger={ended.round: ended for ended in verdict.rounds}, _agreed={})

    def keep_latest(self, count: int) -> None:
        """Forget all but about the latest ``count`` rounds, and as many records of other kinds."""
        latest = [max(peer.rounds) for peer in self.peers.values() if peer.rounds]
        first = statistics.median_high(latest) + 1 - count if latest else 0
        for peer in self.peers.values():
            peer.rounds = {number: r for number, r in peer.rounds.items() if number >= first}
            losses = {number: {"loss": x.loss} for number, x in peer.evaluations.items()}
            own = {number: x.sites.get(peer.name, {}) for number, x in peer.metrics.items()}
            kept = {"evaluations": landmarks(losses), "metrics": landmarks(own)}
            for part in fields(peer):
                if isinstance(records := getattr(peer, part.name), list):
                    del records[:-count]
                for key in list(records)[:-count] if isinstance(records, dict) else ():
                    if key not in kept.get(part.name, ()):
                        del records[key]
        self._agreed.clear()

    @property
    def has_rewards(self) -> bool:
        """Whether this is reinforcement learning, whose traces hold minus the reward as a loss."""
        return self.spec is not None and bool(self.spec.rl)

    @property
    def source(self) -> str:
        """Where the rounds and their outcomes come from: ``LEDGER`` or ``UNSIGNED``."""
        return UNSIGNED if self.ledger is None else LEDGER

    def _round_numbers(self) -> set[int]:
        if self.ledger is not None:
            return set(self.ledger)
        return {number for peer in self.peers.values() for number in peer.rounds}

    @property
    def started(self) -> RunStarted | None:
        """The start record that most peers wrote."""
        records = [peer.started for peer in self.peers.values() if peer.started]
        return plurality(records, lambda r: (r.run_id, r.members)) if records else None

    @property
    def name(self) -> str:
        """The run's name."""
        source = self.spec or self.started
        return source.name if source else "run"

    @property
    def members(self) -> tuple[str, ...]:
        """The sorted names of all past and present members."""
        later = {name for ended in self.rounds() for name in ended.members}
        return tuple(sorted(later.union(self.members_of(None))))

    def members_of(self, ended: RoundEnded | None) -> tuple[str, ...]:
        """Return the members of a round, or the initial members if they were not recorded."""
        if ended and ended.members:
            return ended.members
        if self.spec:
            return tuple(member.name for member in self.spec.members)
        return self.started.members if self.started else tuple(sorted(self.peers))

    def faults_of(self, ended: RoundEnded | None) -> FaultModel | None:
        """Return the contributors' fault model in a round, or the initial one if not recorded."""
        if ended and ended.threshold:
            return ended.threshold.contributor_faults
        if ended and ended.contributors:
            return FaultModel(ended.contributors, ended.f)
        if self.spec:
            return self.spec.contributor_faults
        started = self.started
        return FaultModel(started.contributors, started.f) if started else None

    @property
    def threshold(self) -> Threshold | None:
        """How many faulty members the run tolerates now, or in the last verified round.

        Older traces do not record who votes. Their newcomers are taken to have one vote each.
        """
        last = self.last_round
        statuses = [p.status for p in self.peers.values() if p.status and p.status.round >= last]
        reported = [s.threshold for s in statuses if s.threshold and s.threshold.is_possible]
        if reported and self.ledger is None and not self.end:
            return plurality(reported, lambda threshold: threshold)
        rounds = map(self.agreed, sorted(self._round_numbers(), reverse=True))
        ended = next((record for record in rounds if record and record.members), None)
        if ended and ended.threshold:
            return ended.threshold
        powers = {m.name: m.power * m.validator for m in (self.spec.members if self.spec else ())}
        voting = filter(None, (powers.get(name, 1) for name in self.members_of(ended)))
        return Threshold.of(voting, faults) if (faults := self.faults_of(ended)) else None

    @property
    def votes(self) -> tuple[VoteCount, ...]:
        """Pending membership votes."""
        if self.end and self.end.status == "finished":  # no vote takes effect any more
            return ()
        return confirmed(self, lambda status: status.votes) or ()

    @property
    def is_dead(self) -> bool:
        """Whether a node of this directory has died, and none is running."""
        peers = self.peers.values()
        return any(peer.is_dead for peer in peers) and not any(peer.is_running for peer in peers)

    def current_phase(self) -> tuple[str, tuple[str, ...], float | None]:
        """Return the phase that most peers are in, whom they wait for, and until what Unix time."""
        if self.end:
            return self.end.status, (), None
        if self.is_dead:
            return "not running", (), None
        alive = [peer for peer in self.peers.values() if not (peer.is_dead or peer.ended)]
        statuses = [p.status for p in alive if p.status and p.status.phase]
        if not statuses:
            return ("running" if self.last_round >= 0 else "starting"), (), None
        phase = plurality(statuses, lambda status: status.phase).phase
        in_phase = [status for status in statuses if status.phase == phase]
        waiting_for = {name for status in in_phase for name in status.waiting_for}
        deadlines = [status.until for status in in_phase if status.until is not None]
        return phase, tuple(sorted(waiting_for)), max(deadlines, default=None)

    def active_peers(self, now: float) -> int:
        """Return how many peers wrote anything in the ``STALE_SECONDS`` before ``now``."""
        alive = [peer for peer in self.peers.values() if not peer.is_dead]
        latest = [max(p.last_at, p.status.at if p.status else 0.0) for p in alive]
        return sum(now - at < STALE_SECONDS for at in latest)

    @property
    def last_round(self) -> int:
        """The number of the latest recorded round, or -1."""
        return max(self._round_numbers(), default=-1)

    @property
    def total_rounds(self) -> int:
        """``training.rounds`` of the run file, or 0 without one."""
        return self.spec.training.rounds if self.spec else 0

    @property
    def void_rounds(self) -> int:
        """The number of recorded rounds that did not count."""
        return sum(ended.void for ended in self.rounds())

    def rounds_used(self, last: int | None = None) -> int:
        """Return how much of ``training.rounds`` is used up, after round ``last`` if given.

        Void rounds use it up only in version 1. A round that no trace records is taken to count.
        """
        last = self.last_round if last is None else last
        if self.spec is None or not self.spec.format.repeats_void_rounds:
            return last + 1
        if gossiped := [max(peer.gossip) for peer in self.peers.values() if peer.gossip]:
            return (
                min(last, max(gossiped)) + 1
            )  # after an early stop, the closing round skips ahead
        recorded = {n for peer in self.peers.values() for n, r in peer.rounds.items() if r.void}
        maybe = recorded.union(n for n, ended in (self.ledger or {}).items() if ended.void)
        void = sum(n <= last and bool((ended := self.agreed(n)) and ended.void) for n in maybe)
        return min(last + 1 - void, self.total_rounds)

    def round_records(self, number: int) -> list[RoundEnded]:
        """Return each peer's record of a round."""
        return [peer.rounds[number] for peer in self.peers.values() if number in peer.rounds]

    def agreed(self, number: int) -> RoundEnded | None:
        """Return a round as verified, or without a ledger as most traces record it, or None."""
        if self.ledger is None:
            return self._most_recorded(number)
        verified = self.ledger.get(number)
        return _round_record(verified, self._most_recorded(number)) if verified else None

    def _most_recorded(self, number: int) -> RoundEnded | None:
        records = self.round_records(number)
        if not records:
            return None
        if self.spec and number < self.spec.rounds_per_ledger_round - 1:  # each saw its neighbours
            return self._gossip_round(number, records[0].at)
        key = tuple(map(id, records))  # cached, since the live view asks again on every refresh
        if self._agreed.get(number, ((), None))[0] != key:
            # A peer that learns the signed root before it has aggregated records no weights.
            records.sort(key=lambda r: not r.weights)
            self._agreed[number] = key, plurality(records, _consensus_fields)
        return self._agreed[number][1]

    def _gossip_round(self, number: int, at: float) -> RoundEnded:
        """Return whose models others mixed, with what weight. A lone trace counts itself too."""
        factors: dict[str, list[float]] = {n: [1.0] for n in self.peers if len(self.peers) == 1}
        for peer in self.peers.values():
            for name, factor in (
                peer.gossip[number].factors.items() if number in peer.gossip else ()
            ):
                factors.setdefault(name, []).append(factor)
        weights = {name: statistics.fmean(given) / len(factors) for name, given in factors.items()}
        return RoundEnded(
            at=at,
            round=number,
            void=False,
            accepted=tuple(sorted(weights)),
            weights=weights,
            consensus_seconds=median(x.consensus_seconds for x in self.round_records(number)),
            symptoms=self._gossip_symptoms(number),
        )

    def _gossip_symptoms(self, number: int) -> tuple[Symptom, ...]:
        """Return those that most of the traces which can see a member record for it."""
        records = self.round_records(number)
        seen: dict[tuple[str, str], list[Symptom]] = {}
        for record in records:
            for key, symptom in {(x.member, x.kind): x for x in record.symptoms}.items():
                seen.setdefault(key, []).append(symptom)
        return tuple(
            sorted(alike, key=lambda x: x.value)[len(alike) // 2]
            for (member, _), alike in seen.items()
            if 2 * len(alike) > sum(member in record.accepted for record in records)
        )

    def rounds(self) -> list[RoundEnded]:
        """Return the ``agreed`` record of every round, in order."""
        return [ended for number in sorted(self._round_numbers()) if (ended := self.agreed(number))]

    def matrix(self) -> Matrix:
        """Return the outcome of every member's update in every round."""
        cells: Matrix = {name: {} for name in self.members}
        for ended in self.rounds():
            row = round_cells(ended, self.members_of(ended), self.spec)
            if self.ledger is not None:
                weights = LEDGER if self.ledger[ended.round].weights else UNSIGNED
                row = {n: replace(c, source=LEDGER, weight_source=weights) for n, c in row.items()}
            for name, cell in row.items():
                cells.setdefault(name, {})[ended.round] = cell
        return cells

    @property
    def overhead_label(self) -> str:
        """What ``RoundCost.consensus`` measures in this run. Older traces do not time judging."""
        timed = (seconds for peer in self.peers.values() for seconds in peer.phases.values())
        has_judges = self.spec and self.spec.screening and self.spec.contributor_faults.f
        is_mixed = has_judges and not any("judge" in seconds for seconds in timed)
        return "screening and consensus" if is_mixed else "consensus"

    def costs(self) -> list[RoundCost]:
        """Return the time and traffic of every round."""
        return [cost for ended in self.rounds() if (cost := self.cost(ended.round))]

    def measured_costs(self) -> list[RoundCost]:
        """Return the costs that enter averages: those of counted, fully measured rounds."""
        return [cost for cost in self.costs() if not cost.void and cost.consensus is not None]

    def cost(self, number: int) -> RoundCost | None:
        """Return the time and traffic of one round, or None if no peer recorded it."""
        ended, records = self.agreed(number), self.round_records(number)
        if ended is None or not records:
            return None
        times = [peer.phases[number] for peer in self.peers.values() if number in peer.phases]
        names = [name for name in PHASES if any(name in seconds for seconds in times)]
        phases = {
            name: median(seconds.get(name, 0.0) for seconds in times) or 0.0 for name in names
        }
        settings = self.spec.training if self.spec else self.started
        return RoundCost(
            round=number,
            void=ended.void,
            train=median(r.train_seconds for r in records),
            wait=phases.get("wait", 0.0),
            consensus=median(peer.consensus_seconds(number) for peer in self.peers.values()),
            steps=max(1, settings.inner_steps) if settings else 1,
            blocks=median(r.blocks for r in records) or 0.0,
            sent_control=median(r.sent_control for r in records) or 0.0,
            sent_payload=median(r.sent_payload for r in records) or 0.0,
            payload=median(r.payload_bytes for r in records) or 0.0,
            phases=phases,
        )

    @property
    def _traces_needed(self) -> int:
        """f+1 traces, so that one is honest, or all of them if the directory has fewer."""
        faults = self.faults_of(None)
        return min(faults.f + 1 if faults else 1, len(self.peers))

    @property
    def end(self) -> RunEnded | None:
        """How the run ended according to most peers that ended, or None while it continues.

        The run continues if at most f peers left or halted. Peers that were voted out are
        ignored, unless the directory has no other traces.
        """
        ends = [peer.ended for peer in self.peers.values() if peer.ended]
        if len(ends) < len(self.peers) or any(
            end.reason not in (VOTED_OUT, SEAT_ENDED) for end in ends
        ):
            ends = [end for end in ends if end.reason not in (VOTED_OUT, SEAT_ENDED)]
        if len(ends) < self._traces_needed and all(end.status != "finished" for end in ends):
            return None
        return plurality(ends, lambda end: (end.status, end.root)) if ends else None


def _round_record(verified: VerifiedRound, traced: RoundEnded | None) -> RoundEnded:
    """Convert a verified round. Weights that were not recomputed are taken from ``traced``."""
    exclusions = [
        Exclusion(
            result.peer,
            result.outcome,
            result.detail if result.outcome == ContributionOutcome.ABSTAINED else result.reason,
            result.proof,
        )
        for result in verified.results
        if result.outcome != ContributionOutcome.ACCEPTED
    ]
    exclusions += [
        Exclusion(name, ContributionOutcome.REJECTED_BY_RULE, "norm-outlier", "rule")
        for name in verified.norm_outliers
    ]
    weights = verified.weights or (traced.weights if traced else {})
    return RoundEnded(
        at=traced.at if traced else 0.0,
        delays=traced.delays if traced else (),
        round=verified.round,
        void=verified.void,
        reason=verified.reason,
        members=verified.members,
        contributors=verified.contributors,
        f=verified.f,
        accepted=verified.accepted,
        refusals=tuple(exclusions),
        weights={name: weights[name] for name in verified.accepted if name in weights},
        root=verified.root,
        threshold=verified.threshold,
        steps=traced.steps if traced else {},
        suspects=traced.suspects if traced else None,
        screened_out=traced.screened_out if traced else None,
        train_loss=traced.train_loss if traced else None,
        judged_loss=traced.judged_loss if traced else None,
        track_records=traced.track_records if traced else {},
    )


def _consensus_fields(ended: RoundEnded) -> object:
    """Return the fields of a round record that are equal on all honest peers."""
    membership = ended.members, ended.contributors, ended.f, ended.threshold
    return ended.void, ended.accepted, ended.root, membership, tuple(ended.steps.items())


def round_cells(
    ended: RoundEnded, members: Iterable[str], run: RunSpec | None = None
) -> dict[str, MatrixCell]:
    """Return the outcome of each member's update in one round."""
    due = ended.due_shares(run)
    weight_of = ended.weights.get
    cells = {name: MatrixCell(VOID, ended.reason) for name in members} if ended.void else {}
    for name, share in due.items():
        cells[name] = MatrixCell(ContributionOutcome.ACCEPTED, "", "", weight_of(name), share)
    for r in ended.refusals:
        share = due.get(r.peer, 0.0)
        cells[r.peer] = MatrixCell(r.outcome, r.reason, r.evidence, weight_of(r.peer), share)
    return cells


def median(values: Iterable[float | None]) -> float | None:
    """Return the median of the values that are not None, or None if there are none."""
    known = [value for value in values if value is not None]
    return float(statistics.median(known)) if known else None


def plurality[T](records: list[T], key: Callable[[T], object]) -> T:
    """Return the first record with the most common key. ``records`` must not be empty."""
    most_common = Counter(map(key, records)).most_common(1)[0][0]
    return next(record for record in records if key(record) == most_common)


class RunFollower:
    """Keeps ``view`` up to date with a run directory, reading only newly appended records.

    Args:
        run_dir: The run directory.
        run: Show only this run, and skip peer directories that still hold another one. By default
            the run is that of ``run.toml``.
    """

    read_bytes = MAX_READ_BYTES

    def __init__(self, run_dir: Path, run: RunSpec | None = None) -> None:
        self.view, self._is_fixed = RunView(run_dir, {}, run), run is not None
        self.offsets: dict[str, int] = {}
        self._checked: dict[Path, tuple[int, str]] = {}
        self.metrics: defaultdict[str, MetricsReader] = defaultdict(MetricsReader)

    def peer_directories(self) -> list[Path]:
        """Return the directories to read."""
        return sorted((self.view.run_dir / "peers").glob("*/"))

    def refresh(self) -> RunView:
        """Read what has changed and return the updated view."""
        view = self.view
        self._read_demo()
        self._read_spec()
        run_id = view.spec.run_id if view.spec else None
        if view.spec and unstarted_error(view.run_dir, view.spec):
            return view
        for directory in self.peer_directories():
            folder = run_folder(directory, run_id) if run_id else None
            if folder is None and self._is_fixed:
                continue
            name, folder = directory.name, folder or directory
            peer = view.peers.setdefault(name, PeerView(name))
            peer.folder = folder
            peer.is_running = _responds(directory)  # first, since a node writes its end before that
            for lock in (directory / LOCK_NAME, directory / MARKER_NAME):
                with suppress(OSError):
                    peer.locked_at = max(peer.locked_at, lock.stat().st_mtime)
            for record in self.new_records(name, folder / "trace.jsonl"):
                peer.add(record)
            peer.metrics = self.metrics[name].refresh(folder)
            peer.status = read_status(folder / "status.json") or peer.status
            peer.damage = "" if peer.is_running else self._damage(folder)
        self._compare_run_ids()
        return view

    def _damage(self, folder: Path) -> str:
        for path in (folder / name for name in LEDGER_LOGS):
            with suppress(OSError):
                stamp = path.stat().st_mtime_ns
                if self._checked.get(path, (0, ""))[0] != stamp:
                    self._checked[path] = stamp, _log_error(path)
                return self._checked[path][1]
        return ""

    def _read_spec(self) -> None:
        view = self.view
        if self._is_fixed or (view.spec is not None and not view.spec_problem):
            return
        view.spec_problem = ""
        try:
            view.spec = load_run(view.run_dir / "run.toml")
            view.spec.check_signed()
        except TorchbftError as error:
            view.spec_problem = f"{error}; {error.hint}" if error.hint else str(error)

    def _compare_run_ids(self) -> None:
        view = self.view
        if view.spec is None or view.spec_problem:
            return
        if view.started and view.started.run_id != view.spec.run_id.hex():
            view.spec_problem = (
                f"the run file has id {view.spec.run_id.hex()[:16]}…, but the traces are from run"
                f" {view.started.run_id[:16]}…; it was changed after the peers started"
            )

    def _read_demo(self) -> None:
        try:
            content = decode_json((self.view.run_dir / "demo.json").read_bytes())
        except OSError, msgspec.DecodeError:
            return
        self.view.demo = content if isinstance(content, dict) else {}

    def new_records(self, name: str, path: Path) -> Iterable[TraceRecord]:
        """Yield the valid records in the next ``read_bytes`` of a peer's trace."""
        try:
            with path.open("rb") as file:
                file.seek(self.offsets.get(name, 0))
                data = file.read(self.read_bytes)
        except OSError:
            return
        complete = data[: data.rfind(b"\n") + 1]  # a partial last line is read once it is complete
        is_overlong = not complete and len(data) == self.read_bytes
        self.offsets[name] = self.offsets.get(name, 0) + len(data if is_overlong else complete)
        for line in complete.splitlines():
            try:
                yield decode_json(line, TraceRecord)
            except msgspec.DecodeError:
                continue


def _responds(directory: Path) -> bool:
    """A suspended node keeps its lock, but its heartbeat stops."""
    if not is_in_use(directory):
        return is_in_use(directory, MARKER_NAME)
    return (beat := read_beat(directory)) is None or beat.is_recent


def _log_error(path: Path) -> str:
    """Return which checksum of the blocks is wrong, if any. Only ``verify`` checks signatures."""
    try:
        if path.is_file():
            deque(read_log(path, strict=False), maxlen=0)
    except CorruptLogError as error:
        return str(error)
    except TorchbftError:  # it may be another user's
        return ""
    return ""


def confirmed[T](view: RunView, part: Callable[[PeerStatus], T], at_least: int = 1) -> T | None:
    """Return a part of the ledger's state that enough unsigned statuses agree on, or None.

    Enough are f + 1, or most of those in the directory. While some nodes run, the files of the
    others are out of date.
    """
    peers = [peer for peer in view.peers.values() if peer.is_running] or view.peers.values()
    statuses = [peer.status for peer in peers if peer.status]
    faults = view.faults_of(None)
    needed = max(at_least, min(faults.f + 1 if faults else 1, len(statuses) // 2 + 1))
    # A forged height can only put a value first that an honest node has too.
    values = [part(status) for status in sorted(statuses, key=lambda status: -status.height)]
    return next((value for value in values if values.count(value) >= needed), None)


def corroborated[T](
    view: RunView, part: Callable[[PeerStatus], T], derive: Callable[[LedgerState], T]
) -> T | None:
    """Like ``confirmed``, but no single file decides: else ``derive`` it from certified blocks."""
    if agreed := confirmed(view, lambda status: [part(status)], at_least=2):
        return agreed[0]
    state = view.certified_state()
    return None if state is None else derive(state)


def load_run_view(run_dir: Path) -> RunView:
    """Read all traces in a run directory.

    Raises:
        ConfigError: The directory contains no run, or has a pipe or device in place of a file.
    """
    check_files(run_dir)
    check_holds_run(run_dir)
    return RunFollower(run_dir).refresh()
