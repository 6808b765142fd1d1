"""``torchbft init``: create a member's keys, and a run file if there is none."""

from __future__ import annotations

import dataclasses
import secrets
import unicodedata
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from msgspec import UNSET
from msgspec.structs import replace

from torchbft.cli.forecast import size_from_directory, size_from_options, size_from_task
from torchbft.cli.options import TASK_CHOICES, Json, LocalPatterns, Role, RunFile
from torchbft.cli.output import print_result
from torchbft.cli.planning import (
    InnerOptimizer,
    JobOptions,
    Link,
    Parameters,
    Steps,
    StepTime,
    Trainable,
    needs_steps_error,
)
from torchbft.cli.quantities import parse_bytes
from torchbft.cli.run_options import RunOptions, given_options, with_run_options
from torchbft.net.ports import is_loopback
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.features import check_conflicts
from torchbft.primitives.ids import parse_peer_id
from torchbft.primitives.printable import shell_path
from torchbft.primitives.relay_url import parse_relay_urls, relay_address
from torchbft.primitives.runspec import (
    MAX_CONTRIBUTORS,
    Data,
    Member,
    RunSpec,
    Storage,
    dump_run,
    load_run,
    new_member,
)
from torchbft.primitives.user_code import user_code_errors
from torchbft.report.resources import Forecast, forecast
from torchbft.runfile.new_run import RunSettings, serving_run
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.runfile.planner.timing import TYPICAL_LINK, TYPICAL_MEMBERS
from torchbft.runfile.runnable import (
    LARGE_RUN_RULE,
    check_readable,
    serve_command,
    stake_seat_hint,
    with_large_run_rule,
)
from torchbft.signing.changes import print_new_warnings, record_signed
from torchbft.signing.engines import parse_engine
from torchbft.signing.member_entry import DEFAULT_PORT, check_dialable, check_role, role_fields
from torchbft.signing.member_files import DEFAULT_RUN_FILE, to_toml, write_atomic
from torchbft.signing.task_pin import draft_error, pin_task
from torchbft.storage.peer_keys import WEIGHTS_FILE, PeerKeys

if TYPE_CHECKING:
    from torchbft.pytorch.task import Task
    from torchbft.tensors.state import AgreedState

RUN_OPTIONS = (
    *("title", "task", "private", "samples", "ledger", "disk_budget", "archive", "members"),
    *("local", "weights", "weights_dtype", "serve", "relay", *dataclasses.asdict(RunOptions())),
    *("steps", "parameters", "trainable", "step_time", "optimizer", "link"),
)
"""Options that configure a new run, as opposed to this member."""
_ADDRESS_OPTIONS = ("host", "port", "ledger_port")


