"""The run file, ``run.toml``: the members and settings of one training run.

The run id is the SHA-256 of every value except the signatures, so comments and layout may change
but values may not. A run starts once n − f members have signed its id. The field docstrings below
are the source of ``docs/reference/run-file.md``.
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from torchbft.primitives import formats, wire
from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.faults import FaultModel, Threshold
from torchbft.primitives.features import check_conflicts, features
from torchbft.primitives.formats import Format
from torchbft.primitives.ids import PeerId
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.nearby import wrong_directory_hint
from torchbft.primitives.relay_url import RelayUrls, parse_relay_urls
from torchbft.primitives.rl import Rl
from torchbft.primitives.screening import Screening
from torchbft.primitives.toml import decode_toml, dump_toml, read_text, unicode_forms

RUN_FILE_VERSION = formats.FIRST_VERSION
"""The version of a run file that names none. It is part of the run id, so it never changes."""
LATEST_VERSION = formats.LATEST_VERSION
"""The version of new run files. See ``docs/protocol/wire-and-versioning.md``."""
NEW_MAX_PAYLOAD_BYTES = 2**35
"""``max_payload_bytes`` of new run files: 8.5 billion float32 values. The field's default is part
of the run id, so it stays at 4 GiB."""
DEFAULT_PAYLOAD_BUDGET = 4 * 2**30
"""Bytes of payloads that each member keeps, from version 2 on, unless the run file says otherwise.
The verifier judges stored runs by it, so it never changes."""
MAX_MEMBERS = 64
"""The limit on validators, whose root signatures must fit in one ledger statement. In a version 1
run it is also the limit on all members."""
MAX_CONTRIBUTORS = 256
MAX_ROSTER = MAX_MEMBERS + MAX_CONTRIBUTORS
MAX_RUN_FILE_BYTES = 512 * 1024
MAX_SAMPLES = 2**40
"""The limit on a dataset's size, and on one member's samples in a round."""
MAX_PASSES = 1024
"""The limit on one member's passes over the dataset in a round. Each pass adds 50 bytes to the
ledger state, which holds up to three rounds' assignments for every contributor.
"""
SIGN_DOMAIN = "run/countersign"
VOTING_DOMAIN = "run/voting-key"
VOTED_DOMAIN = "run/voted-key"
INHERITED_CERTIFICATE = "00" * 64
"""Stands for the certificate of a voting key that the parent run's ledger has certified."""

HOST = (
    r"^(?=.{0,253}\Z)([A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?"
    r"|[0-9A-Fa-f]{0,4}(:[0-9A-Fa-f]{0,4})+(\.[0-9]{1,3}){0,3}(%[A-Za-z0-9._-]+)?)?\Z"
)
"""An RFC 1035 host name, an IP address or the empty string, all of which are safe to print."""
_SPACES_AND_JOINERS = re.compile("[\u00a0\u202f\u3000\u200c\u200d]")
"""Not printable to Python, but part of ordinary French, Japanese and Persian text, and of emoji."""
MAX_PORT = 65_535
CONNECTION_PURPOSE = "ledger/connection"

EngineName = Literal["embedded", "cometbft"]
"""The consensus engine that orders transactions."""
TopologyName = Literal["ring", "torus", "complete", "exponential", "random", "edges"]
"""The graph of a gossip run."""

Hex20OrNone = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{40})?\Z")]
Hex32 = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
Hex64 = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{128}\Z")]
RecipeName = Annotated[str, msgspec.Meta(max_length=256)]
"""The name of an aggregation rule, with its pre-aggregations and parameters, or of a codec."""
GeneratorName = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9_]{0,31}/[0-9a-f]{16}\Z")]
MAX_LOCAL_PATTERNS = 64
LocalPatterns = Annotated[
    tuple[Annotated[str, msgspec.Meta(min_length=1, max_length=256)], ...],
    msgspec.Meta(max_length=MAX_LOCAL_PATTERNS),
]
Positive = Annotated[int, msgspec.Meta(ge=1, le=2**40)]
MemberWeights = Annotated[
    dict[wire.Name, Positive], msgspec.Meta(min_length=1, max_length=MAX_ROSTER)
]
MAX_SECONDS = 86_400.0
Seconds = Annotated[float, msgspec.Meta(gt=0.0, le=MAX_SECONDS)]


class _Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of the run file's tables. Unknown keys are rejected."""


