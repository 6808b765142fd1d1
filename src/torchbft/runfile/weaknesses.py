"""The guarantees that a run lacks because its run file has an older version.

The ledger's rules are part of a run's signed history, so a fix to them applies only to new runs.
"""

from __future__ import annotations

from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec
from torchbft.runfile.new_run import NEW_GOSSIP_RULE


def known_weaknesses(run: RunSpec) -> list[str]:
    """Return a sentence for each weakness that applies to a run's version and settings."""
    stake = run.stake or None
    # The flag that fixes it, whether the run's settings expose it, and what it is.
    weaknesses = (
        (
            Format.has_juries,
            stake and stake.admission == "stake",
            "a newcomer admitted by stake can lower the f of the aggregation rule during its"
            " probation, so that one attacker can set the model",
        ),
        (
            Format.has_juries,
            run.audit,
            "f members can make an honest one fail an audit during which an admission raises f",
        ),
        (
            Format.has_audit_marks,
            run.audit,
            "a cheater can avoid audits, or stay in the aggregate by stalling one",
        ),
        (Format.has_audit_marks, run.audit, "false accusations cost nothing"),
        (
            Format.slashes_silence,
            stake and run.is_exact,
            "a cheater that does not answer an exact audit keeps its stake, or part of it",
        ),
        (
            Format.has_juries,
            run.rl,
            "one learner's rejections can suspend honest workers once a removal lowers f",
        ),
        (
            Format.keeps_small_committees,
            run.aggregation.aggregate_bits and (run.audit or run.scoring),
            "a change of validators, or a conviction, can let light members frame an honest one",
        ),
        (
            Format.limits_self_reports,
            stake and stake.on_chain,
            "the contract lets a convicted member report itself, and so recover part of its stake",
        ),
        (
            Format.retries_slashed_removals,
            stake and stake.on_chain,
            "a validator that the contract slashes keeps its seat if the run cannot spare it then",
        ),
        (
            Format.checks_planned_members,
            stake and stake.admission == "stake",
            "an applicant can stand in for a contributor that leaves in the same round, which can"
            " lower f or stall the run",
        ),
        (
            Format.checks_candidates,
            run.screening,
            "screening forgets harmful members, and cannot drop an update while f are missing",
        ),
        (
            Format.screens_gossip,
            run.is_gossip,
            "gossip members do not screen their neighbours, so one attacker can ruin the model",
        ),
        (
            Format.restarts_failed_carries,
            run.audit,
            "a member that fails an audit keeps its forged optimizer state",
        ),
        (
            Format.changes_members_together,
            stake and stake.admission == "stake",
            "newcomers that go away still count as members, and can stall the run",
        ),
    )
    found = (what for fix, applies, what in weaknesses if applies and not run.format.has(fix))
    return [
        f"this run has version {run.version}, in which {what}; {upgrade_advice(run)}"
        for what in found
    ]


def missing_additions(run: RunSpec) -> list[str]:
    """Return the main things that a run cannot use because of its version."""
    additions = (
        (Format.has_stop_votes, "votes to stop"),
        (Format.has_adaptive_outer, "the adaptive outer step"),
        (Format.has_screening, "screening"),
        (Format.has_replacements, "replacing or moving a member"),
        (Format.has_compact_codec, "the codec compact"),
        (Format.has_relay_servers, "relays"),
        (Format.signs_configuration, "a signed model configuration"),
        (Format.budgets_trials, "a budget for screening's trials"),
    )
    return [name for flag, name in additions if not run.format.has(flag)]


def upgrade_settings(run: RunSpec) -> list[str]:
    """Return the defences that a continuation must set, since it keeps its parent's settings."""
    if run.is_gossip and not run.format.screens_gossip:
        return ["screening={}", f"gossip.rule={NEW_GOSSIP_RULE}"]
    return [] if run.format.has_screening else ["screening={}"]


def upgrade_advice(run: RunSpec) -> str:
    """Return how a run's model gets to the latest version."""
    options = "".join(f" --set {setting}" for setting in upgrade_settings(run))
    return (
        f"once it has ended, torchbft continue --rounds {run.training.rounds}{options} moves its"
        f" model to a run of version {LATEST_VERSION} with the same codec; the other members sign"
        " that with torchbft continue"
    )
