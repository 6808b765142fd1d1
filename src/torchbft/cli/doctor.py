"""``torchbft doctor``: preflight checks for a member."""

from __future__ import annotations

import asyncio
import shutil
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli import forecast as forecasts
from torchbft.cli.check_result import FAIL, OK, WARN, CheckResult
from torchbft.cli.membership_view import current_entries, load_membership
from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import ExitCode, print_result
from torchbft.cli.planning import (
    InnerOptimizer,
    Link,
    Parameters,
    StepTime,
    Trainable,
    check_speeds,
    named_optimizer,
)
from torchbft.cli.reachability import check_reachability, check_relays
from torchbft.cli.round_forecast import RoundForecast, forecast_round
from torchbft.cli.speed_check import SPEED_CHECK, check_speed
from torchbft.net.listening import ListenSetting
from torchbft.net.metering import BBR, set_congestion_control
from torchbft.net.ports import bind_host, check_port, is_loopback
from torchbft.net.routes import Routes
from torchbft.node.invitations.records import INVITATIONS_DIR
from torchbft.node.machine_share import MEMORY_SHARE
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, CorruptLogError, TorchbftError, temporary_space
from torchbft.primitives.machine import (
    STATE_IN_MEMORY,
    LocalSettings,
    available_memory,
    machine_memory,
    usable_cores,
)
from torchbft.primitives.runspec import MAX_CONTRIBUTORS, Member, RunSpec, load_run
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.primitives.topology import are_neighbours
from torchbft.primitives.user_code import describe_error, user_code_errors
from torchbft.primitives.wording import format_bytes as size
from torchbft.report import resources
from torchbft.report.resources import Forecast, ModelSize
from torchbft.report.run_view import load_run_view
from torchbft.runfile.planner.optimizers import ADAMW
from torchbft.runfile.planner.timing import TYPICAL_LINK, TYPICAL_MEMBERS
from torchbft.runfile.runnable import (
    builtin_task,
    check_runnable,
    repin_command,
    run_warnings,
    stake_seat_hint,
)
from torchbft.runfile.weaknesses import missing_additions, upgrade_advice
from torchbft.runfile.weight_advice import describe_shares
from torchbft.signing.member_files import DEFAULT_RUN_FILE, find_member
from torchbft.signing.task_pin import OTHER_START_ROOT, check_pinned_task
from torchbft.storage.heartbeat import has_local_locks
from torchbft.storage.keystore import member_entry
from torchbft.storage.lock import check_locks, is_in_use
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.wal import read_log

CLOCK_TOLERANCE_SECONDS = 60.0
"""The embedded engine never reads the wall clock, but times in traces should be comparable."""
MIN_FREE_BYTES = 1 << 30
"""Enough for the payloads, checkpoints and logs of a small run. The forecast covers larger ones."""
PACKAGES = ("torchbft", "torch", "numpy", "msgspec", "pynacl", "cryptography", "safetensors")
LOGS = ("blocks.log", "votes.log", "statements.log", "chain.log", "gossip.log")
_SYNC_CLOCK = "synchronize the clock, for example with timedatectl set-ntp true"