class Training(_Table, frozen=True):
    """Local training. A round has ``inner_steps`` × ``accumulate`` batches at each member."""

    inner_steps: Positive = 20
    """Optimizer steps per round (H in DiLoCo)."""
    accumulate: Positive = 1
    """Batches per optimizer step, for gradient accumulation."""
    batch_size: Positive = 32
    """Samples per batch at each member."""
    rounds: Positive = 40
    """The length of the run. Void rounds do not count."""
    contribution: Literal["pseudo_gradient", "momentum", "gradient"] = "pseudo_gradient"
    """What a member sends: its start weights minus its end weights, a moving average of its
    gradients, or its gradient.
    """
    momentum: Annotated[float, msgspec.Meta(ge=0.0, lt=1.0)] = 0.9
    """The decay of the moving average if ``contribution`` is ``momentum``."""
    inner_state: Literal["reset", "keep"] = "reset"
    """Whether the inner optimizer's state is reset at the start of each round. ``init`` writes
    ``keep``.
    """
    adaptive_steps: bool | msgspec.UnsetType = msgspec.UNSET
    """Assign fewer than ``inner_steps`` steps to a member that is slower than the others."""
    overlap: bool | msgspec.UnsetType = msgspec.UNSET
    """Keep training while the previous round is agreed, at most one round ahead."""
    local: LocalPatterns | msgspec.UnsetType = msgspec.UNSET
    """Tensors or modules that each member keeps to itself, by name or shell-style pattern, such as
    ``head`` or ``*.running_*``.
    """
    cooldown: Annotated[float, msgspec.Meta(gt=0.0, le=1.0)] | msgspec.UnsetType = msgspec.UNSET
    """Multiplies the learning rates in the last round, if the model shares running statistics such
    as BatchNorm's. ``init`` writes 0.1 for a run of at least 16 rounds on private data.
    """
    short_rounds: bool | msgspec.UnsetType = msgspec.UNSET
    """A member that would be too late for a round sends the steps that it has taken. ``init``
    writes true, except with audits, rollouts or gossip.
    """

    @property
    def local_patterns(self) -> tuple[str, ...]:
        """``local``, or an empty tuple."""
        return self.local or ()

    @property
    def is_adaptive(self) -> bool:
        """Whether ``adaptive_steps`` is on."""
        return self.adaptive_steps is True

    @property
    def is_overlapped(self) -> bool:
        """Whether ``overlap`` is on."""
        return self.overlap is True

    @property
    def has_short_rounds(self) -> bool:
        """Whether ``short_rounds`` is on."""
        return self.short_rounds is True

    @property
    def has_unequal_steps(self) -> bool:
        """Whether a member may take fewer than ``inner_steps`` steps in a round."""
        return self.is_adaptive or self.has_short_rounds


class Outer(_Table, frozen=True):
    """The outer optimizer: SGD with momentum on the aggregated update, as in DiLoCo."""

    learning_rate: Annotated[float, msgspec.Meta(gt=0.0)] = 0.7
    """The outer learning rate. Your own optimizer sets the inner one."""
    momentum: Annotated[float, msgspec.Meta(ge=0.0, lt=1.0)] = 0.5
    """The outer momentum, or its maximum if ``adaptive`` is on."""
    nesterov: bool = True
    """Use Nesterov momentum."""
    adaptive: bool | msgspec.UnsetType = msgspec.UNSET
    """Use less momentum while the members' updates agree, and in the last rounds.
    """
    orthogonalize: bool | msgspec.UnsetType = msgspec.UNSET
    """With ``adaptive``, orthogonalize the update of each matrix before it enters the momentum."""


NEW_OUTER = Outer(learning_rate=1.0, momentum=0.8, adaptive=True, orthogonalize=True)
"""The outer optimizer of new runs."""


class Aggregation(_Table, frozen=True):
    """How updates are encoded and combined."""

    rule: RecipeName = "norm_scaling+min_covariance"
    """The aggregation rule, after any pre-aggregations, joined with ``+``."""
    codec: RecipeName = "float32"
    """The encoding of updates. ``init`` usually writes ``compact``, and its help lists the rest."""
    m_min: Annotated[int, msgspec.Meta(ge=0, le=MAX_CONTRIBUTORS)] = 0
    """The fewest accepted updates with which a round counts, at most n − f. 0 means n − f."""
    aggregate_bits: Literal[4, 8] | msgspec.UnsetType = msgspec.UNSET
    """Round each round's aggregate to this many bits per value. Members that do not vote are then
    light members, which download only the aggregate.
    """
    member_weights: MemberWeights | msgspec.UnsetType = msgspec.UNSET
    """Each member's weight in the aggregate by name, such as the size of its dataset. An unlisted
    member gets the smallest. With f > 0, large weights are capped.
    """


