"""The differences between the format versions of a run, each as a named flag.

Code asks ``run.format.has_marks``, and never compares a version with a number. A source rule
enforces that. Every flag is false before the version that introduces it, and true from then on.

To add a difference, add one ``Flag`` to ``Format`` and run ``make docs``, which generates the
tables in ``docs/protocol/wire-and-versioning.md`` from the flags.
"""

from __future__ import annotations

from functools import lru_cache
from typing import overload

from torchbft.primitives.errors import ConfigError

FIRST_VERSION = 1
LATEST_VERSION = 8

Wording = tuple[str, str, str]
"""A row of the manual, in Markdown: the subject, how it was before, and how it is now. A link's
target is relative to the repository."""


class Flag:
    """One difference between format versions. On a ``Format`` instance, it reads as a bool.

    Args:
        since: The first version that has it.
        rows: What the manual says about it.
    """

    def __init__(self, since: int, *rows: Wording) -> None:
        self.since = since
        self.rows = rows

    @overload
    def __get__(self, instance: Format, owner: type) -> bool: ...

    @overload
    def __get__(self, instance: object, owner: type) -> Flag: ...

    def __get__(self, instance: object, owner: type) -> Flag | bool:
        return instance.version >= self.since if isinstance(instance, Format) else self

    def __bool__(self) -> bool:
        raise TypeError("a Flag has no truth value; read it from a Format, such as run.format")


def _addition(since: int, subject: str) -> Flag:
    """Return the flag of something that earlier versions do not have at all."""
    return Flag(since, (subject, "no", "yes"))