def doctor(
    run_file: RunFile = DEFAULT_RUN_FILE,
    name: MemberName = "",
    task: Annotated[
        str, typer.Option(help="Check this task (file.py:Class) against the run file.")
    ] = "",
    as_json: Json = False,
    parameters: Parameters = "",
    trainable: Trainable = "",
    device: Annotated[
        bool, typer.Option("--device", help="Test this machine's accelerator instead of a run.")
    ] = False,
    step_time: StepTime = None,
    optimizer: InnerOptimizer = "",
    link: Link = TYPICAL_LINK,
    members: Annotated[
        int | None,
        typer.Option(
            help="Expected contributors, for the speed-up. Default: those in the run file.",
            min=1,
            max=MAX_CONTRIBUTORS,
        ),
    ] = None,
) -> None:
    """Check that this member is ready to join a run.

    Checks the run file and its signatures, keys, ports, the way to the other members through any
    proxy and relay, the clock, package versions, the C kernels, free disk space and existing logs.
    Exits with 1 if a check fails; warnings do not affect the exit code.

    Also forecasts memory, disk, traffic and the time between two rounds, and warns if memory or
    disk is short. The model's size comes from --parameters and --trainable, the member's saved
    state, or the task. With --step-time, it forecasts the speed-up over one machine, and warns if
    other settings would be much faster.

    With --device, it needs no run file. It trains a small model with each kind of codec, and as the
    member of a planned run, which judges and overlaps. It measures the peak of memory, restarts,
    repeats a step, and measures how gradients are rounded. Attach its output to a bug report.

    Example: torchbft doctor run.toml --name clinic-c
    """
    if device:
        if run_file != DEFAULT_RUN_FILE:
            raise ConfigError(
                f"takes no value and no run file, got {str(run_file)!r}",
                code="conflicting-options",
                where="--device",
                hint="to test another GPU, set CUDA_VISIBLE_DEVICES",
            )
        with sigterm_interrupts():
            _report([_check_versions(), _check_kernels(), *_check_device()], as_json)
        return
    model = forecasts.size_from_options(parameters, trainable)
    check_speeds(step_time, link)
    profile = named_optimizer(optimizer) or ADAMW
    settings = LocalSettings.from_environment()
    results = list(run_checks(run_file, name, task))
    forecast, of_round, forecast_results = _forecast(run_file, name, task, model, settings, members)
    results += forecast_results
    plan = None
    if step_time is not None and forecast is not None:
        parameter_count = forecast.trainable_bytes // resources.FLOAT32_BYTES
        plan, speed = check_speed(
            load_run(run_file), parameter_count, step_time, link, members or 0, profile
        )
        results.append(speed)
    elif (
        step_time is not None or optimizer or link != TYPICAL_LINK or (members and forecast is None)
    ):
        hint = "pass --step-time, and --parameters unless this member has trained before"
        results.append(CheckResult(SPEED_CHECK, WARN, "skipped: the job is not known", hint))
    _report(results, as_json, forecast=forecast, round_forecast=of_round, plan=plan)


def _check_device() -> Iterator[CheckResult]:
    with report_if_slow("loading PyTorch"):
        from torchbft.calibration.device import DeviceError, DeviceTrial

    trial = DeviceTrial()
    hint = (
        "check the driver, and that this is not PyTorch's build for CPUs; testing the CPU instead"
    )
    yield _result("device", trial.device.type != "cpu", trial.describe(), WARN, hint)
    for name, check in trial.checks().items():
        print_status(f"testing {name}…")
        try:
            yield CheckResult(name, OK, check())
        except Exception as error:
            detail = describe_error(error)
            if not isinstance(error, DeviceError):
                detail += "\n" + "".join(traceback.format_exception(error)).rstrip()
            yield CheckResult(name, FAIL, detail, "report a bug, with this output")


def _report(results: list[CheckResult], as_json: bool, **more: object) -> None:
    failed = any(result.state == FAIL for result in results)
    data = {"ok": not failed, "findings": results, **more}
    print_result(data, as_json=as_json, text="\n".join(map(str, results)))
    if failed:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def run_checks(run_file: Path, name: str = "", task: str = "") -> Iterator[CheckResult]:
    """Run all checks except the forecast, in the order in which a starting node would fail."""
    try:
        run = load_run(run_file)
    except TorchbftError as error:
        yield _failure("run file", error)
        yield replace(found := _check_binary(), state=OK if found.state == OK else WARN)
        yield from _check_machine(run_file.parent)
        return
    yield CheckResult("run file", OK, f"{run.name!r}, id {run.run_id.hex()[:16]}…")
    yield _attempt("signatures", lambda: _check_signatures(run))
    yield from (settings := _check_settings(run))
    me = None
    try:
        own_name, directory = find_member(run_file, name)
        me = member_entry(run, directory, own_name)
    except ConfigError as error:
        yield _failure("roster", error)
    else:
        yield from _check_member(run, me, directory)
    if (task := task or builtin_task(run)) and all(setting.state != FAIL for setting in settings):
        yield _check_task(run, task)
    if me is None:
        yield from check_reachability(run.members, run.ledger.kind)
    else:
        yield from _check_connections(run, me, directory)
    yield from _check_machine(run_file.parent)