class Data(_Table, frozen=True):
    """The training data."""

    mode: Literal["assigned", "private"] = "assigned"
    """With ``assigned``, all members hold the same dataset and the ledger assigns samples at
    random. With ``private``, each member trains on its own data.
    """
    samples: Annotated[int, msgspec.Meta(ge=0, le=MAX_SAMPLES)] = 0
    """The size of the shared dataset in ``assigned`` mode."""
    digest: str = ""
    """The digest that the shared dataset must have. Empty means that it is not pinned."""


class Task(_Table, frozen=True):
    """The pinned ``torchbft.Task``, written by ``init --task``. Empty for a plain training loop."""

    name: str = ""
    """A built-in task, or the name of the task's class."""
    digest: str = ""
    """The SHA-256 of the task's source file."""
    start_root: str = ""
    """The root of the initial model state, which depends on ``seed``."""
    start_checksum: str | msgspec.UnsetType = msgspec.UNSET
    """A digest of ``start_root`` and the settings that it depends on, to detect a stale root."""
    weights: Annotated[str, msgspec.Meta(min_length=1, max_length=200)] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    """The name of the file or the parent's round that ``start_root`` was computed from. Every
    member then starts from those weights, whatever its own model holds.
    """
    architecture: Annotated[str, msgspec.Meta(max_length=200)] | msgspec.UnsetType = msgspec.UNSET
    """With ``weights``: the size, dtype and layout digest of their model. ``join`` checks it."""


class Ledger(_Table, frozen=True):
    """The consensus engine."""

    kind: EngineName = "embedded"
    """The embedded PBFT engine, or CometBFT."""
    proposal_wait: Seconds = 0.2
    """Seconds that a leader waits for the transactions that the current phase expects."""
    view_timeout: Seconds = 1.0
    """The base timeout, in seconds, after which the embedded engine replaces a leader."""


class Timing(_Table, frozen=True):
    """How long members wait for each other. The waits follow the measured times."""

    commit_floor: Seconds = 2.0
    """The least seconds to wait for commitments, which includes training. ``init`` writes 0.1."""
    open_floor: Seconds = 1.0
    """The same for reveals and scores. ``init`` writes 0.1."""
    attest_floor: Seconds = 1.0
    """The same for payloads. ``init`` writes 0.1."""
    root_floor: Seconds = 5.0
    """The same for signatures on the new state root."""
    first_round: Seconds = 60.0
    """The least seconds to wait for a needed member in the first round or a stalled transfer."""
    factor: Annotated[float, msgspec.Meta(ge=1.0)] = 3.0
    """The others wait for a member that is this many times as slow as they are. An attacker can
    slow the run down as much. ``init`` writes 2, or 1.25 with adaptive steps.
    """
    size_factor: Annotated[float, msgspec.Meta(ge=1.0, le=1e9)] | msgspec.UnsetType = msgspec.UNSET
    """An update still counts if it is this many times as large as the others, by default twice.
    An attacker can make the others fetch as much.
    """


def new_timing(*, is_adaptive: bool) -> Timing:
    """Return the timing of a new run. With adaptive steps, a slow member need not be late."""
    factor = 1.25 if is_adaptive else 2.0
    return Timing(commit_floor=0.1, open_floor=0.1, attest_floor=0.1, factor=factor)


class Transport(_Table, frozen=True):
    """The transfer of payloads."""

    encrypt_payloads: bool = True
    """Encrypt payloads between members. Control messages always use TLS."""
    max_payload_bytes: Positive = 2**32
    """The largest accepted payload. ``init`` writes 32 GiB."""
    relays: RelayUrls | msgspec.UnsetType = msgspec.UNSET
    """The URLs of up to four relays, for members that cannot reach each other directly."""


class Storage(_Table, frozen=True):
    """Which payloads each member keeps on disk."""

    archive: bool = False
    """Keep every payload, whatever the budget."""
    payload_budget_bytes: Annotated[int, msgspec.Meta(ge=1, le=2**62)] = DEFAULT_PAYLOAD_BUDGET
    """Above this size, a member deletes the payloads of the oldest rounds."""


class Metrics(_Table, frozen=True):
    """The members' evaluations of the agreed model."""

    shared: bool = True
    """Send every member's metrics to all others, signed."""


class Parent(_Table, frozen=True):
    """The run that this one continues, written by ``torchbft continue``."""

    run_id: Hex32
    """That run's id."""
    round: wire.Count
    """The round after which its model was taken, as its ledger numbers it."""
    root: Hex32
    """The root that a quorum signed for that round."""