@with_run_options
def init(
    context: typer.Context,
    *,
    name: Annotated[str, typer.Option(help="This member's name: a-z, 0-9 and '-'.")],
    run_file: RunFile = DEFAULT_RUN_FILE,
    host: Annotated[
        str, typer.Option(help="Address at which other members reach this one.")
    ] = "127.0.0.1",
    port: Annotated[
        int, typer.Option(help="TCP port of this member's node.", min=1, max=65_535)
    ] = DEFAULT_PORT,
    title: Annotated[str, typer.Option(help="Name of the new run.")] = "run",
    task: Annotated[
        str, typer.Option(help=f"Pin the code, data and initial model of a task: {TASK_CHOICES}.")
    ] = "",
    private: Annotated[
        bool, typer.Option("--private", help="Each member trains on its own private data.")
    ] = False,
    samples: Annotated[
        int, typer.Option(help="Size of the shared dataset, for a loop without --task.", min=0)
    ] = 0,
    options: RunOptions,
    ledger: Annotated[
        str,
        typer.Option(
            help="Consensus engine: embedded (the built-in PBFT) or cometbft. Default: embedded"
            " if --host is a loopback address, otherwise cometbft."
        ),
    ] = "",
    ledger_port: Annotated[
        int, typer.Option(help="CometBFT's P2P port; 0 means --port + 1.", min=0, max=65_535)
    ] = 0,
    vote: Annotated[
        bool, typer.Option(help="Be a validator. With --no-vote, only contribute updates.")
    ] = True,
    as_json: Json = False,
    disk_budget: Annotated[
        str,
        typer.Option(
            metavar="SIZE",
            help="Disk space for each member's stored updates, such as 20GB. Older rounds are"
            " pruned. Default: 4GiB.",
        ),
    ] = "",
    archive: Annotated[
        bool, typer.Option("--archive", help="Keep all updates, so verify can replay every round.")
    ] = False,
    behind_nat: Annotated[
        bool,
        typer.Option(
            "--behind-nat",
            help="Open no port, and only dial out. Without relays, it implies --no-vote.",
        ),
    ] = False,
    members: Annotated[
        int,
        typer.Option(
            help=f"Expected number of contributors; a plan assumes {TYPICAL_MEMBERS}. Above 15, the"
            f" default rule is {LARGE_RUN_RULE}.",
            show_default=False,
            min=1,
            max=MAX_CONTRIBUTORS,
        ),
    ] = 1,
    role: Role = None,
    local: LocalPatterns = None,
    weights: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="Pin the initial weights: a safetensors file or a transformers model directory."
            " The other members fetch them, so they can join with a model on the meta device.",
        ),
    ] = None,
    weights_dtype: Annotated[
        str, typer.Option(help="The members' parameter dtype, if it is not that of --weights.")
    ] = "",
    serve: Annotated[
        bool, typer.Option("--serve", help="Create a run for torchbft serve, which trains nothing.")
    ] = False,
    relay: Annotated[
        list[str] | None,
        typer.Option(
            metavar="URL",
            help="A torchbft relay, through which members without a --host take part and vote."
            " Repeat the option for a spare one.",
        ),
    ] = None,
    steps: Steps = "",
    parameters: Parameters = "",
    trainable: Trainable = "",
    step_time: StepTime = None,
    optimizer: InnerOptimizer = "",
    link: Link = TYPICAL_LINK,
) -> None:
    """Create this member's keys, and a run file if there is none.

    Keys are stored in peers/NAME/ next to the run file, readable only by you. Existing keys are
    reused. A new run file has this member as its only member; you can edit its other settings
    (learning rates, timeouts, f) and then sign it again with torchbft admit. If the run file
    already exists, continue with torchbft request to join it. A run that cannot start yet, because
    it lacks --samples or its rule needs more members, is written unsigned.

    With --steps, the run is planned to reach a given loss soonest. State the model's size, the time
    of a step and the link too, and it also forecasts the speed-up over one machine.

    Example: torchbft init --name a --private --steps 20000 --parameters 124M --step-time 0.3
    """
    parse_peer_id(name)
    if host:
        check_dialable(host)
    relays = parse_relay_urls(relay or (), "--relay")
    is_local = all(map(is_loopback, (host, *(relay_address(url)[0] for url in relays))))
    engine = parse_engine(ledger or ("embedded" if is_local else "cometbft"))
    storage = _storage_settings(disk_budget, archive)
    existing = load_run(run_file) if run_file.exists() else None
    fields = _network_fields(context, existing) | dict(role_fields(role))
    trial = PeerKeys.generate()  # so that nothing is written before all options are checked
    member = new_member(name, trial.identity, trial.voting, **fields)
    title = unicodedata.normalize("NFC", title)
    plan = needs = None
    if (run := existing) is not None:
        _reject_run_options(context, run, str(run_file))
        _check_entry(run, member)
    elif serve:
        _reject_training_options(context)
        run, start, is_runnable = serving_run(title, secrets.token_hex(32), (member,)), None, True
        check_readable(run)
    else:
        settings = RunSettings(kind=engine, local=tuple(local or ()), **options.settings())
        settings, plan, loaded = _planned(context, settings)
        mode = Data(mode="private") if private else Data(samples=samples)
        run = settings.draft(title, secrets.token_bytes(32), (member,), mode)
        if not given_options(context, ["rule"]):
            run = with_large_run_rule(run, members)
        run = replace(run, transport=replace(run.transport, relays=relays or UNSET))
        run, start = _with_weights(replace(run, storage=storage), context, run_file.parent)
        run, is_runnable = _complete_run(run, task, loaded)
    check_role(run, member)
    directory = run_file.parent / "peers" / name
    keys = PeerKeys.create(directory)
    member = new_member(name, keys.identity, keys.voting, **fields)
    write_atomic(directory / "member.toml", to_toml(member))
    if existing is None:
        if start is not None:
            start.save(directory / WEIGHTS_FILE)
        run = replace(run, members=(member,))
        run = run.signed(name, keys.identity) if is_runnable else run
        write_atomic(run_file, dump_run(run))
        if is_runnable:
            record_signed(directory, run)
        for line in plan.lines() if plan else ():
            print_status(line)
        if (needs := _forecast(context, run, directory)) is not None:
            print_status(str(needs))
        _print_new_run(run, run_file, is_engine_chosen=bool(ledger))
    else:
        _print_how_to_join(run, run_file)
    data = {
        "name": name,
        "identity": member.identity,
        "keys": str(directory),
        "run_file": str(run_file),
        "run_id": run.run_id.hex(),
        "created_run": existing is None,
        "ledger": run.ledger.kind,
        "serve": run.is_serving,
        "plan": plan,
        "forecast": needs,
    }
    print_result(data, as_json=as_json, text=f"{name} {member.identity}")


