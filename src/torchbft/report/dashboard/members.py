"""The table of members: what each does, whether it counts, and what it has earned."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from torchbft.features.audit.view import audit_view
from torchbft.features.credit.view import accounts_view
from torchbft.node.telemetry.health import Health
from torchbft.primitives.account_rows import AccountsSummary
from torchbft.primitives.telemetry import (
    MemberAudited,
    MemberRoles,
    MemberStanding,
    RosterChanged,
    RoundEnded,
)
from torchbft.primitives.topology import are_neighbours
from torchbft.report.contributions import Contribution, contributions
from torchbft.report.dashboard.history import MAX_NAMES
from torchbft.report.formatting import cell_style
from torchbft.report.run_view import RunView, round_cells
from torchbft.report.standings import standings_view

_ROLES = {(True, True): "trains, votes", (True, False): "trains", (False, True): "votes"}
"""By whether the member is a contributor and a validator."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One cell of the table. ``tone`` is as in ``CellStyle``, or empty for plain text."""

    text: str = "–"
    note: str = ""
    tone: str = ""


_LEFT_OUT = {
    "harmful": Entry("left out", "looks harmful", "warn"),
    "opposed": Entry("left out", tone="warn"),
    "different": Entry("left out", "its updates are unusual", "idle"),
}


def without_ended_peers(view: RunView) -> RunView:
    """Return the view of the peers that still follow the run, or of all if none does.

    The status file of a peer that left describes the run as it was then.
    """
    running = {name: peer for name, peer in view.peers.items() if peer.ended is None}
    return replace(view, peers=running, _agreed={}) if running and not view.end else view


def member_table(
    view: RunView, health: Health, rosters: Mapping[str, RosterChanged]
) -> dict[str, dict[str, Entry]]:
    """Return the entries of each present and former member, by name and column.

    Args:
        view: The run's traces and status files.
        health: Its diagnosis.
        rosters: The latest roster in each trace. Without any, the run file supplies the roles.
    """
    current, last = without_ended_peers(view), view.agreed(view.last_round)
    roles, standings = _roles(current, rosters), standings_view(current)
    audits, accounts = audit_view(current).summary, accounts_view(current)
    audited = {one.name: one for one in audits.members} if audits else {}
    steps, links = _steps(view, last), _links(current)
    found = {finding.member: finding.code for finding in health.findings}
    shares = contributions(view, health)
    down = {name for name, peer in view.peers.items() if peer.is_dead and not view.end}
    down |= {*health.run.missing}
    table = {}
    for name in sorted({*roles, *standings, *view.members_of(last)})[:MAX_NAMES]:
        role, standing = roles.get(name), standings.get(name)
        has_left = standing is not None and standing.has_left
        own = shares.get(name, Contribution(None, None, ()))
        row = table[name] = {
            "share": Entry(own.share_text or "–"),
            "track record": Entry(own.record_text or "–"),
            "role": Entry(_ROLES.get((role.contributor, role.validator), "–") if role else "–"),
            "standing": _LEFT_OUT.get(found.get(name, ""))
            or _standing(standing, audited.get(name), is_down=name in down),
            "connection": Entry() if has_left else _connection(view, name, roles, links),
            "steps": steps.get(name, Entry()),
        }
        if audits:
            row["audits"] = _audits(audited.get(name))
        if accounts:
            row["pay"] = _pay(accounts, name, standing)
    return table


def _roles(view: RunView, rosters: Mapping[str, RosterChanged]) -> dict[str, MemberRoles]:
    found = sorted((rosters[name] for name in view.peers if name in rosters), key=lambda r: r.round)
    if found:
        return {member.name: member for member in found[len(found) // 2].members}
    founders = view.spec.members if view.spec else ()
    return {m.name: MemberRoles(m.name, m.contributor, m.validator, m.host) for m in founders}


def _standing(
    standing: MemberStanding | None, audited: MemberAudited | None, *, is_down: bool
) -> Entry:
    """Only a failed check gets a warning colour. A slow member can be suspended without one."""
    if is_down and (standing is None or standing.status == "active"):
        return Entry("down", tone="warn")
    if standing is None:
        return Entry()
    status, tone = standing.status, "ok" if standing.status == "active" else "idle"
    if status == "convicted":
        tone = "bad"
    elif status == "suspended" and (audited is None or audited.status == "suspended"):
        tone = "warn"
    return Entry(status, "; ".join(standing.reasons), tone)


def _links(view: RunView) -> dict[str, set[str]]:
    """Return the connections of each local node that is up."""
    live = (peer for peer in view.peers.values() if peer.is_running and not peer.ended)
    return {peer.name: {*peer.status.connected} for peer in live if peer.status}


def _connection(
    view: RunView, name: str, roles: Mapping[str, MemberRoles], links: Mapping[str, set[str]]
) -> Entry:
    role, local = roles.get(name), view.peers.get(name)
    others = [other for other in links if other != name]
    is_gossip = view.spec is not None and view.spec.is_gossip  # its graph decides the links
    has_relays = view.spec is not None and bool(view.spec.relays)
    expects_link = role is not None and any(
        other in roles and are_neighbours(role, roles[other], len(roles), has_relays=has_relays)
        for other in others
    )
    if local and local.ended:
        text = local.ended.status
    elif local and local.is_dead:
        text = "not running"
    elif any(name in links[other] for other in others):
        text = "connected"
    elif not others:
        text = "this node" if name in links else "–"
    elif expects_link and not is_gossip:
        text = "not connected"
    else:
        text = "no direct link"
    return Entry(text, "behind NAT" if role and not role.host else "")


def _steps(view: RunView, last: RoundEnded | None) -> dict[str, Entry]:
    """Return each contributor's steps in the latest round, or why its update did not count."""
    if last is None:
        return {}
    full, entries = view.spec.training.inner_steps if view.spec else 0, {}
    for name, cell in round_cells(last, view.members_of(last), view.spec).items():
        steps = last.steps.get(name, 0 if lacks_steps(view, last) else full)
        if not cell.accepted:
            entries[name] = Entry(cell_style(cell).label)
        elif 0 < steps < full:
            entries[name] = Entry(f"{steps:,} of {full:,}", "slower pace")
        elif steps:
            entries[name] = Entry(f"{steps:,}")
    return entries


def lacks_steps(view: RunView, ended: RoundEnded) -> bool:
    """Return whether steps may differ, and an older release recorded the round without them."""
    return bool(view.spec and view.spec.training.is_adaptive and ended.accepted and not ended.steps)


def _audits(audited: MemberAudited | None) -> Entry:
    if audited is None:
        return Entry()
    note = f"{audited.open:,} open" if audited.open else ""
    if audited.failed:
        return Entry(f"{audited.failed:,} failed, {audited.passed:,} passed", note)
    return Entry(f"{audited.passed:,} passed", note)


def _pay(accounts: AccountsSummary, name: str, standing: MemberStanding | None) -> Entry:
    if (account := accounts.accounts.get(name)) is None:
        return Entry()
    notes = [f"{account.slashed:,} slashed"] if account.slashed else []
    notes += ["not paid now"] if standing and not (standing.paid or standing.has_left) else []
    text = f"{account.earned:,} units" if accounts.has_stake else f"{account.credit:,.2f} credit"
    return Entry(text, "; ".join(notes))
