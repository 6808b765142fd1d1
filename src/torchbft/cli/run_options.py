"""The options that configure a new run, shared by ``init``, ``up`` and ``demo``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from functools import wraps
from typing import Annotated, Any, get_args

import msgspec
import typer

from torchbft.cli.options import CODECS, RULES, STAGES
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.rl import MAX_STALENESS, Rl
from torchbft.primitives.runspec import Audit, Gossip, MemberWeights, TopologyName
from torchbft.primitives.spelling import check_choice
from torchbft.runfile.new_run import NEW_GOSSIP_RULE, RunSettings
from torchbft.runfile.runnable import LARGE_RUN_RULE

TOPOLOGIES = tuple(name for name in get_args(TopologyName) if name != "edges")
PRESETS: dict[str, dict[str, Any]] = {
    "public": {
        "rule": LARGE_RUN_RULE,
        "codec": "mask",
        "audit_rate": 0.1,
        "stake": True,
        "overlap": True,
        "adaptive_steps": True,
        "light_members": True,
    },
    "fedavg": {"rule": "mean", "trust_all": True, "screening": False},
}
"""The values that each preset gives to the options that the command line omits."""


@dataclass(frozen=True)
class RunOptions:
    """The values on the command line. ``with_run_options`` makes each field an option."""

    preset: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="public: a network that anyone may join, with compression, overlap, unequal"
            " steps, light members, audits, pay and granted seats. fedavg: plain federated"
            " averaging, which trusts every member. Other options override a preset.",
        ),
    ] = ""
    rounds: Annotated[int, typer.Option(help="Number of training rounds.", min=1)] = (
        RunSettings.rounds
    )
    inner_steps: Annotated[
        int, typer.Option(help="Local optimizer steps per round (H).", min=1)
    ] = RunSettings.inner_steps
    batch_size: Annotated[int, typer.Option(help="Samples per batch.", min=1)] = (
        RunSettings.batch_size
    )
    accumulate: Annotated[
        int, typer.Option(help="Batches per optimizer step, for gradient accumulation.", min=1)
    ] = RunSettings.accumulate
    rule: Annotated[
        str,
        typer.Option(
            help=f"Aggregation rule: {', '.join(RULES)}. Prefix it with pre-aggregation stages,"
            f" joined by '+': {', '.join(STAGES)}. auto chooses one by the data mode.",
        ),
    ] = RunSettings.rule
    codec: Annotated[
        str,
        typer.Option(
            help=f"Codec for updates: auto, {', '.join(CODECS)}. Usually auto is compact."
        ),
    ] = RunSettings.codec
    audit_rate: Annotated[
        float | None,
        typer.Option(help="Enable audits, with this many replays per update, such as 0.05."),
    ] = None
    exact: Annotated[
        bool,
        typer.Option(
            "--exact",
            help="With --audit-rate: train in exact arithmetic, so that audits can convict.",
        ),
    ] = False
    audit_tolerances: Annotated[
        str,
        typer.Option(
            metavar="STEP,ROUND", help="With --audit-rate: the result of torchbft calibrate audit."
        ),
    ] = ""
    screening: Annotated[
        bool | None,
        typer.Option(
            "--screening/--no-screening",
            help="Drop the updates that raise the members' loss. Default: on.",
            show_default=False,
        ),
    ] = None
    credit: Annotated[
        bool, typer.Option("--credit", help="Score how much each member's updates lower the loss.")
    ] = False
    stake: Annotated[
        bool,
        typer.Option("--stake", help="Also bond stake, pay members, and slash proven faults."),
    ] = False
    topology: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Average with neighbours in a graph, without a ledger until the last round:"
            f" {', '.join(TOPOLOGIES)}. Default: every round is on the ledger.",
        ),
    ] = ""
    overlap: Annotated[
        bool,
        typer.Option(
            "--overlap/--no-overlap",
            help="Keep training while the previous round is agreed. Default: as planned, or off.",
            show_default=False,
        ),
    ] = False
    adaptive_steps: Annotated[
        bool, typer.Option("--adaptive-steps", help="Assign fewer steps to slower members.")
    ] = False
    light_members: Annotated[
        bool,
        typer.Option(
            "--light-members",
            help="Members that do not vote download one rounded aggregate, not every update.",
        ),
    ] = False
    max_staleness: Annotated[
        int | None,
        typer.Option(
            help="In reinforcement learning: how many rounds old a rollout's policy may be."
            f" Default: {Rl().max_staleness}.",
            min=0,
            max=MAX_STALENESS,
        ),
    ] = None
    trust_all: Annotated[
        bool,
        typer.Option(
            "--trust-all",
            help="Set f = 0: tolerate no Byzantine or absent contributor, and cap no weight.",
        ),
    ] = False
    member_weight: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=WEIGHT",
            help="A member's weight in the aggregate, such as its number of samples. Repeat the"
            " option for each member.",
        ),
    ] = None
    share_metrics: Annotated[
        bool, typer.Option("--share-metrics", help="Let all members see each other's metrics.")
    ] = False

    def settings(self) -> dict[str, Any]:
        """Return the arguments of ``RunSettings``. Raises ConfigError for invalid options."""
        settings = {key: value for key, value in asdict(self).items() if hasattr(RunSettings, key)}
        settings["audit"] = _audit_table(self.audit_rate, self.exact, self.audit_tolerances)
        settings["public"] = self.preset == "public"
        settings["plain_outer"] = self.preset == "fedavg"
        settings["member_weights"] = _member_weights(self.member_weight or [])
        if settings["public"] and not self.audit_rate:
            what, hint = (
                "--preset public needs audits, or a seat costs nothing",
                "use at least 0.01",
            )
            raise ConfigError(what, code="conflicting-options", where="--audit-rate", hint=hint)
        if self.topology:
            check_choice("--topology", self.topology, TOPOLOGIES)
            table = {"topology": self.topology, "rule": NEW_GOSSIP_RULE}
            settings["gossip"] = msgspec.convert(table, Gossip)
        if self.max_staleness is not None:  # otherwise, pinning a task adds a default table
            settings["rl"] = Rl(max_staleness=self.max_staleness)
        return settings


def with_run_options(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's parameter ``options`` by one option per field of ``RunOptions``.

    A parameter of the command hides the field of the same name, which then keeps its default.
    """
    own = inspect.signature(command, eval_str=True).parameters
    fields = inspect.signature(RunOptions, eval_str=True).parameters
    shared = {name: field for name, field in fields.items() if name not in own}

    kind = inspect.Parameter.KEYWORD_ONLY
    context = inspect.Parameter("context", kind, annotation=typer.Context)

    @wraps(command)
    def wrapper(**given: Any) -> None:
        current = given["context"] if "context" in own else given.pop("context")
        values = {name: given.pop(name) for name in shared}
        if preset := values["preset"]:
            check_choice("--preset", preset, tuple(PRESETS))
            values |= {k: v for k, v in PRESETS[preset].items() if not given_options(current, [k])}
        command(options=RunOptions(**values), **given)

    parameters = [
        option.replace(kind=kind)
        for name, parameter in {"context": context, **own}.items()
        for option in (shared.values() if name == "options" else [parameter])
    ]
    wrapper.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    wrapper.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return wrapper


