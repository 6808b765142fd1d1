"""The run file of a new run. With the default codec, nothing here imports torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from torchbft.primitives import runspec
from torchbft.primitives.diversity import PRIVATE_RULE
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.incentives import default_tables
from torchbft.primitives.rl import Rl
from torchbft.primitives.runspec import Audit, Data, EngineName, Gossip, Member, Outer, RunSpec
from torchbft.primitives.screening import TRIAL_SHARE, Screening

DEFAULT_RULE = "norm_scaling+min_covariance"
"""The rule for shared data."""
AUTO_RULE = "auto"
DEFAULT_CODEC = "auto"
AUTO_CODECS = ("compact", "float32")
"""Those that it stands for. They need no preset, and work with any members."""
COOLDOWN = 0.1
MIN_COOLED_ROUNDS = 16
"""A shorter run would lose too much of its training to a cooldown."""
NEW_GOSSIP_RULE = "nearest"
"""It resists attacks better than ``clip``; see ``benchmarks/gossip.py``."""


@dataclass(frozen=True, kw_only=True)
class RunSettings:
    """What the creator of a run chooses.

    Attributes:
        rule: ``"auto"`` is ``PRIVATE_RULE`` for private data, and otherwise ``DEFAULT_RULE``.
        codec: ``"auto"`` is ``compact``, or ``float32`` where the exact values matter.
        kind: The consensus engine.
        screening: Add a ``[screening]`` table with its defaults. None adds it too.
        credit: Add a ``[credit]`` table with its defaults.
        stake: Add ``[credit]`` and ``[stake]``.
        public: Also admit anyone, on a grant if it has no stake.
        gossip: Makes it a gossip run.
        trust_all: Set f to 0.
        plain_outer: Apply each aggregate as it is, without outer momentum.
        outer: Replaces the outer optimizer that suits the codec.
        local: Patterns of the tensors that each member keeps to itself.
    """

    rounds: int = 40
    inner_steps: int = 20
    batch_size: int = 32
    accumulate: int = 1
    contribution: Literal["pseudo_gradient", "momentum", "gradient"] = "pseudo_gradient"
    rule: str = AUTO_RULE
    codec: str = DEFAULT_CODEC
    encrypt: bool = True
    kind: EngineName = "embedded"
    audit: Audit | UnsetType = UNSET
    screening: bool | None = None
    credit: bool = False
    stake: bool = False
    public: bool = False
    gossip: Gossip | None = None
    overlap: bool = False
    adaptive_steps: bool = False
    light_members: bool = False
    rl: Rl | UnsetType = UNSET
    local: tuple[str, ...] = ()
    trust_all: bool = False
    plain_outer: bool = False
    outer: Outer | None = None
    member_weights: dict[str, int] | UnsetType = UNSET
    share_metrics: bool = False

    def draft(self, name: str, seed: bytes, members: tuple[Member, ...], data: Data) -> RunSpec:
        """Return the run, with the presets of its topology and codec. It is not yet checked."""
        bits: Literal[4, 8] | UnsetType = UNSET
        if self.light_members:  # a mask's values are all of one size, and have only a bit or two
            bits = 4 if self.codec.partition(":")[0] == "mask" else 8
        is_private = data.mode == "private"
        cools = self.has_adaptive_outer and is_private and self.rounds >= MIN_COOLED_ROUNDS
        rule = self.rule
        if rule == AUTO_RULE:
            rule = PRIVATE_RULE if is_private else DEFAULT_RULE
        run = RunSpec(
            name=name,
            seed=seed.hex(),
            members=members,
            version=runspec.LATEST_VERSION,
            f=0 if self.trust_all else -1,
            data=data,
            training=runspec.Training(
                inner_steps=self.inner_steps,
                batch_size=self.batch_size,
                accumulate=self.accumulate,
                rounds=self.rounds,
                contribution=self.contribution,
                inner_state="keep",
                overlap=self.overlap or UNSET,
                adaptive_steps=self.adaptive_steps or UNSET,
                local=self.local or UNSET,
                cooldown=COOLDOWN if cools else UNSET,
                short_rounds=UNSET if self.audit or self.rl or self.gossip else True,
            ),
            outer=runspec.NEW_OUTER if self.contribution == "pseudo_gradient" else Outer(),
            aggregation=runspec.Aggregation(
                rule, self.codec_name, aggregate_bits=bits, member_weights=self.member_weights
            ),
            ledger=runspec.Ledger(kind=self.kind),
            timing=self._timing,
            transport=runspec.Transport(
                encrypt_payloads=self.encrypt, max_payload_bytes=runspec.NEW_MAX_PAYLOAD_BYTES
            ),
            storage=runspec.Storage(),
            audit=self.audit,
            rl=self.rl,
            screening=self._screening(is_private=is_private),
            metrics=runspec.Metrics() if self.share_metrics else UNSET,
            **default_tables(credit=self.credit, stake=self.stake, public=self.public),
        )
        if self.gossip or self.plain_outer:  # in gossip, local steps apply as they are
            run = replace(run, gossip=self.gossip or UNSET, outer=Outer(1.0, 0.0, nesterov=False))
        if self.codec_name not in AUTO_CODECS:
            run = _with_codec(run)
        return replace(run, outer=self.outer or run.outer)

    def _screening(self, *, is_private: bool) -> Screening | UnsetType:
        if self.screening is False:
            return UNSET
        return Screening(trial_share=TRIAL_SHARE, excuse_dilution=is_private or UNSET)

    @property
    def _timing(self) -> runspec.Timing:
        if self.gossip:  # its waits are for neighbours, and have no savings
            return runspec.Timing()
        return runspec.new_timing(is_adaptive=self.adaptive_steps)

    @property
    def has_adaptive_outer(self) -> bool:
        """True unless the run reproduces a published algorithm, such as FedAvg."""
        return self.contribution == "pseudo_gradient" and not (self.gossip or self.plain_outer)

    @property
    def codec_name(self) -> str:
        """The codec, or what ``auto`` stands for. With audits, ``compact`` needs a residual."""
        if self.codec != DEFAULT_CODEC:
            return self.codec
        return "compact" if self.has_adaptive_outer and not self.audit else "float32"


def serving_run(name: str, seed: str, members: tuple[Member, ...]) -> RunSpec:
    """Return an unsigned run for serving. Its other settings ask nothing of an operator."""
    version, data = runspec.LATEST_VERSION, Data(mode="private")
    return RunSpec(name=name, seed=seed, members=members, version=version, serve=True, data=data)


def _with_codec(run: RunSpec) -> RunSpec:
    from torchbft.tensors.compression import get_codec
    from torchbft.tensors.compression.mask import MaskCodec
    from torchbft.tensors.compression.presets import with_codec_preset

    if not run.is_gossip:
        run = with_codec_preset(run)
    try:
        codec = get_codec(run.aggregation.codec)
    except PreconditionError:  # reported when the run is checked
        return run
    rounds = run.training.rounds
    if isinstance(codec, MaskCodec) and codec.parts > rounds and not run.is_gossip:
        raise ConfigError(
            f"the mask has {codec.parts} parts and the run only {rounds} rounds, so some weights"
            " would never be trained",
            where="--codec",
            hint="omit parts, or use more rounds",
            code="conflicting-options",
        )
    return replace(run, aggregation=replace(run.aggregation, codec=codec.name))


def needs_rl_error(option: str) -> ConfigError:
    """Return the error for an option of reinforcement learning in another kind of run."""
    hint = "omit it, or use a torchbft.rl.Task, such as the built-in task rl"
    what = "applies only to reinforcement learning"
    return ConfigError(what, code="conflicting-options", where=option, hint=hint)