class Audit(_Table, frozen=True):
    """Replays that check the members' training. Needs assigned data."""

    rate: Annotated[float, msgspec.Meta(gt=0.0, le=1.0)]
    """Random replays per update. 1 audits every update."""
    exact: bool = False
    """Train in exact arithmetic, so that a failed audit convicts. Otherwise it only suspends."""
    probation: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 3
    """How many of each member's first updates are all audited, and how many audits a suspended
    member must pass.
    """
    window: Annotated[int, msgspec.Meta(ge=2, le=1024)] = 16
    """Rounds for which no payload is pruned, and the shortest suspension after a failed audit."""
    tolerance: Annotated[float, msgspec.Meta(gt=0.0, lt=1.0)] = 2e-4
    """The relative error that one step may have. ``torchbft calibrate audit`` measures it."""
    round_tolerance: Annotated[float, msgspec.Meta(ge=0.0, lt=1.0)] = 1e-4
    """The relative error of a whole update above which it is disputed."""
    timeout: Seconds = 10.0
    """The minimum number of seconds that an audit waits for an answer or a verdict."""
    exact_version: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """The versions of the exact arithmetic and of torch that all members need. Pinned with the
    task.
    """
    generator: GeneratorName | msgspec.UnsetType = msgspec.UNSET
    """The accelerator on which the task draws random numbers, as its type and a digest of its
    output. Every member needs one that matches. Without it, the task may draw only on the CPU.
    Pinned with the task.
    """


class Gossip(_Table, frozen=True):
    """Average with neighbours in a graph, and use the ledger only to close the run. Each member
    applies ``[outer]`` to its own update, and ``aggregation.codec`` compresses what neighbours
    exchange.
    """

    topology: TopologyName = "exponential"
    """The graph over the members in order of name. ``exponential`` joins members that are 1, 2, 4,
    ... places apart, and ``random`` is a random regular graph drawn from ``seed``.
    """
    degree: Annotated[int, msgspec.Meta(ge=2, le=32)] = 4
    """The neighbours per member if ``topology`` is ``random``."""
    edges: tuple[tuple[wire.Name, wire.Name], ...] = ()
    """Pairs of member names, if ``topology`` is ``edges``."""
    weight: Annotated[float, msgspec.Meta(ge=0.0, le=1.0)] = 0.0
    """The mixing weight, a factor on the Metropolis weights. 0 chooses it to suit the codec: 1
    without compression, and less for a codec that sends only some values.
    """
    steps: Annotated[int, msgspec.Meta(ge=1, le=64)] = 1
    """Consensus steps per round."""
    staleness: Annotated[int, msgspec.Meta(ge=0, le=1024)] = 0
    """With 0, a member waits for its neighbours' models of each step. Otherwise it waits for nobody
    and uses models that are at most this many rounds old.
    """
    byzantine: Annotated[int, msgspec.Meta(ge=-1, le=1024)] = -1
    """The number of Byzantine neighbours that each member tolerates. −1 means the most that the
    graph and ``f`` allow.
    """
    rule: Literal["clip", "nearest"] = "clip"
    """Whether the ``byzantine`` farthest neighbours of a step are clipped or dropped. ``init``
    writes ``nearest``.
    """


class Member(_Table, frozen=True):
    """One member of the run, written by ``init`` and ``admit``."""

    name: wire.Name
    """1 to 32 characters of ``a-z``, ``0-9`` and inner ``-``. Members are listed in name order."""
    identity: Hex32
    """The member's long-term Ed25519 public key."""
    voting: Hex32
    """The public key that signs votes and statements until it is rotated."""
    voting_certificate: Hex64
    """The identity key's signature on the voting key."""
    host: str = "127.0.0.1"
    """The host name or IP address that other members dial. Empty, with port 0, behind NAT."""
    port: Annotated[int, msgspec.Meta(ge=0, le=MAX_PORT)] = 0
    """The node's TCP port."""
    ledger_port: Annotated[int, msgspec.Meta(ge=0, le=MAX_PORT)] = 0
    """The TCP port of the member's CometBFT. 0 means ``port`` + 1."""
    ledger_id: Hex20OrNone = ""
    """The member's CometBFT node id, derived from the identity key."""
    validator: bool = True
    """Whether the member votes in consensus."""
    contributor: bool = True
    """Whether the member's updates are aggregated."""
    power: Positive = 1
    """The member's voting power in consensus. ``aggregation.member_weights`` weights updates."""
    rollouts: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the member generates rollouts in a run with ``[rl]``. By default it does."""

    @property
    def is_behind_nat(self) -> bool:
        """Whether the member only dials out."""
        return not self.host and not self.port

    @property
    def ledger_address(self) -> tuple[str, int]:
        """Host and port of this member's CometBFT."""
        return self.host, self.ledger_port or self.port + 1


class Countersignature(_Table, frozen=True):
    """One member's signature on the run id, written by ``admit``."""

    member: wire.Name
    """The signer's name."""
    signature: Hex64
    """The Ed25519 signature by its identity key."""