def _failure(check: str, error: TorchbftError) -> CheckResult:
    return CheckResult(check, FAIL, f"{error} [{error.code}]", error.hint)


def _attempt(check: str, run_check: Callable[[], str]) -> CheckResult:
    """Run a check that returns its detail on success and raises a TorchbftError on failure."""
    try:
        return CheckResult(check, OK, run_check())
    except TorchbftError as error:
        return _failure(check, error)


def _result(check: str, is_ok: bool, detail: str, otherwise: str, hint: str) -> CheckResult:
    return CheckResult(check, OK, detail) if is_ok else CheckResult(check, otherwise, detail, hint)


def _forecast(
    run_file: Path,
    name: str,
    task: str,
    model: ModelSize | None,
    settings: LocalSettings,
    members: int | None,
) -> tuple[Forecast | None, RoundForecast | None, list[CheckResult]]:
    """Return the forecasts, if the model's size is known, and the results that report them."""
    hint = "pass --parameters 7B [--trainable 20M], or --task file.py:Class"
    try:
        directory = find_member(run_file, name)[1]
    except ConfigError:  # already reported by the roster check; a forecast needs no keys
        directory = None
    try:
        run = load_run(run_file)
        if model is None and directory is not None:
            model = forecasts.size_from_directory(directory)
        task = task or builtin_task(run)
        if model is None and task:
            with user_code_errors(task):
                model = forecasts.size_from_task(run, task)
        if model is None:
            return None, None, []
        votes = directory is None or member_entry(run, directory, directory.name).validator
        expected = members or (TYPICAL_MEMBERS if len(run.members) == 1 else 0)  # as init assumes
        forecast = resources.forecast(
            run, model, votes=votes, save_every=settings.save_every_in(run), members=expected
        )
    except TorchbftError as error:
        return None, None, [CheckResult("forecast", WARN, f"skipped: {error}", error.hint or hint)]
    stored = forecasts.stored_bytes(directory) if directory is not None else 0
    available = shutil.disk_usage(run_file.parent).free + stored
    results = list(_check_forecast(run, forecast, available))
    if run.is_gossip:  # it has other rounds
        return forecast, None, results
    spare = MEMORY_SHARE * (available_memory() - forecast.trainer_memory_bytes)
    of_round = forecast_round(run, forecast, settings, usable_cores(), int(spare))
    time, saving = of_round.describe()
    results += [CheckResult("round forecast", OK, time), _check_saving(of_round, saving, forecast)]
    return forecast, of_round, results


def _check_saving(of_round: RoundForecast, detail: str, forecast: Forecast) -> CheckResult:
    memory = (
        forecast.trainer_memory_bytes + forecast.node_memory_bytes + of_round.state_memory_bytes
    )
    if of_round.state_memory_bytes and memory > machine_memory():
        hint = f"this machine has too little memory for that; unset {STATE_IN_MEMORY}"
        return CheckResult("write forecast", WARN, detail, hint)
    if of_round.save_every > 1 and not of_round.state_memory_bytes:
        hint = f"the node still writes a checkpoint in every round; see {STATE_IN_MEMORY}"
        return CheckResult("write forecast", WARN, detail, hint)
    return CheckResult("write forecast", OK, detail)


