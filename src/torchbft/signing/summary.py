"""What a member reads before it signs: what it risks, and what differs from a default run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from torchbft.primitives.runspec import RunSpec, Task
from torchbft.runfile.new_run import RunSettings, serving_run
from torchbft.signing.changes import signed_settings
from torchbft.signing.plain_settings import clauses, label_of, place_of, tolerance, with_unit

_ALWAYS_SHOWN = {
    "training": ("rounds", "inner_steps", "batch_size"),
    "task": ("name",),
    "data": ("mode",),
}
_USUAL_ROLES = {"validator": True, "contributor": True, "power": 1}
_KEYS_OF_A_MEMBER = ("identity", "voting", "voting_certificate", "ledger_id", "ledger_port")


def signing_summary(run: RunSpec) -> dict[str, str]:
    """Return labels and sentences. Of the settings, they omit only defaults and the members' keys.

    Example:
        >>> from torchbft.pytorch.solo import local_run
        >>> signing_summary(local_run(4, training={"rounds": 7}))["trains"][:28]
        '7 rounds; 20 steps per round'
    """
    settings = signed_settings(run)
    rows = {"risks": "; ".join(_risks(run)), "tolerates": "; ".join(tolerance(run))}
    rows["run"] = "; ".join(clauses("", {"name": run.name}))
    if not run.is_serving:
        shown = (
            clause
            for table, keys in _ALWAYS_SHOWN.items()
            for clause in clauses(table, {key: settings[table][key] for key in keys})
        )
        rows["trains"] = "; ".join(shown)
    rows["members"] = "; ".join(_members(run, settings.pop("members")))
    differences = {label_of(table) or "file": text for table, text in _differences(run, settings)}
    rows["settings"] = "the defaults, except:" if differences else "all others are the defaults"
    return rows | {f"  {label}": text for label, text in differences.items()}


def _risks(run: RunSpec) -> Iterator[str]:
    if run.is_serving:
        yield "the other operators see the requests that you serve"
        return
    if not run.threshold.f:
        yield "any one member can ruin the model"
    elif not run.screening:
        yield "nobody tests the new models for poisoned updates"
    readers = "the other members" if run.transport.encrypt_payloads else "ANYONE on the network"
    reveals = ", which can reveal some of your data" if run.data.mode == "private" else ""
    yield f"{readers} can read your updates{reveals}"
    if run.shares_metrics:
        yield "all members see your metrics"
    if stake := run.stake:
        worth = "which exist only in this run"
        if run.chain:
            worth = f"worth {with_unit(stake.minimum * run.chain.unit_wei, 'wei')}"
        elif stake.on_chain:
            worth = "which are deposits on a chain"
        yield f"a proven fault costs your held pay and a stake of {stake.minimum:,} units, {worth}"
        if stake.grants:
            yield "a seat with a grant risks no stake of your own"
    if run.storage and not run.storage.archive:
        budget = with_unit(run.storage.payload_budget_bytes, "bytes")
        yield f"old updates take up to {budget} of disk"
    else:
        yield "old updates may fill your disk"


def _members(run: RunSpec, members: dict[str, dict[str, Any]]) -> Iterator[str]:
    for name, member in members.items():
        place = place_of(run, member.pop("host"), member.pop("port"))
        unusual = {
            key: value
            for key, value in member.items()
            if key not in _KEYS_OF_A_MEMBER and _USUAL_ROLES.get(key, msgspec.UNSET) != value
        }
        yield ", ".join([f"{name} {place}", *clauses("member", unusual)])


def _differences(run: RunSpec, settings: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each table that differs from the one that ``init`` writes, with the differences."""
    usual = signed_settings(_default_run(run))
    del usual["members"]
    tables = [key for key, value in (usual | settings).items() if isinstance(value, dict)]
    for values in (settings, usual):
        values[""] = {key: value for key, value in values.items() if key not in tables}
    for table in ("", *tables):
        if table not in settings:
            yield table, "OFF"
            continue
        own = settings[table]
        default = usual[table] if table in usual else _table_defaults(getattr(run, table))
        changed = {key: value for key, value in own.items() if default.get(key, ()) != value}
        for key in _ALWAYS_SHOWN.get(table, ()) if not run.is_serving else ():
            changed.pop(key, None)
        missing = [f"without {key.replace('_', ' ')}" for key in default.keys() - own.keys()]
        found = [*["on"] * (table not in usual), *clauses(table, changed), *sorted(missing)]
        if text := "; ".join(filter(None, found)):
            yield table, text


def _default_run(run: RunSpec) -> RunSpec:
    if run.is_serving:
        return serving_run(run.name, run.seed, run.members)
    settings = RunSettings(rounds=run.training.rounds)
    data = type(run.data)(mode=run.data.mode)
    default = settings.draft(run.name, bytes.fromhex(run.seed), run.members, data)
    return msgspec.structs.replace(default, task=Task())


def _table_defaults(table: msgspec.Struct) -> dict[str, Any]:
    """Return the defaults of an optional table's keys."""
    defaults = {}
    for each in msgspec.structs.fields(table):
        if each.default_factory is not msgspec.NODEFAULT:
            defaults[each.name] = each.default_factory()
        elif each.default not in (msgspec.NODEFAULT, msgspec.UNSET):
            defaults[each.name] = each.default
    return dict(msgspec.to_builtins(defaults))