class RunSpec(_Table, frozen=True):
    """The contents of a run file. Read one with ``load_run``; ``run_id`` identifies the run."""

    name: str
    """The run's title. Its accents may be saved composed or decomposed."""
    seed: Hex32
    """32 random bytes that seed the initial model and the first sample assignment."""
    members: Annotated[tuple[Member, ...], msgspec.Meta(min_length=1, max_length=MAX_ROSTER)]
    version: wire.Count = RUN_FILE_VERSION
    """The format version. ``init`` writes the latest."""
    f: Annotated[int, msgspec.Meta(ge=-1, le=MAX_CONTRIBUTORS)] = -1
    """The number of Byzantine contributors to tolerate. −1 means the maximum, ⌊(n−1)/3⌋."""
    task: Task = Task()
    data: Data = Data()
    training: Training = Training()
    outer: Outer = Outer()
    aggregation: Aggregation = Aggregation()
    ledger: Ledger = Ledger()
    timing: Timing = Timing()
    transport: Transport = Transport()
    signatures: tuple[Countersignature, ...] = ()
    storage: Storage | msgspec.UnsetType = msgspec.UNSET
    """Left out of the run id when absent, so run files without it keep their ids."""
    audit: Audit | msgspec.UnsetType = msgspec.UNSET
    """Absent in runs without audits."""
    credit: Credit | msgspec.UnsetType = msgspec.UNSET
    stake: Stake | msgspec.UnsetType = msgspec.UNSET
    gossip: Gossip | msgspec.UnsetType = msgspec.UNSET
    chain: Chain | msgspec.UnsetType = msgspec.UNSET
    rl: Rl | msgspec.UnsetType = msgspec.UNSET
    screening: Screening | msgspec.UnsetType = msgspec.UNSET
    metrics: Metrics | msgspec.UnsetType = msgspec.UNSET
    parent: Parent | msgspec.UnsetType = msgspec.UNSET
    serve: bool | msgspec.UnsetType = msgspec.UNSET
    """The members serve a model, and ignore the training settings."""

    @property
    def run_id(self) -> bytes:
        """The 32-byte SHA-256 of the canonical encoding of all fields except the signatures."""
        return run_id_of(self.hashed_bytes)

    @property
    def hashed_bytes(self) -> bytes:
        """The canonical encoding from which the run id is computed."""
        bare = msgspec.structs.replace(self, signatures=())
        return wire.encode(msgspec.to_builtins(bare, order="sorted"))

    @property
    def relays(self) -> tuple[str, ...]:
        """``transport.relays``, or an empty tuple."""
        return self.transport.relays or ()

    @property
    def is_gossip(self) -> bool:
        """Whether the run has a ``[gossip]`` table."""
        return self.gossip is not msgspec.UNSET

    @property
    def agrees_on_start(self) -> bool:
        """Whether the members agree on an initial model before round 0. Gossip compares its own."""
        return self.format.agrees_on_start and not (self.task.start_root or self.is_gossip)

    @property
    def is_serving(self) -> bool:
        """Whether ``serve`` is on."""
        return self.serve is True

    @property
    def rounds_per_ledger_round(self) -> int:
        """1, or all rounds in a gossip run, whose one ledgered round has the last one's number."""
        return self.training.rounds if self.is_gossip else 1

    @property
    def contributors(self) -> tuple[Member, ...]:
        """The members whose updates are aggregated."""
        return tuple(member for member in self.members if member.contributor)

    @property
    def validators(self) -> tuple[Member, ...]:
        """The members that vote in consensus."""
        return tuple(member for member in self.members if member.validator)

    @property
    def contributor_faults(self) -> FaultModel:
        """The fault model of the contributors, counted by head."""
        return FaultModel(len(self.contributors), self.f)

    @property
    def format(self) -> Format:
        """What this run's format version has."""
        return formats.of(self.version)

    @property
    def validator_faults(self) -> FaultModel:
        """The fault model of the validators, counted by voting power."""
        return FaultModel(sum(member.power for member in self.validators))

    @property
    def threshold(self) -> Threshold:
        """How many faulty members the run tolerates until its membership changes."""
        return Threshold.of((member.power for member in self.validators), self.contributor_faults)

    @property
    def m_min(self) -> int:
        """The fewest accepted updates with which a round counts."""
        return self.aggregation.m_min or self.contributor_faults.quorum

    @property
    def has_error_feedback(self) -> bool:
        """Whether a member adds what its codec left out to its next update.

        ``compact`` needs that only for audits, which must tell rounding from cheating.
        """
        codec = self.aggregation.codec
        return bool(self.audit) if codec == "compact" else codec != "float32"

    @property
    def payload_budget(self) -> int | None:
        """Bytes of payloads above which a member prunes old rounds, or None to keep all."""
        storage = Storage() if self.storage is msgspec.UNSET else self.storage
        keeps_all = storage.archive or not self.format.prunes_payloads
        return None if keeps_all else storage.payload_budget_bytes

    @property
    def audit_rounds(self) -> int:
        """The past rounds whose payloads audits need, whatever the budget."""
        return 0 if self.audit is msgspec.UNSET else self.audit.window

    @property
    def shares_metrics(self) -> bool:
        """Whether the members see each other's metrics."""
        return self.metrics is not msgspec.UNSET and self.metrics.shared

    @property
    def is_exact(self) -> bool:
        """Whether the task is trained in exact arithmetic."""
        return self.audit is not msgspec.UNSET and self.audit.exact

    @property
    def scoring(self) -> Credit | None:
        """The ``[credit]`` table, its defaults if there is only ``[stake]``, or else None."""
        if self.credit is not msgspec.UNSET:
            return self.credit
        return None if self.stake is msgspec.UNSET else Credit()

    def member(self, name: str) -> Member:
        """Return the member with this name.

        Raises:
            ConfigError: If there is none.
        """
        for member in self.members:
            if member.name == name:
                return member
        raise ConfigError(
            f"{name!r} is not a member of run {self.name!r}",
            code="unknown-member",
            where="run file",
            hint="ask the members to admit it: torchbft request run.toml, then torchbft admit",
        )

    def check(self) -> None:
        """Validate everything except the members' signatures on the run.

        Raises:
            ConfigError: If the settings are inconsistent.
            PreconditionError: If ``f`` is too large for the number of contributors.
        """
        names = [member.name for member in self.members]
        if not _SPACES_AND_JOINERS.sub("", self.name).isprintable():
            raise _invalid(f"name {self.name[:40]!r} has unprintable characters", code="run-name")
        sizes = len(names), len(self.contributors), len(self.validators)
        if error := roster_size_error(self.version, *sizes):
            raise ConfigError(
                error,
                where="run file",
                code="too-many-members",
                hint="members beyond 64 must use torchbft init --no-vote, in a run of version 2"
                " or later; several machines of one site can act as one member through DDP",
            )
        if names != sorted(set(names)):
            raise _invalid("member names must be distinct and sorted", code="member-order")
        identities = {member.identity for member in self.members}
        votings = {member.voting for member in self.members}
        if len(identities | votings) != 2 * len(names):
            raise _invalid("two members share a key", code="duplicate-key")
        self._check_addresses()
        self._check_assignment_size()
        if not self.contributors or not self.validators:
            raise _invalid(
                "a run needs at least one contributor and one validator", code="no-members"
            )
        if not self.format.is_known:
            raise ConfigError(
                f"run file version {self.version} is not supported;"
                f" this torchbft reads versions {RUN_FILE_VERSION} to {LATEST_VERSION}",
                code="unsupported-version",
                where="run file",
                hint="upgrade torchbft, or correct the version and let the members sign again",
            )
        for member in self.members:
            if self.parent and member.voting_certificate == INHERITED_CERTIFICATE:
                continue
            body = voting_body(member.name, bytes.fromhex(member.voting), epoch=0)
            certificate = bytes.fromhex(member.voting_certificate)
            if not verify(bytes.fromhex(member.identity), VOTING_DOMAIN, body, certificate):
                raise _invalid(
                    f"invalid voting_certificate of {member.name!r}", code="key-certificate"
                )
        _ = self.contributor_faults
        self.check_training()
        for feature in features():
            if feature.is_enabled(self):
                feature.check(self)
        if self.ledger.kind == "cometbft":
            self._check_connections()

    def _check_connections(self) -> None:
        """Check that each member has a unique CometBFT node id and port."""
        for member in self.members:
            if not member.ledger_id:
                raise _invalid(f"CometBFT needs a ledger_id for {member.name!r}", code="ledger-id")
            if not 0 < member.ledger_address[1] <= MAX_PORT:
                raise _invalid(
                    f"CometBFT needs a ledger_port for {member.name!r}", code="ledger-port"
                )
        if len({member.ledger_id for member in self.members}) < len(self.members):
            raise _invalid("two members share a ledger_id", code="ledger-id")
        listening = [member for member in self.members if not member.is_behind_nat]
        places = [(member.host, member.port) for member in listening]
        places += [member.ledger_address for member in listening]
        for host, port in places:
            if port and places.count((host, port)) > 1:
                raise _invalid(
                    f"{host}:{port} is used twice; set a ledger_port", code="ledger-port"
                )

    def check_training(self) -> None:
        """Check that the run's version has its settings, and that they work together."""
        training, outer, unset = self.training, self.outer, msgspec.UNSET
        for key, value, needed in (
            ("serve", self.serve, Format.has_serving_runs),
            ("[storage]", self.storage, Format.prunes_payloads),
            ("training.overlap", training.overlap, Format.has_overlap),
            ("training.adaptive_steps", training.adaptive_steps, Format.has_unequal_steps),
            ("training.short_rounds", training.short_rounds, Format.has_short_rounds),
            ("training.local", training.local, Format.has_local_tensors),
            ("training.cooldown", training.cooldown, Format.has_cooldown),
            ("timing.size_factor", self.timing.size_factor, Format.limits_sizes),
            ("transport.relays", self.transport.relays, Format.has_relay_servers),
            ("outer.adaptive", outer.adaptive, Format.has_adaptive_outer),
            ("outer.orthogonalize", outer.orthogonalize, Format.has_orthogonalized_outer),
            (
                "stake.silence_limit",
                self.stake and self.stake.silence_limit,
                Format.slashes_silence,
            ),
            ("[metrics]", self.metrics, Format.has_shared_metrics),
            ("stake.grants", self.stake and self.stake.grants, Format.has_grants),
            ("audit.generator", self.audit and self.audit.generator, Format.has_generator_pin),
            (
                "screening.trial_share",
                self.screening and self.screening.trial_share,
                Format.budgets_trials,
            ),
            (
                "screening.excluded",
                self.screening and self.screening.excluded,
                Format.inherits_exclusions,
            ),
            (
                "screening.excuse_dilution",
                self.screening and self.screening.excuse_dilution,
                Format.can_excuse_dilution,
            ),
        ):
            if value is not unset:  # an older release does not even read the key
                self.format.require(needed, key)
        check_conflicts(self)

    def _check_assignment_size(self) -> None:
        """Check that a round's sample assignment fits in the ledger state."""
        training, samples = self.training, self.data.samples
        share = training.inner_steps * training.accumulate * training.batch_size
        if share > MAX_SAMPLES or 0 < MAX_PASSES * samples < share:
            what = f"{share:,} samples per member and round is too many for {samples:,} samples"
            raise _invalid(what, code="too-many-samples")

    def _check_addresses(self) -> None:
        """Check that addresses are valid and distinct. In-process peers all have port 0."""
        parse_relay_urls(self.relays, "transport.relays")
        taken: dict[tuple[str, int], str] = {}
        for member in self.members:
            if re.match(HOST, member.host) is None:
                what = f"{member.name!r} has the invalid host {member.host[:60]!r}"
                raise _invalid(f"{what}; use an ASCII name or an IP address", code="invalid-host")
            other = taken.setdefault((member.host.lower(), member.port), member.name)
            if member.port and other != member.name:
                raise ConfigError(
                    f"{other!r} and {member.name!r} both have the address"
                    f" {member.host}:{member.port}",
                    where="run file",
                    code="duplicate-address",
                    hint="one of them must request again with another host or port: torchbft"
                    " init --name NAME --host HOST --port PORT, then torchbft request",
                )

    def countersigned_by(self) -> tuple[PeerId, ...]:
        """Return the sorted names of the members that validly signed this content."""
        keys = {member.name: bytes.fromhex(member.identity) for member in self.members}
        run_id = self.run_id
        return tuple(
            sorted(
                {
                    PeerId(item.member)
                    for item in self.signatures
                    if verify(
                        keys.get(item.member, b""),
                        SIGN_DOMAIN,
                        run_id,
                        bytes.fromhex(item.signature),
                    )
                }
            )
        )

    def check_signed(self) -> None:
        """Check that n − f members signed exactly this content.

        Raises:
            ConfigError: If fewer did.
        """
        need = FaultModel(len(self.members)).quorum
        signed = self.countersigned_by()
        if len(signed) < need:
            raise ConfigError(
                f"has {len(signed)} of the {need} required signatures"
                f" (signed by {', '.join(signed) or 'no one'})",
                code="not-signed",
                where=f"run file {self.name!r}",
                hint="if it was edited after signing, undo the edit to keep this run, as signing"
                " again starts a new one; otherwise each member signs (torchbft admit run.toml),"
                " and signed copies are merged (torchbft admit run.toml COPY)",
            )

    def signed(self, name: str, key: SigningKey) -> RunSpec:
        """Return a copy that member ``name`` has signed with its identity key."""
        mine = Countersignature(member=name, signature=key.sign(SIGN_DOMAIN, self.run_id).hex())
        others = tuple(item for item in self.signatures if item.member != name)
        ordered = tuple(sorted((*others, mine), key=lambda item: item.member))
        return msgspec.structs.replace(self, signatures=ordered)


