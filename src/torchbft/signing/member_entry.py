"""The fields of a member's entry in a run file, from what its operator asks for."""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec
from msgspec import UNSET

from torchbft.net.ports import is_wildcard
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import (
    HOST,
    Member,
    RunSpec,
)
from torchbft.primitives.spelling import check_choice
from torchbft.runfile.new_run import needs_rl_error

DEFAULT_PORT = 7700
ROLES: Mapping[str, Mapping[str, bool]] = {
    "both": {},
    "learner": {"rollouts": False},
    "worker": {"contributor": False},
}
"""The fields of a ``Member`` for each value of ``--role``."""


def check_dialable(host: str) -> None:
    """Raise ConfigError unless ``--host`` is an address that other members could dial."""
    if is_wildcard(host):
        raise ConfigError(
            f"{host} means all interfaces, so the other members cannot dial it",
            code="wildcard-host",
            where="--host",
            hint="pass the name or IP address at which they reach this machine; the node then"
            " binds all interfaces, unless you give torchbft join or invite --listen HOST:PORT",
        )
    if not host or re.match(HOST, host) is None:
        what, hint = f"invalid host {host[:60]!r}", "use an ASCII name or an IP address"
        raise ConfigError(what, code="invalid-host", where="--host", hint=hint)


def role_fields(role: str | None) -> Mapping[str, bool]:
    """Return the fields of a member entry for ``--role``. Raises ConfigError if it is unknown."""
    check_choice("--role", role or "both", tuple(ROLES))
    return ROLES[role or "both"]


def check_role(run: RunSpec, member: Member) -> None:
    """Raise ConfigError if a member has a role that only reinforcement learning knows."""
    if run.rl is UNSET and (member.rollouts is False or not member.contributor):
        raise needs_rl_error("--role")


def with_member(run: RunSpec, member: Member, where: str) -> RunSpec:
    """Return ``run`` with a member added or updated, and without signatures if that changed it.

    An existing member keeps its voting power.

    Raises:
        ConfigError: The name belongs to a different identity key. The error names ``where``.
    """
    members = {old.name: old for old in run.members}
    if (old := members.get(member.name)) is not None:
        if old.identity != member.identity:
            raise ConfigError(
                f"the name {member.name!r} already belongs to a different key",
                code="name-taken",
                where=where,
                hint="ask the new member to choose another name: torchbft init --name NAME",
            )
        member = msgspec.structs.replace(member, power=old.power)
    others = (old for old in run.members if old.name != member.name)
    roster = tuple(sorted((*others, member), key=lambda each: each.name))
    if roster == run.members:
        return run
    return msgspec.structs.replace(run, members=roster, signatures=())