def given_options(context: typer.Context, names: Iterable[str]) -> str:
    """Return those of these options that are on the command line, separated by commas."""
    return ", ".join(
        f"--{name.replace('_', '-')}"
        for name in names
        if (source := context.get_parameter_source(name)) is not None and source.name != "DEFAULT"
    )


def _audit_table(rate: float | None, exact: bool, tolerances: str) -> Audit | msgspec.UnsetType:
    """Return the run file's ``[audit]`` table. Raises ConfigError for invalid options."""
    if rate is not None and not 0 <= rate <= 1:
        what, hint = f"must be between 0 and 1, got {rate}", "0.05 audits 5 % of the updates"
        raise ConfigError(what, code="invalid-audit-rate", where="--audit-rate", hint=hint)
    if (exact or tolerances) and not rate:
        what, hint = "has no effect without audits", "add --audit-rate 0.05"
        where = "--exact" if exact else "--audit-tolerances"
        raise ConfigError(what, code="conflicting-options", where=where, hint=hint)
    if not rate:
        return msgspec.UNSET
    try:
        values = map(float, tolerances.split(","))
        keys = (
            dict(zip(("tolerance", "round_tolerance"), values, strict=True)) if tolerances else {}
        )
        return msgspec.convert({"rate": rate, "exact": exact, **keys}, Audit)
    except ValueError, msgspec.ValidationError:
        raise ConfigError(
            f"must be two numbers between 0 and 1, got {tolerances[:40]!r}",
            code="invalid-audit-tolerances",
            where="--audit-tolerances",
            hint="for example 2e-4,1e-4; torchbft calibrate audit measures them",
        ) from None


def _member_weights(entries: list[str]) -> dict[str, int] | msgspec.UnsetType:
    """Parse the values of ``--member-weight``. Raises ConfigError for an invalid one."""
    weights: dict[str, int] = {}
    for entry in entries:
        name, _, text = entry.partition("=")
        try:
            parsed = msgspec.convert({name.strip(): int(text.replace(",", ""))}, MemberWeights)
        except ValueError, msgspec.ValidationError:
            parsed = {}
        if not parsed or parsed.keys() <= weights.keys():
            raise ConfigError(
                f"must be NAME=WEIGHT with a positive integer, once per name, got {entry[:60]!r}",
                code="invalid-member-weight",
                where="--member-weight",
                hint="for example --member-weight clinic-a=20000 --member-weight clinic-b=300",
            )
        weights |= parsed
    return weights or msgspec.UNSET