def run_id_of(hashed_bytes: bytes) -> bytes:
    """Return the id of the run with these ``RunSpec.hashed_bytes``."""
    return sha256("run/id", hashed_bytes)


def roster_size_error(version: int, members: int, contributors: int, validators: int) -> str | None:
    """Return which limit on the size of a run these counts exceed, or None."""
    limits = (
        ("validators", validators, MAX_MEMBERS),
        ("contributors", contributors, MAX_CONTRIBUTORS),
        ("members", members, MAX_ROSTER if formats.of(version).has_large_rosters else MAX_MEMBERS),
    )
    for role, count, limit in limits:
        if count > limit:
            return f"a run may have at most {limit} {role}, got {count}"
    return None


def voting_body(name: str, voting: bytes, *, epoch: int) -> bytes:
    """Return the message that an identity key signs to certify a voting key for an epoch."""
    return wire.encode((name, voting, epoch))


def voted_body(run_id: bytes, name: str, voting: bytes) -> bytes:
    """Return the message that certifies a voting key added by vote, under ``VOTED_DOMAIN``.

    It includes the run id, so it cannot be replayed in another run. Keys in the run file use
    ``voting_body`` instead, because the run id depends on them.
    """
    return wire.encode((run_id, name, voting))


def connection_key(identity: SigningKey) -> SigningKey:
    """Derive the key with which a member's CometBFT authenticates to the others.

    Deriving it avoids another key file, and keeps the identity key out of the CometBFT process.
    """
    return SigningKey.derive(identity.seed(), CONNECTION_PURPOSE)


