"""Check that a run file can be run. Everything that signs or starts a run calls this.

``load_run`` checks only that a file is well-formed, so that a draft can be completed and a stored
run always opens. With the default rule and codec, nothing here imports torch.
"""

from __future__ import annotations

import math
import re

import msgspec

from torchbft.net.ports import is_loopback, is_wildcard
from torchbft.primitives import wire
from torchbft.primitives.digests import sha256
from torchbft.primitives.diversity import DEFAULT_RULES, PRIVATE_RULE
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.features import check_conflicts, features
from torchbft.primitives.formats import Format
from torchbft.primitives.incentives import Stake
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import Aggregation, RunSpec, dump_run, parse_run
from torchbft.runfile.builtin_tasks import names
from torchbft.runfile.weaknesses import known_weaknesses
from torchbft.runfile.weight_advice import weight_warnings

NEEDS_MORE_MEMBERS = (
    "m-min-too-large",
    "rule-precondition",
    "graph-needs-members",
    "graph-too-weak",
)
"""Codes of the errors that admitting more members can fix."""
FLOAT32_MAX = 3.4e38
SMALL_PAYLOAD_BYTES = 4096
"""A payload limit below this may not even fit the header."""
DEFAULT_RULE_MEMBERS = 15
"""The most contributors for which the default rule's bound is proven."""
LARGE_RUN_RULE = "arc+nnm+trimmed_mean"
"""The rule for larger runs. Its bound holds for any number of contributors."""


def check_runnable(run: RunSpec) -> None:
    """Check every setting that would keep the run from starting. Signatures are not checked.

    Raises:
        ConfigError: A setting is invalid, or does not fit the others or the members.
        PreconditionError: ``f`` is too large for the number of contributors.
    """
    check_readable(run)
    _check_settings(run)
    check_conflicts(run, is_draft=False)
    _check_audit_pins(run)
    _check_pins(run)
    _check_addresses(run)
    _check_pipeline(run)
    for feature in features():
        if feature.is_enabled(run):
            feature.check_start(run)
    faults = run.contributor_faults
    if run.m_min > faults.quorum:
        raise ConfigError(
            f"must be at most n - f = {faults.quorum} with {faults.n} contributors and"
            f" f = {faults.f}, got {run.m_min}",
            code="m-min-too-large",
            where="aggregation.m_min",
            hint="lower it, set it to 0 for n - f, or admit more members",
        )


def serve_command(path: object = "run.toml") -> str:
    """Return the command that starts an operator of a run for serving."""
    return f"torchbft serve MODEL --run {shell_path(str(path))}"


def check_trains(run: RunSpec) -> None:
    """Raise ConfigError if the run is for serving."""
    if run.is_serving:
        what = f"run {run.name!r} is for serving, and trains nothing"
        hint = f"run {serve_command()} to start this member, and press Ctrl-C there to stop it"
        raise ConfigError(what, code="serving-run", hint=hint)


def check_changeable(run: RunSpec) -> None:
    """Raise ConfigError if the run has no ledger on which its members could change."""
    hint = "start a new run with the new members"
    if run.is_gossip:
        what = "the members of a gossip run are fixed"
        raise ConfigError(what, code="gossip-unsupported", hint=hint)
    if run.is_serving:
        what = "the members of a run for serving are fixed"
        raise ConfigError(what, code="serving-run", hint=hint)


def check_readable(run: RunSpec) -> None:
    """Check that ``load_run`` would read the run back, as constructors do not check ranges."""
    run.check()
    parse_run(dump_run(run))


def _check_settings(run: RunSpec) -> None:
    training, ledger = run.training, run.ledger
    if training.contribution != "pseudo_gradient" and training.inner_steps != 1:
        raise ConfigError(
            f"must be 1 with contribution {training.contribution!r}, got {training.inner_steps}",
            code="contribution-needs-one-step",
            where="training.inner_steps",
            hint='set it to 1, or use contribution = "pseudo_gradient"',
        )
    if ledger.kind == "embedded" and ledger.proposal_wait >= ledger.view_timeout:
        raise ConfigError(
            f"must be less than view_timeout ({ledger.view_timeout}), got {ledger.proposal_wait}",
            code="proposal-wait-too-long",
            where="ledger.proposal_wait",
            hint="lower it or raise view_timeout, so that a leader proposes before it is replaced",
        )
    for key, value, limit in (
        ("outer.learning_rate", run.outer.learning_rate, FLOAT32_MAX),
        ("timing.factor", run.timing.factor, math.inf),
    ):
        if value >= limit:
            what, hint = f"must be finite, got {value}", "choose a smaller value"
            raise ConfigError(what, code="setting-not-finite", where=key, hint=hint)