def _check_forecast(run: RunSpec, forecast: Forecast, disk: int) -> Iterator[CheckResult]:
    limit = run.transport.max_payload_bytes
    fits = forecast.payload_bytes <= limit
    detail = (
        f"model {size(forecast.model_bytes)}, trainable {size(forecast.trainable_bytes)}, payload"
        f" {size(forecast.payload_bytes)} with {run.aggregation.codec} (from {forecast.source})"
    ) + ("" if fits else f"; the run's limit is {size(limit)}")
    hint = "raise max_payload_bytes under [transport] and sign again, or choose a smaller codec"
    yield _result("forecast", fits, detail, WARN, hint)

    memory = machine_memory()
    fits = forecast.trainer_memory_bytes + forecast.node_memory_bytes <= memory
    detail = (
        f"with {forecast.members} members, trainer {size(forecast.trainer_memory_bytes)} above"
        f" the plain loop, node {size(forecast.node_memory_bytes)} above an idle node;"
        f" this machine has {size(memory)}"
    )
    hint = "train fewer parameters (LoRA, frozen layers), or use a machine with more memory"
    yield _result("memory forecast", fits, detail, WARN, hint)
    detail = f"up to {size(forecast.device_memory_bytes)} above the plain loop, with an accelerator"
    yield CheckResult("device forecast", OK, detail)

    rounds = run.training.rounds
    kept = "all" if forecast.rounds_kept == rounds else f"the last {forecast.rounds_kept} of"
    detail = (
        f"{size(forecast.disk_bytes_per_round)} per round and {size(forecast.disk_bytes)} for the"
        f" run, which keeps {kept} {rounds} rounds; {size(disk)} available"
    )
    hint = "free disk space, or start a run with a smaller --disk-budget or --codec"
    yield _result("disk forecast", forecast.disk_bytes <= disk, detail, WARN, hint)

    per_round, total = size(forecast.traffic_bytes_per_round), size(forecast.traffic_bytes)
    detail = f"{per_round} per round and {total} for the run, in each direction"
    if forecast.audit_bytes:
        detail += f"; that includes audits, each of which moves {size(forecast.audit_bytes)}"
    yield CheckResult("traffic forecast", OK, detail)


def _check_signatures(run: RunSpec) -> str:
    run.check_signed()
    return f"signed by {len(run.countersigned_by())} of {len(run.members)} members"


def _check_settings(run: RunSpec) -> list[CheckResult]:
    try:
        check_runnable(run)
    except TorchbftError as error:
        return [_failure("rule" if "aggregation" in error.where else "settings", error)]
    faults = run.contributor_faults
    rule = f"{run.aggregation.rule} supports {run.m_min} updates with {faults.f} Byzantine"
    warnings = [CheckResult("settings", WARN, warning) for warning in run_warnings(run)]
    results = [CheckResult("rule", OK, rule), *(warnings or [CheckResult("settings", OK, "valid")])]
    if not run.serve and (missing := missing_additions(run)):
        detail = f"this run has version {run.version}, which lacks {', '.join(missing)}"
        results.append(CheckResult("format", WARN, detail, upgrade_advice(run)))
    if weights := describe_shares(run):
        results.append(CheckResult("weights", OK, f"shares of the aggregate: {weights}"))
    if run.is_gossip:
        from torchbft.features.gossip.protocol.topology import byzantine_bound, describe_mixing

        is_robust = byzantine_bound(run) > 0 or not run.contributor_faults.f
        hint = "one Byzantine member can steer the model; if that matters, choose a denser topology"
        results.append(_result("gossip", is_robust, describe_mixing(run), WARN, hint))
    return results


def _check_task(run: RunSpec, task: str) -> CheckResult:
    try:
        if check_pinned_task(run, task):
            return CheckResult("task", OK, "source and initial model match the run file")
    except TorchbftError as error:
        return _failure("task", error)
    state = WARN if len(run.members) > 1 else FAIL
    return CheckResult("task", state, OTHER_START_ROOT, f"if none has it, run {repin_command(run)}")


def _check_member(run: RunSpec, me: Member, directory: Path) -> Iterator[CheckResult]:
    def check_keys() -> str:
        PeerKeys.load(directory).check(run, me.name, directory)
        return f"belong to {me.name!r} and are readable only by their owner"

    yield from _check_membership(run, me, directory)
    yield _attempt("keys", check_keys)
    yield _attempt("locks", lambda: _check_locks(directory.parent))
    if address := ListenSetting.parse().of_node(me):
        yield _check_own_port(run, *address, directory)
    if run.ledger.kind == "cometbft" and me.validator:
        yield from _check_cometbft(run, me, directory)
    for path in filter(Path.exists, (directory / name for name in LOGS)):
        try:  # a corrupt log would stop the node at startup
            count = sum(1 for _ in read_log(path, strict=False))
            yield CheckResult(path.name, OK, f"{count} records")
        except CorruptLogError as error:
            yield _failure(path.name, error)
    yield from _check_clock_skew(run, me, directory)