def connection_id(identity: SigningKey) -> str:
    """Return the CometBFT node id: the first 40 hex digits of the connection key's SHA-256."""
    return hashlib.sha256(connection_key(identity).public).hexdigest()[:40]


def new_member(name: str, identity: SigningKey, voting: SigningKey, **fields: Any) -> Member:
    """Create a member entry with a certified voting key. ``fields`` are other ``Member`` fields."""
    body = voting_body(name, voting.public, epoch=0)
    return Member(
        name=name,
        identity=identity.public.hex(),
        voting=voting.public.hex(),
        voting_certificate=identity.sign(VOTING_DOMAIN, body).hex(),
        ledger_id=connection_id(identity),
        **fields,
    )


def invalid_setting(what: str, remedy: str, *, code: str) -> ConfigError:
    """Return the error for a setting that the members must change and sign again."""
    return ConfigError(what, where="run file", hint=f"{remedy}, and sign again", code=code)


def _invalid(what: str, *, code: str) -> ConfigError:
    hint = "correct it and let the members sign it again"
    return ConfigError(what, where="run file", hint=hint, code=code)


def parse_run(text: str, *, where: str = "run file") -> RunSpec:
    """Parse and validate the text of a run file. Signatures are not checked.

    Args:
        text: The TOML text.
        where: The name of the source, for error messages.

    Raises:
        ConfigError: If a key or value is invalid.
    """
    try:
        run = decode_toml(text, RunSpec)
    except DecodeError as error:
        hint = "create one with: openssl rand -hex 32" if error.what.startswith("seed:") else ""
        hint = (
            hint or error.hint or "compare it with a new file: torchbft init other.toml --name NAME"
        )
        raise ConfigError(str(error), where=where, hint=hint, code="run-file-invalid") from None
    run.check()
    return _with_signed_title(run)