def _check_audit_pins(run: RunSpec) -> None:
    if run.audit is msgspec.UNSET:
        return
    if not run.task.digest:
        run.format.require(Format.has_loop_audits, "[audit] without a task")
    elif not run.data.digest or (run.audit.exact and not run.audit.exact_version):
        raise ConfigError(
            "audits need it to be pinned, so that every member replays alike",
            code="audit-not-pinned",
            where="audit.exact_version" if run.data.digest else "data.digest",
            hint=repin_command(run),
        )


def _check_pins(run: RunSpec) -> None:
    digests = {"task.digest": run.task.digest, "task.start_root": run.task.start_root}
    if run.data.mode == "assigned":
        digests["data.digest"] = run.data.digest
    for key, digest in digests.items():
        if not re.fullmatch(r"([0-9a-f]{64})?", digest):
            raise ConfigError(
                f"must be empty or 64 lowercase hex digits, got {digest[:80]!r}",
                code="invalid-digest",
                where=key,
                hint=f"restore it, or compute it again: {repin_command(run)}",
            )
    if has_stale_start_root(run):
        raise stale_start_root_error(run)
    if run.data.mode == "assigned" and not run.data.samples:
        raise ConfigError(
            'must be at least 1 with mode = "assigned", got 0',
            code="no-samples",
            where="data.samples",
            hint='set it to the size of the shared dataset, or set mode = "private", and run'
            " torchbft admit; or let torchbft admit --task file.py:Class fill it in",
        )


def _check_addresses(run: RunSpec) -> None:
    """Both ends of a link dial, so a link fails only if neither has an address."""
    hidden = [member for member in run.validators if not (member.host and member.port)]
    powers = sorted(member.power for member in hidden)
    if sum(powers[:-1]) > run.validator_faults.f and not run.relays:
        raise ConfigError(
            f"{', '.join(member.name for member in hidden)} have no host or port 0, so no quorum"
            " can connect",
            code="no-address",
            where="members",
            hint="give each member the host and port at which the others reach it, or create"
            " the run with --relay",
        )


def _check_pipeline(run: RunSpec) -> None:
    limit = run.transport.max_payload_bytes
    unweighted = msgspec.structs.replace(run.aggregation, member_weights=msgspec.UNSET)
    if run.format.has_compact_codec and unweighted.codec == "compact":
        unweighted = msgspec.structs.replace(unweighted, codec="float32")
    if unweighted.rule == PRIVATE_RULE:
        unweighted = msgspec.structs.replace(unweighted, rule=Aggregation().rule)
    if unweighted == Aggregation() and limit >= SMALL_PAYLOAD_BYTES:
        return  # works with any members
    from torchbft.tensors.pipeline import UpdatePipeline

    codec = UpdatePipeline.from_run(run).codec
    if limit < SMALL_PAYLOAD_BYTES:
        from torchbft.tensors.layout import StateLayout, TensorSpec

        smallest = StateLayout((TensorSpec("weight", (1,), "float32", "parameter"),))
        check_payload_size(run, codec.payload_bytes(smallest))


def check_payload_size(run: RunSpec, size: int) -> None:
    """Raise ConfigError if the run does not allow updates of ``size`` bytes."""
    if size > run.transport.max_payload_bytes:
        raise ConfigError(
            f"must be at least {size:,} for the codec {run.aggregation.codec}, got"
            f" {run.transport.max_payload_bytes:,}",
            code="update-too-large",
            where="transport.max_payload_bytes",
            hint="raise it, or choose a smaller codec",
        )


def start_checksum(run: RunSpec) -> str:
    """Return a digest of ``task.start_root`` and of all the settings that it depends on.

    Building the model again cannot tell a stale root from one of another CPU type. This digest
    can, and needs no task file.

    Raises:
        ConfigError: The rule is unknown.
    """
    rule_state: tuple[str, ...] = ()
    if run.aggregation.rule not in DEFAULT_RULES:
        from torchbft.tensors import aggregation

        try:
            rule_state = tuple(sorted(aggregation.get(run.aggregation.rule).init(0)))
        except PreconditionError as error:
            where = "aggregation.rule"
            raise ConfigError(error.what, code=error.code, where=where, hint=error.hint) from None
    seed = "" if run.task.weights else run.seed  # which draws a task's weights
    inputs = (seed, run.version, rule_state, run.task.digest, run.task.start_root)
    optional = ["exact"] * run.is_exact + [f"local/{x}" for x in run.training.local_patterns]
    return sha256("run/start", wire.encode((*inputs, *optional))).hex()


def has_stale_start_root(run: RunSpec) -> bool:
    """Return whether ``task.start_checksum`` proves that the start root is out of date."""
    pinned = run.task.start_checksum
    return bool(run.task.start_root) and pinned not in (msgspec.UNSET, start_checksum(run))