def _check_locks(directory: Path) -> str:
    check_locks(directory)
    if has_local_locks(directory):
        return "work only within a host; after a crash, another host cannot take over by itself"
    return "work"


def _check_membership(run: RunSpec, me: Member, directory: Path) -> Iterator[CheckResult]:
    membership = load_membership(run, directory)
    if me.name not in membership.members:
        by_stake = stake_seat_hint(run)
        detail = (
            f"{me.name!r} is not a member and must be admitted by {'stake' if by_stake else 'vote'}"
        )
        hint = by_stake or "each validator runs: torchbft members run.toml admit REQUEST"
        yield CheckResult("roster", WARN, detail, hint)
    yield CheckResult("threshold", OK, f"the run tolerates {membership.threshold}")


def _check_own_port(run: RunSpec, host: str, port: int, directory: Path) -> CheckResult:
    check = f"port {port}"
    try:
        if is_in_use(directory):
            return CheckResult(check, OK, "in use by this member's running node")
        check_port(host, port)
    except TorchbftError as error:
        is_inviting = len(run.members) == 1 and (directory / INVITATIONS_DIR).exists()
        if is_inviting and error.code == "port-in-use":
            hint = "if that is torchbft invite, leave it running until all members have signed"
            return CheckResult(check, WARN, str(error), hint)
        return _failure(check, error)
    return CheckResult(check, OK, "free")


def _check_binary() -> CheckResult:
    from torchbft.cometbft.binary import COMETBFT_VERSION, find_binary

    return _attempt("CometBFT", lambda: f"{COMETBFT_VERSION} at {find_binary()}")


def _check_cometbft(run: RunSpec, me: Member, directory: Path) -> Iterator[CheckResult]:
    from torchbft.cometbft.genesis import chain_id
    from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
    from torchbft.cometbft.privval.sign_state import SignState, state_path

    home = CometBftHome(directory / HOME_DIRNAME)

    def check_sign_state() -> str:
        public = bytes.fromhex(me.voting)
        state = SignState(state_path(home.folder, public), public, chain_id(run))
        state.close()
        return f"signed up to height {state.last.height}"

    yield _check_binary()
    if not run.relays:
        address = ListenSetting.parse().ledger or (bind_host(me.host), me.ledger_address[1])
        yield _check_own_port(run, *address, directory)
    if not home.is_fresh:
        yield _attempt("genesis", lambda: home.check(run))
        if not is_in_use(directory):
            yield _attempt("signing state", check_sign_state)


def _check_clock_skew(run: RunSpec, me: Member, directory: Path) -> Iterator[CheckResult]:
    """Compare the clock with those of reachable validators. Only CometBFT depends on it."""
    from torchbft.net import clock_skew

    check = "clock of others"
    try:
        identity = PeerKeys.load(directory).identity
    except ConfigError:  # reported by the check of the keys
        return
    others = [x for x in current_entries(run, directory) if x.validator and x.name != me.name]
    routes = Routes(identity, run.relays)
    readings = asyncio.run(clock_skew.read_clocks(others, run.run_id, identity, routes))
    skew = clock_skew.estimate_skew(readings, run.validator_faults.f)
    if skew is not None:
        detail = f"this machine's clock is {clock_skew.describe_skew(skew)}"
        state = FAIL if run.ledger.kind == "cometbft" else WARN
        yield CheckResult(check, state, detail, _SYNC_CLOCK)
    elif readings:
        yield CheckResult(check, OK, f"no skew against {len(readings)} reachable members")


def _check_connections(run: RunSpec, me: Member, directory: Path) -> Iterator[CheckResult]:
    identity = None
    relays = []
    with suppress(ConfigError):  # reported by the check of the keys
        identity = PeerKeys.load(directory).identity
    members = current_entries(run, directory)
    others = [
        other
        for other in members
        if other.name != me.name
        and are_neighbours(me, other, len(members), has_relays=bool(run.relays))
    ]
    with report_if_slow("connecting to the other members"):
        if identity is not None:
            relays = check_relays(run, identity)
        usable = run.relays if any(result.state == OK for result in relays) else ()
        engine = "embedded" if me.is_behind_nat or run.relays else run.ledger.kind
        reached = check_reachability(others, engine, identity, usable)
    yield from relays
    yield from reached
    if not run.relays:
        yield _check_network(run, me, reached)