def _with_signed_title(run: RunSpec) -> RunSpec:
    """Spell the title's accents as the members signed them, or composed if nobody has signed."""
    forms = [msgspec.structs.replace(run, name=name) for name in unicode_forms(run.name)]
    if len(forms) == 1:
        return run
    forms.sort(key=lambda form: not unicodedata.is_normalized("NFC", form.name))
    return max(forms, key=lambda form: len(form.countersigned_by()))


def load_run(path: Path) -> RunSpec:
    """Read and validate a run file. Call ``RunSpec.check_signed`` to check its signatures.

    Raises:
        ConfigError: If the file is unreadable, too large or invalid.
    """
    return parse_run(read_run_text(path), where=str(path))


def read_run_text(path: Path) -> str:
    """Return the text of a run file. Raises ConfigError if it is unreadable or too large."""
    try:
        return read_text(path, MAX_RUN_FILE_BYTES)
    except DecodeError as error:
        if error.code == "file-too-large":
            raise ConfigError(error.what, where=str(path), code="oversized") from None
        hint = error.hint or wrong_directory_hint(path.parent)
        where = str(path)
        raise ConfigError(error.what, where=where, hint=hint, code="run-file-unreadable") from None


def dump_run(run: RunSpec) -> str:
    """Return the TOML text of a run, the inverse of ``parse_run``."""
    return dump_toml(run)