class Format:
    """What one format version has. A run, a genesis and a layout each have theirs as ``format``.

    Example:
        >>> of(2).has_marks, of(3).has_marks, Format.has_marks.since
        (False, True, 3)
    """

    def __init__(self, version: int) -> None:
        self.version = version

    @property
    def is_known(self) -> bool:
        """Whether this release can read the version."""
        return FIRST_VERSION <= self.version <= LATEST_VERSION

    @property
    def is_latest(self) -> bool:
        """Whether new runs get the version."""
        return self.version == LATEST_VERSION

    def has(self, flag: Flag | None) -> bool:
        """Return the value of a flag that a table names. None stands for what every version has."""
        return flag is None or self.version >= flag.since

    def require(self, flag: Flag | None, setting: str) -> None:
        """Raise ConfigError if the version lacks the flag that a setting of the run file needs."""
        if flag is None or self.has(flag):
            return
        what = f"{setting} needs version = {flag.since} or later, got {self.version}"
        hint = f"remove it, or set version = {flag.since}, and let the members sign again"
        # Each code is a literal, because the reference of error codes is generated from those.
        if flag.since == 2:
            raise ConfigError(what, where="run file", hint=hint, code="needs-version-2")
        if flag.since == 3:
            raise ConfigError(what, where="run file", hint=hint, code="needs-version-3")
        if flag.since == 4:
            raise ConfigError(what, where="run file", hint=hint, code="needs-version-4")
        if flag.since == 5:
            raise ConfigError(what, where="run file", hint=hint, code="needs-version-5")
        if flag.since == 6:
            raise ConfigError(what, where="run file", hint=hint, code="needs-version-6")
        if flag.since == 7:
            raise ConfigError(what, where="run file", hint=hint, code="needs-version-7")
        raise ConfigError(what, where="run file", hint=hint, code="needs-version-8")

    def rounds_used(self, ended: int, counted: int) -> int:
        """Return how much of ``training.rounds`` is used up. Of the ended rounds, some counted."""
        return counted if self.repeats_void_rounds else ended

    # Version 2: tensors and storage

    has_partial_updates = Flag(
        2, ("An update contains", "every tensor", "the tensors that changed in the round")
    )
    omits_frozen_tensors = Flag(
        2,
        ("A checkpoint contains", "every tensor", "the tensors that differ from the initial model"),
    )
    stops_frozen_tensors = Flag(
        2, ("A tensor frozen during the run", "drifts with the outer momentum", "stays")
    )
    has_tensor_leaves = Flag(
        2,
        (
            "In the state root, a tensor's values, momentum and rule state",
            "are in separate leaves",
            "share one leaf",
        ),
    )
    prunes_payloads = Flag(
        2,
        (
            "Old payloads",
            "are kept",
            "are pruned under a [disk budget](docs/guides/sites.md#storage)",
        ),
    )
    has_start_checksum = _addition(2, "`task.start_checksum` shows whether a pin is out of date")
    allows_partial_models = _addition(2, "A member's model may be sharded, or have no weights")

    # Version 2: rounds and the ledger

    repeats_void_rounds = Flag(2, ("Void rounds use up `training.rounds`", "yes", "no"))
    has_abstentions = Flag(
        2, ("A member without an update", "is reported absent", "signs an abstention")
    )
    has_stop_votes = Flag(2, ("Votes to stop early", "have no effect", "n − f votes end the run"))
    compares_digests = _addition(2, "Members compare dataset and model digests")
    has_extensions = _addition(2, "The ledger stores the version, and the state of features")
    has_large_statements = Flag(2, ("A ledger statement has at most", "4 KiB", "4.5 KiB"))
    has_large_rosters = _addition(2, "Runs [above 64 members](docs/protocol/network.md#sizes)")
    has_relays = _addition(2, "Validators [relay payloads](docs/protocol/network.md#payloads)")

    # Version 2: features

    has_low_bit_codecs = _addition(
        2, "The [`mask` and `sparseloco` payload formats](docs/protocol/compression.md)"
    )
    has_gossip = _addition(2, "[Gossip](docs/protocol/gossip.md)")
    has_audits = _addition(2, "[Audits](docs/protocol/audits.md)")
    has_incentives = _addition(
        2, "[Credit and stake](docs/protocol/credit.md), and the [contract](docs/protocol/chain.md)"
    )
    has_rollouts = _addition(2, "[Rollouts](docs/protocol/rollouts.md)")
    has_unequal_steps = _addition(2, "Unequal steps")
    has_overlap = _addition(2, "Overlap")

    # Version 3: training

    has_adaptive_outer = Flag(
        3, ("The outer optimizer", "is fixed", "may be [adaptive](docs/protocol/outer-step.md)")
    )
    has_orthogonalized_outer = _addition(3, "`outer.orthogonalize`")
    has_round_statistics = _addition(3, "The state records the agreement and the members' norms")
    has_marks = Flag(
        3,
        (
            "A parameter without a gradient",
            "counts as frozen, or as zeros",
            "is [marked](docs/protocol/outer-step.md#marks), and can be moved by few members",
        ),
        ("A parameter that changes without a gradient", "takes the outer step", "is pooled"),
    )
    fits_singular_vectors = Flag(
        3, ("The vectors of spectral norm", "are pooled", "are fitted to the weights")
    )
    saves_optimizer_state = Flag(
        3,
        (
            "Kept optimizer state",
            "is lost in a restart",
            "is saved, and its copies of the weights follow the agreed model",
        ),
    )
    has_local_tensors = _addition(3, "[Local tensors](docs/guides/learning.md#local-tensors)")
    strips_checkpoint_wrappers = Flag(
        3, ("Tensor names include `_checkpoint_wrapped_module`", "yes", "no")
    )
    has_pinned_weights = _addition(
        3, "[Pinned weights](docs/guides/sharded-training.md#initial-weights) without a task"
    )
    limits_mask_parts = _addition(3, "The `mask` preset gives a short run fewer parts")
    has_light_members = _addition(3, "[Light members](docs/protocol/network.md#light-members)")

    # Version 3: who counts

    has_juries = Flag(
        3,
        (
            "Audits and batches are judged by",
            "the present members, with the present f",
            "their round's [jury](docs/protocol/round.md#members-and-thresholds)",
        ),
        ("A newcomer's proven fault", "lowers the rule's f", "does not"),
    )
    keeps_counted_contributors = Flag(
        3, ("A removal must leave enough", "contributors", "contributors that count")
    )

    # Version 3: audits

    has_short_transcripts = Flag(
        3, ("An audited round hashes every step", "always", "in the exact tier")
    )
    has_bisection = Flag(
        3,
        (
            "A dispute in the tolerance tier opens",
            "every state",
            "the states of a [bisection](docs/protocol/audits.md#bisection)",
        ),
    )
    has_bfloat16_carries = Flag(3, ("A carry is", "float32", "bfloat16"))
    has_carry_sketches = _addition(3, "A carry has a sketch in the tolerance tier")
    has_round_notes = _addition(3, "An opening has notes on its round")
    has_generator_pin = _addition(3, "`audit.generator` pins an accelerator's random numbers")
    has_loop_audits = _addition(3, "Audits of a plain loop")
    checks_overlapped_rounds = _addition(3, "Audits or credit with overlap")
    has_audit_marks = Flag(
        3,
        (
            "A member that stalls an audit",
            "stays in the aggregate while it sends bytes",
            "is [left out](docs/protocol/audits.md#timeouts)",
        ),
        (
            "An expired audit, or a false accusation",
            "has no effect",
            "leads to another audit, or to a rest for the accuser",
        ),
    )
    judges_silent_disputes = _addition(
        3, "An exact dispute without a carry gets a panel even if the member is silent"
    )
    pauses_probation = Flag(
        3, ("An update that is exempt from audits counts towards a probation", "yes", "no")
    )

    # Version 3: credit and stake

    slashes_silence = Flag(
        3,
        (
            "A member that stalls an exact audit",
            "keeps its stake",
            "[can be slashed](docs/protocol/audits.md#timeouts)",
        ),
    )
    pays_for_samples = Flag(
        3,
        (
            "With audits, pay follows",
            "credit",
            "mostly the samples trained, and a failed audit takes back the escrow",
        ),
    )
    scores_per_step = _addition(3, "With audits, an update of few steps is scored per step")
    has_grants = _addition(3, "[Grants](docs/protocol/credit.md#grants) and public tokens")
    freezes_convicted_funds = _addition(
        3, "A convicted member's funds are frozen until they are slashed"
    )
    limits_reporter_share = Flag(3, ("On a chain, `stake.reporter_percent` is at most", "50", "25"))
    limits_self_reports = Flag(
        3,
        (
            "On a chain, stake can be [recovered by a self-report](docs/protocol/chain.md#limits)",
            "by every depositor",
            "only by a present or former validator",
        ),
    )

    # Version 3: rollouts

    follows_model_settings = _addition(
        3, "Rollouts follow the [model's settings](docs/reference/rl.md#the-models-settings)"
    )
    has_margin_budget = _addition(3, "The sum of a rollout batch's margins is limited")

    # Version 4

    has_screening = _addition(4, "[Screening](docs/protocol/screening.md)")
    has_member_weights = _addition(
        4, "[Member weights](docs/protocol/outer-step.md#member-weights)"
    )
    has_shared_metrics = _addition(4, "[Shared metrics](docs/protocol/metrics.md)")
    has_parent = _addition(4, "A run may [continue another](docs/guides/continuing.md)")
    has_moves = _addition(4, "A member can [change its address](docs/protocol/round.md#moves)")
    has_replacements = _addition(
        4, "Members can [replace one of them](docs/protocol/round.md#replacements) by vote"
    )
    has_serving_runs = _addition(4, "`serve` marks a [run for serving](docs/guides/serving.md)")
    limits_inactive_jurors = Flag(
        4, ("The limit of f inactive members counts", "all contributors", "only the jury")
    )
    strips_privacy_wrappers = Flag(
        4, ("Tensor names include the prefix of Opacus's wrapper", "yes", "no")
    )
    refuses_loose_audits = Flag(
        4, ("16-bit weights whose steps an audit cannot bound", "a warning", "an error")
    )
    sketches_blocks = Flag(
        4, ("A carry's sketch has projections of", "each kind of tensor", "each block of values")
    )
    keeps_small_committees = Flag(
        4,
        (
            "A [committee](docs/protocol/network.md#the-committee) that becomes too small",
            "gives way to the jury",
            "stays. Votes that cause this are invalid",
        ),
    )
    retries_slashed_removals = Flag(
        4, ("A slashed validator whose removal is invalid", "stays", "leaves once it is valid")
    )
    checks_planned_members = Flag(
        4,
        ("An applicant seated in the round of a removal", "counts", "does not count"),
        ("With too few contributors, a change that keeps them", "is invalid", "is valid"),
    )
    bounds_rare_rows = Flag(
        4,
        (
            "In [rare rows](docs/protocol/outer-step.md#rare-rows), an update is clipped",
            "as a whole",
            "also row by row",
        ),
    )

    # Version 5

    checks_candidates = Flag(
        5,
        (
            "[Screening](docs/protocol/screening.md) has",
            "one tally in each round",
            "checks, trials and lasting exclusions",
        ),
        ("An update that screening leaves out counts against the rule's f", "no", "yes"),
        ("Stop votes wait for a trial of the last model", "no", "yes"),
    )
    has_compact_codec = _addition(5, "[The codec `compact`](docs/protocol/compression.md#compact)")
    has_relay_servers = _addition(5, "[Relays](docs/protocol/relays.md)")
    withdraws_stop_votes = _addition(5, "A vote to stop can be withdrawn")
    has_cooldown = _addition(5, "[A cooldown](docs/guides/learning.md#running-statistics)")
    changes_members_together = Flag(
        5,
        ("A round's membership changes are checked", "one at a time", "together"),
        ("A member that stake admits is a [guest](docs/protocol/round.md#guests)", "no", "yes"),
        ("A slash by the contract is a conviction", "no", "yes"),
        ("A run with stake can replace a member", "no", "yes"),
        ("A continued run follows its parent's last votes", "no", "yes"),
    )
    screens_gossip = _addition(5, "[Screening in gossip runs](docs/protocol/gossip.md#screening)")
    restarts_failed_carries = Flag(
        5, ("After a failed audit, a member's carry", "stays", "starts empty")
    )
    signs_configuration = _addition(
        5, "[A signed model configuration](docs/protocol/configuration.md)"
    )

    # Version 6

    budgets_trials = Flag(
        6,
        (
            "Without an alarm, [a trial](docs/protocol/screening.md#when-a-trial-is-due) is held",
            "in rounds 0, 1, 2, 4, 8…, in the last two, when an exclusion ends, and in one of 20"
            " others",
            "in the last round, and in rounds that are drawn within `screening.trial_share`",
        ),
    )
    can_excuse_dilution = _addition(
        6, "[`screening.excuse_dilution`](docs/protocol/screening.md#dilution)"
    )
    limits_lateness = Flag(
        6,
        (
            "A late member [is awaited](docs/protocol/waits.md)",
            "also for `timing.factor` times a phase's usual time, and a second per megabyte",
            "only within its share and its savings",
        ),
        ("An attempt that times out unsettled counts as screened", "yes", "no"),
        ("A guest fails in a void round", "if it answered in time", "if it delivered no update"),
    )
    keeps_exclusions = Flag(6, ("Screening's exclusions beyond f, when f falls", "end", "run on"))
    agrees_on_start = Flag(
        6,
        (
            "[Different initial models](docs/protocol/round.md#the-initial-model)",
            "halt the run after round 0, unless a quorum has the same",
            "are replaced or rejected before round 0",
        ),
    )
    marks_edits = Flag(
        6,
        (
            "A script's [edit of a trained parameter](docs/protocol/outer-step.md#marks)",
            "enters the outer momentum",
            "makes it a follower for that round",
        ),
    )
    signs_export_forms = Flag(
        6,
        (
            "[Signed for an export](docs/protocol/configuration.md#export-and-verification)",
            "the settings that decide the model's function, as its library spells them",
            "also the whole config files, the tensors' keys and the constants",
        ),
    )

    # Version 7

    bounds_tensors = _addition(
        7, "With private data, [bounds in each tensor](docs/protocol/outer-step.md#tensor-bounds)"
    )
    signs_library_versions = Flag(
        7,
        (
            "An [export](docs/protocol/configuration.md#export-and-verification) has its library's"
            " version signed",
            "no",
            "yes",
        ),
    )
    expects_returning_members = Flag(
        7,
        (
            "A member that returns [is expected](docs/protocol/round.md#expected-members) after",
            "two rounds, and twice as many after each absence",
            "one round, unless it has not counted since its last absence",
        ),
    )
    draws_from_jury = Flag(
        7,
        (
            "[The draw of a trial](docs/protocol/screening.md#when-a-trial-is-due) mixes",
            "all members' salts",
            "the jury's",
        ),
    )
    orders_start_choices = Flag(
        7,
        (
            "With f ≥ 1, [the initial model](docs/protocol/round.md#the-initial-model) is final",
            "once a quorum has announced its choice",
            "once the ledger has so many choices of it that one is honest",
        ),
    )
    limits_sizes = Flag(
        7,
        (
            "[An update](docs/protocol/waits.md#sizes) may be",
            "as large as the codec allows",
            "`timing.size_factor` times as large as the others",
        ),
    )
    inherits_exclusions = _addition(7, "[`screening.excluded`](docs/guides/continuing.md)")
    misses_absent_judges = Flag(
        7,
        ("A round counts as screened if absent members could have changed the result", "yes", "no"),
    )
    reports_undefined_metrics = Flag(
        7,
        (
            "[A metric that is NaN](docs/protocol/metrics.md#the-summary) at a site",
            "is not reported",
            "counts towards the sites that a summary needs",
        ),
    )
    keeps_group_norms = Flag(
        7,
        (
            "After [`mask`'s rescaling](docs/protocol/compression.md#aggregation), `norm_scaling`",
            "scales updates up and down",
            "only scales down",
        ),
    )

    # Version 8

    has_short_rounds = _addition(8, "[Short rounds](docs/protocol/waits.md#short-rounds)")
    exports_tokenizers = _addition(
        8, "An export has [the tokenizer](docs/protocol/configuration.md#export-and-verification)"
    )
    has_averages = Flag(
        8,
        (
            "[A moving average of the weights](docs/protocol/outer-step.md#moving-averages) is",
            "each member's own",
            "part of the agreed state",
        ),
    )
    has_track_record = _addition(
        8, "[A track record](docs/protocol/track-record.md) of each member"
    )
    announces_size_limit = Flag(
        8,
        (
            "[The limit on an update's size](docs/protocol/waits.md#sizes) follows",
            "the sizes of its own round",
            "also those of the round before, and a member sends what fits",
        ),
    )
    requires_judging = Flag(
        8,
        (
            "A script whose loss [cannot judge](docs/guides/screening.md"
            "#when-a-member-cannot-judge)",
            "a warning",
            "an error",
        ),
    )


@lru_cache(maxsize=16)  # bounded, because a version may come from an untrusted file
def of(version: int) -> Format:
    """Return the format of a version, which need not be one that this release knows."""
    return Format(version)