def _planned(
    context: typer.Context, settings: RunSettings
) -> tuple[RunSettings, PlanSummary | None, Task | None]:
    """Apply the plan for ``--steps``, if that is given. Also return the task if it was loaded."""
    given = context.params
    if (job := JobOptions.of(context, reads_size=True)) is None:
        if given_options(context, ["link"]):
            raise needs_steps_error("--link")
        return settings, None, None
    task = None
    if given["task"]:
        job, task = job.with_task(given["task"])
    members = given["members"] if given_options(context, ["members"]) else TYPICAL_MEMBERS
    planned, summary = job.plan(settings, members)
    return dataclasses.replace(settings, **planned), summary, task


def _forecast(context: typer.Context, run: RunSpec, directory: Path) -> Forecast | None:
    """Return what a member of the new run needs, if the options or pinned weights give its size."""
    given = context.params
    size = size_from_options(given["parameters"], given["trainable"])
    if size is None and given["weights"]:
        size = size_from_directory(directory)
    if size is None and given["task"]:
        with user_code_errors(given["task"]):
            size = size_from_task(run, given["task"])
    members = given["members"] if given_options(context, ["members"]) else TYPICAL_MEMBERS
    return forecast(run, size, members=members) if size else None


def _print_new_run(run: RunSpec, run_file: Path, *, is_engine_chosen: bool) -> None:
    (me,) = run.members
    if run.is_serving:
        print_status(
            f"wrote {run_file}, a run for serving with {me.name} as its first operator\n"
            "four operators tolerate one that cheats, and seven tolerate two\n"
            f"open TCP port {me.port}, and {me.ledger_address[1]} if this operator serves HTTP\n"
            f"next: torchbft invite NAME..., and then everyone runs {serve_command(run_file)}"
        )
        return
    print_status(
        f"wrote {run_file}, a new run with {me.name} as its first member\n"
        "next: torchbft invite NAME..., or send the file to the others for torchbft request"
    )
    if not is_engine_chosen and run.ledger.kind == "cometbft":
        print_status(
            f"note: using CometBFT because {me.host or 'the relay'} is not a loopback address, and"
            " it is better tested than the embedded engine; override with --ledger embedded"
        )
    for url in run.relays:
        tls = " --certificate CHAIN.pem --key KEY.pem" if url.startswith("https") else ""
        command = f"torchbft relay {url} --founder {me.identity}{tls}"
        print_status(f"before you invite, start this on the relay's host: {command}")


def _reject_training_options(context: typer.Context) -> None:
    names = [name for name in (*RUN_OPTIONS, "vote", "role") if name not in ("title", "serve")]
    if options := given_options(context, names):
        what = f"a run for serving trains nothing, so {options} would have no effect"
        raise ConfigError(what, code="conflicting-options", hint=f"omit {options}, or --serve")


def _print_how_to_join(run: RunSpec, run_file: Path) -> None:
    path = shell_path(run_file)
    by_vote = f"run: torchbft request {path}"
    if hint := stake_seat_hint(run, path):
        print_status(
            f"{run_file} already exists; {hint}\nto be a founder or a validator, {by_vote}"
        )
    else:
        print_status(f"{run_file} already exists; to join it, {by_vote}")


def _storage_settings(disk_budget: str, archive: bool) -> Storage:
    if not disk_budget:
        return Storage(archive=archive)
    if archive:
        raise ConfigError(
            f"--archive keeps every update, so --disk-budget {disk_budget} would have no effect",
            code="conflicting-options",
            hint="use only one of the two options",
        )
    return Storage(payload_budget_bytes=parse_bytes(disk_budget, "--disk-budget"))