def stale_start_root_error(run: RunSpec) -> ConfigError:
    """Return the error for a start root that no member's initial model can have."""
    if run.task.weights:
        return ConfigError(
            "is out of date: the version, rule or local tensors have changed since",
            code="stale-start-root",
            where="task.start_root",
            hint="undo that change, or create the run again with torchbft init --weights",
        )
    return ConfigError(
        "is out of date: the seed, version, rule, task or audit.exact has changed since",
        code="stale-start-root",
        where="task.start_root",
        hint=f"one member runs {repin_command(run)}, and the others sign the result",
    )


def builtin_task(run: RunSpec) -> str:
    """Return the name of the run's task if it is built in, or else ``""``.

    The user must name any other task. A run file comes from other people, so it must not be able
    to choose which local file is executed.
    """
    return run.task.name if run.task.name.replace("-", "_") in names() else ""


def task_class(run: RunSpec) -> str:
    """Return the task's class for a suggested command, or a placeholder if it is no identifier."""
    name = run.task.name.rpartition(":")[2]
    return name if name.isidentifier() else "Class"


def repin_command(run: RunSpec) -> str:
    """Return the command that computes the run's task digests again."""
    option = "" if builtin_task(run) else f" --task file.py:{task_class(run)}"
    return f"torchbft admit run.toml --repin{option}"


def with_large_run_rule(run: RunSpec, members: int) -> RunSpec:
    """Replace a default rule if it has no proven bound for so many members."""
    has_default = run.aggregation.rule in DEFAULT_RULES and not run.is_gossip
    if members <= DEFAULT_RULE_MEMBERS or not has_default:
        return run
    aggregation = msgspec.structs.replace(run.aggregation, rule=LARGE_RUN_RULE)
    return msgspec.structs.replace(run, aggregation=aggregation)


def run_warnings(run: RunSpec) -> list[str]:
    """Return the settings that allow the run to start, but are probably mistakes or are weak."""
    warnings, count = [], len(run.contributors)
    members = [m for m in run.members if m.validator or not m.is_behind_nat]
    local = [m.name for m in members if is_loopback(m.host) or is_wildcard(m.host)]
    if len(local) == len(members):
        local = []
    hidden = [m.name for m in members if m.name in local or not (m.host and m.port)]
    if hidden and len(run.members) > 1 and not run.relays:
        warnings.append(
            f"other machines cannot dial {', '.join(hidden)}: the host is local or empty, or the"
            " port is 0; request again after torchbft init --name NAME --host HOST --port PORT"
        )
    if run.is_serving:
        if 1 < len(run.members) < 4:
            warnings.append(
                "with fewer than four operators, one signature makes a receipt, which proves"
                " nothing"
            )
        return warnings
    if run.rl is not msgspec.UNSET and all(m.rollouts is False for m in run.members):
        warnings.append(
            "no member generates rollouts, so the run would wait forever; before it starts, add a"
            " member with --role worker, or remove rollouts = false from one"
        )
    if count > DEFAULT_RULE_MEMBERS and run.aggregation.rule == Aggregation().rule:
        warnings.append(
            f"the rule {run.aggregation.rule} has no proven bound above {DEFAULT_RULE_MEMBERS}"
            f' contributors, and this run has {count}; set rule = "{LARGE_RUN_RULE}" under'
            " [aggregation] and sign again"
        )
    if (threshold := run.threshold).contributor_f and not threshold.validator_f:
        warnings.append(
            f"consensus tolerates 0 of {threshold.validators} validators, so a single crash can"
            " stop the run; tolerating one takes four validators with equal votes, and a member"
            " behind NAT or with --no-vote is not a validator"
        )
    if run.stake and is_open_to_stake(run) and not _can_fund_a_seat(run.stake):
        warnings.append(
            f'admission is "stake", but nobody has the {run.stake.minimum:,} free units for a seat,'
            f" and rewards are locked for {run.stake.unbonding_rounds} rounds; before the run"
            " starts, give a newcomer or a sponsor that much under [stake.balances]"
        )
    return warnings + weight_warnings(run) + known_weaknesses(run)


def _can_fund_a_seat(stake: Stake) -> bool:
    """Return whether a newcomer's stake has any source when the run starts."""
    is_funded = any(units >= stake.minimum for units in stake.balances.values())
    return stake.on_chain or bool(stake.grants) or is_funded


def is_open_to_stake(run: RunSpec) -> bool:
    """Return whether a contributor gets a seat by stake, without a vote."""
    return isinstance(run.stake, Stake) and run.stake.admission == "stake"


def stake_seat_hint(run: RunSpec, path: str = "run.toml") -> str:
    """Return how a newcomer gets a seat by stake, or ``""`` if the run admits only by vote."""
    if not (run.stake and is_open_to_stake(run)):
        return ""
    if run.stake.on_chain:
        return "a contributor needs no vote, only stake: torchbft chain deposit"
    if run.stake.grants:
        return "a contributor needs no vote, only the token from torchbft invite --public"
    return (
        f"a contributor needs no vote, only stake: torchbft stake {path} apply, and any one member"
        " relays the application"
    )