def _check_network(run: RunSpec, me: Member, reached: list[CheckResult]) -> CheckResult:
    """Report whether this member accepts connections, or else whether it has enough relays."""
    if not me.is_behind_nat:
        detail = f"listens: the other members dial {me.host}:{me.port}"
        hint = "if they cannot, run torchbft init --name NAME --behind-nat and request again"
        return CheckResult("network", OK, detail, "" if is_loopback(me.host) else hint)
    answered = {result.check for result in reached if result.state == OK}
    relays = [member for member in run.validators if f"reach {member.name}" in answered]
    power, needed = sum(member.power for member in relays), run.validator_faults.one_honest
    detail = (
        f"behind NAT: dials out only, and reaches {len(relays)} of {len(run.validators)} validators"
        f" as relays (voting power {power}, at least {needed} needed)"
    )
    hint = "allow outbound TCP to the validators' ports, or check again once they have started"
    return _result("network", power >= needed, detail, WARN, hint)


def _check_machine(run_dir: Path) -> Iterator[CheckResult]:
    yield check_clock(run_dir, time.time())
    yield _check_congestion_control()
    yield _check_versions()
    yield _check_kernels()
    free = shutil.disk_usage(run_dir).free
    hint = "free some space; a full disk stops this member, though not the others"
    yield _result("disk", free >= MIN_FREE_BYTES, f"{free / 2**30:.1f} GiB free", FAIL, hint)
    with temporary_space():
        free = shutil.disk_usage(tempfile.gettempdir()).free
    hint = "free space there, or set TMPDIR to a larger directory"
    detail = f"{size(free)} free in {tempfile.gettempdir()}"
    yield _result("temporary files", free >= MIN_FREE_BYTES, detail, WARN, hint)


def check_clock(run_dir: Path, now: float) -> CheckResult:
    """Check that no file or trace record in the run directory is dated after ``now``."""
    times = [p.stat().st_mtime for glob in ("*.toml", "peers/*/*.key") for p in run_dir.glob(glob)]
    if (run_dir / "peers").is_dir() or times:
        times += [peer.last_at for peer in load_run_view(run_dir).peers.values()]
    lag = max(times, default=now) - now
    if lag > CLOCK_TOLERANCE_SECONDS:
        return CheckResult("clock", FAIL, f"{lag:.0f} s behind the run's newest file", _SYNC_CLOCK)
    return CheckResult("clock", OK, time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(now)))


def _check_congestion_control() -> CheckResult:
    from torchbft.net.stripes import LANES

    with socket.socket() as probe:
        if set_congestion_control(probe, BBR):
            return CheckResult("lossy links", OK, "connections use BBR")
    detail = f"BBR is not allowed, so payloads to a distant member use {LANES} connections"
    hint = "BBR is much faster under packet loss: sudo sysctl net.ipv4.tcp_congestion_control=bbr"
    return CheckResult("lossy links", OK, detail, hint if sys.platform == "linux" else "")


def _check_kernels() -> CheckResult:
    from torchbft.tensors import kernels

    check, effect = "C kernels", "aggregation and compression are slower, with the same results"
    try:
        active = kernels.active()
    except TorchbftError as error:
        return _failure(check, error)
    if active is not None:
        return CheckResult(check, OK, f"loaded, using {kernels.LEVELS[active.level]}")
    if kernels.built():
        return CheckResult(check, WARN, f"switched off; {effect}", f"unset {kernels.SWITCH}")
    hint = "install a C compiler, then reinstall torchbft with --force-reinstall --no-cache-dir"
    return CheckResult(check, WARN, f"missing or outdated; {effect}", f"{hint} --no-deps")


def _check_versions() -> CheckResult:
    versions, missing = [f"python {sys.version.split()[0]}"], []
    for package in PACKAGES:
        try:
            versions.append(f"{package} {metadata.version(package)}")
        except metadata.PackageNotFoundError:
            missing.append(package)
    detail = f"missing: {', '.join(missing)}" if missing else ", ".join(versions)
    return _result("versions", not missing, detail, FAIL, "reinstall torchbft")