def _check_entry(run: RunSpec, member: Member) -> None:
    """Raise ConfigError for an address that ``torchbft admit`` would reject in any roster."""
    alone = (replace(member, validator=True, contributor=True),)
    check_readable(replace(run, members=alone, f=-1, stake=UNSET, chain=UNSET))


def _network_fields(context: typer.Context, existing: RunSpec | None) -> dict[str, Any]:
    """Return the member's address and whether it votes."""
    given = context.params
    has_relays = bool(existing.relays if existing else given["relay"])
    if given["behind_nat"]:
        _check_behind_nat(context, existing, has_relays=has_relays)
    if given["behind_nat"] or (has_relays and not given_options(context, _ADDRESS_OPTIONS)):
        return {"host": "", "port": 0, "validator": has_relays and given["vote"]}
    return {name: given[name] for name in _ADDRESS_OPTIONS} | {"validator": given["vote"]}


def _check_behind_nat(
    context: typer.Context, existing: RunSpec | None, *, has_relays: bool
) -> None:
    names = [*_ADDRESS_OPTIONS]
    if context.params["vote"] and not has_relays:
        names.append("vote")
    if options := given_options(context, names):
        raise ConfigError(
            f"a member behind NAT has no address and no vote, so {options} would have no effect",
            code="conflicting-options",
            hint=f"omit {options}, or forward the ports and omit --behind-nat",
        )
    if existing is None and not has_relays:
        raise ConfigError(
            "the first member of a run is a validator, and needs an address",
            code="no-address",
            where="--behind-nat",
            hint="add --relay URL, or let a member with an open port create the run",
        )


def _reject_run_options(context: typer.Context, run: RunSpec, where: str) -> None:
    """Raise ConfigError for options that would be ignored because the run file exists."""
    if options := given_options(context, RUN_OPTIONS):
        raise ConfigError(
            f"run {run.name!r} already exists, so {options} would have no effect",
            code="run-exists",
            where=where,
            hint=f"omit {options} to create only keys, or name another file for a new run",
        )


def _with_weights(
    run: RunSpec, context: typer.Context, directory: Path
) -> tuple[RunSpec, AgreedState | None]:
    """Pin the weights that the options name, and return the start state that they make."""
    path, dtype = context.params["weights"], context.params["weights_dtype"]
    if (path is not None and context.params["task"]) or (path is None and dtype):
        raise ConfigError(
            "--weights-dtype needs --weights" if path is None else "a task builds its own weights",
            code="conflicting-options",
            hint="use --weights for a training loop of your own, or --task for a Task",
        )
    if path is None:
        return run, None
    run.check_training()
    with report_if_slow(f"hashing the weights of {path}"):
        from torchbft.pytorch.weights_pin import pin_weights

        directory.mkdir(parents=True, exist_ok=True)
        return pin_weights(run, Path(path), dtype, directory)


def _complete_run(run: RunSpec, task: str, loaded: Task | None) -> tuple[RunSpec, bool]:
    """Validate a new run and pin its task. Also return whether it can be run, and so be signed."""
    run.check_training()  # before the slow import of torch
    print_new_warnings(run, None)
    if task:
        with report_if_slow("loading PyTorch and the task"):
            run = pin_task(run, task, loaded, is_draft=True)
        if run.stake and run.is_exact:
            print_status(
                "note: a member that leaves an audit unanswered for a day loses its stake; to"
                " change that, set silence_limit, in seconds, under [stake]"
            )
    else:
        check_conflicts(run, is_draft=False)
        calls = ["swarm.audit_with"] if run.audit else []
        if run.screening or (run.audit and run.scoring):
            calls.append("swarm.score_with")
        advice = f"; each member's plain loop must call {' and '.join(calls)}" if calls else ""
        print_status(f"note: without --task, code and data are not pinned{advice}")
        if run.data.mode == "assigned" and not run.data.samples:
            draft_error(replace(run, data=Data(mode="private")))
            print_status(
                "note: not signed, because a run on shared data needs --samples or --task; set"
                " samples under [data], then run torchbft admit"
            )
            return run, False
    if error := draft_error(run):
        print_status(f"note: not signed until more members are admitted: {error}")
    return run, error is None
