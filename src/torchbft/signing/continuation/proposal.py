"""Make, check and describe a proposal for a continued run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from torchbft.features.screening.ledger.summary import renewed_terms
from torchbft.primitives.console import report_if_slow
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec, Task
from torchbft.primitives.user_code import user_code_errors
from torchbft.primitives.wording import plural
from torchbft.protocols.round.ledger.changes import describe_change
from torchbft.protocols.round.ledger.membership.succession import next_members
from torchbft.pytorch.joining.start_state import describe_architecture
from torchbft.pytorch.task import load_task, start_state
from torchbft.pytorch.weights_pin import pin_parent_state
from torchbft.runfile.continuation import child_of, final_members, roster_error, with_settings
from torchbft.runfile.new_run import MIN_COOLED_ROUNDS
from torchbft.runfile.runnable import check_runnable, run_warnings
from torchbft.signing.changes import changed_settings
from torchbft.signing.round_choice import RoundChoice
from torchbft.signing.task_pin import pin_task
from torchbft.tensors.state import AgreedState
from torchbft.verify.parent import checked_start
from torchbft.verify.signed_ledger import SignedLedger

_DERIVED = ("parent", "task.start_root", "task.start_checksum", "task.weights", "task.architecture")
"""The keys that follow from the chosen round, and are checked instead of shown."""
_LATE = ("members.", "screening.excluded")
"""The keys whose values come from the ledger, and not from the parent's run file."""


@dataclass(frozen=True)
class Proposal:
    """A run that has been checked against its parent's ledger, and the state it starts from."""

    run: RunSpec
    start: AgreedState


def propose(
    ledger: SignedLedger,
    directory: Path,
    choice: RoundChoice,
    settings: Sequence[str],
    task: str,
    abandoned: RunSpec | None = None,
) -> Proposal:
    """Derive a run from the parent. Equal arguments give the same one at every member.

    ``abandoned`` is an earlier continuation that the new run replaces. The new run gets another id,
    even with equal settings. By default it starts from the same round, which preserves a rollback.

    Raises:
        TorchbftError: The round is not available, or the settings are invalid.
    """
    parent = ledger.run
    with_settings(parent, [x for x in settings if not x.startswith(_LATE)])  # fail early
    if abandoned and abandoned.parent and not choice.is_given:
        choice = RoundChoice(abandoned.parent.round)
    checkpoint = choice.checkpoint(ledger)
    members = final_members(parent, ledger.state)
    run = child_of(parent, members, checkpoint.state.round - 1, checkpoint.state.root())
    if abandoned:
        run = replace(run, seed=sha256("run/continued-seed", abandoned.run_id).hex())
    if run.screening:
        excluded = _exclusions(run, ledger) or UNSET
        run = replace(run, screening=replace(run.screening, excluded=excluded))
    run = with_settings(run, settings)
    is_inherited = not any(setting.strip().startswith("training.cooldown") for setting in settings)
    if is_inherited and run.training.rounds < MIN_COOLED_ROUNDS:
        run = replace(run, training=replace(run.training, cooldown=UNSET))
    if task:
        run = _with_task(run, task, checkpoint.state)
    with report_if_slow("hashing the initial weights"):
        run, start = pin_parent_state(run, checkpoint.state, directory)
    try:
        check_runnable(run)
    except ConfigError as error:
        if error.code not in ("duplicate-address", "ledger-port"):
            raise
        # A member can move to any address, even to another's.
        hint = "correct the address with --set members.NAME.host=HOST, .port or .ledger_port"
        raise ConfigError(error.what, where=error.where, hint=hint, code=error.code) from None
    return Proposal(run, start)


def _exclusions(run: RunSpec, ledger: SignedLedger) -> dict[str, int]:
    """Return the terms of the run's members that its parent's screening has excluded."""
    terms = renewed_terms(ledger.state) if ledger.run.screening else {}
    names = [name for name in terms if any(x.name == name for x in run.contributors)]
    return {name: terms[name] for name in names[::-1][: run.contributor_faults.f]}


def _with_task(run: RunSpec, spec: str, state: AgreedState) -> RunSpec:
    """Pin a changed task, whose model must be that of the parent."""
    with report_if_slow("loading the task"), user_code_errors(spec):
        task = load_task(spec)
        pinned = pin_task(replace(run, parent=UNSET, task=Task()), spec, task)
        own = describe_architecture(start_state(task, pinned).layout)
    if own != (trained := describe_architecture(state.layout)):
        what = f"its model has {own}, but the parent's has {trained}"
        hint = "keep the architecture, or start a new run with torchbft init"
        raise ConfigError(what, where=spec, hint=hint, code="model-mismatch")
    return replace(pinned, parent=run.parent)


def check_offer(run: RunSpec, ledger: SignedLedger, directory: Path) -> Proposal:
    """Check another member's run against this member's own files. Raises TorchbftError."""
    check_runnable(run)
    # An offer in an older format could bring back a member that the last round voted out.
    if error := roster_error(run, final_members(ledger.run, ledger.state)):
        hint = "do not sign this run; create it again with torchbft continue"
        raise ConfigError(error, where="[parent]", hint=hint, code="bad-parent")
    with report_if_slow("checking the proposed initial weights"):
        return Proposal(run, checked_start(run, ledger, directory))


def describe(run: RunSpec, ledger: SignedLedger) -> str:
    """Return where a run starts, and every setting in which it differs from its parent.

    Members are compared with the ledger. Against the run file, an undone move would not show.
    """
    assert run.parent, "it continues the ledger's run"
    parent, link = ledger.run, run.parent
    members = final_members(parent, ledger.state)
    usual = child_of(parent, members, link.round, bytes.fromhex(link.root))
    changes = changed_settings(replace(parent, seed=usual.seed, members=members), run)
    altered = ", ".join(member.name for member in members if member not in parent.members)
    gone = sorted({member.name for member in parent.members} - {member.name for member in members})
    shown = [f"  {change}" for change in changes if not change.key.startswith(_DERIVED)]
    later = sum(number > link.round for number in ledger.rounds)
    start = (
        f"trains {run.training.rounds} more rounds from the model after round {link.round}"
        f" (signed root {link.root[:16]}…)"
    )
    if later:
        start += f", discarding {plural(later, 'later round')}"
    lines = [f"run {run.run_id.hex()}", start]
    lines += ["changed settings:", *shown] if shown else ["no setting changes"]
    if altered:
        lines.append(f"the ledger has changed the entries of {altered}, which carry over")
    if gone:
        lines.append(f"no longer members: {', '.join(gone)}")
    following = next_members(ledger.state)
    for change, reason in following.rejected:
        lines.append(f"not applied: {describe_change(change)}, since {reason}")
    if following.roster.guests.seated:
        lines.append("guests do not carry over, and can apply to the new run")
    fresh = "optimizers, schedulers and the outer momentum start anew"
    lines.append(f"{fresh}, and so do credit, stakes and pay" if run.scoring else fresh)
    warnings = (*ledger.model_warnings(link.round), *run_warnings(run))
    lines += [f"warning: {warning}" for warning in warnings]
    carried = (run.screening and run.screening.excluded) or {}
    terms = _exclusions(run, ledger)
    if names := ", ".join(name for name in terms if carried.get(name, 0) < terms[name]):
        lines.append(f"warning: screening has excluded {names}, and this run shortens or ends that")
    if names := ", ".join(name for name in carried if carried[name] > terms.get(name, 0)):
        lines.append(f"warning: this run excludes {names} for longer than screening has")
    return "\n".join(lines)
